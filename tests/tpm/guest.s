# A guest of one boot sector that keeps one byte in the NV memory of its TPM 2.0.
#
# It prints ">" on the serial port when it has booted. For each key press, it stores the key's character and then prints the
# one that the TPM held before, or "-" if there was none.

        .code16
        .set OUTPUT, 0x8000
        .set RESPONSE, OUTPUT + 4
        .globl _start
_start: ljmp $0, $main
main:   xor %ax, %ax
        mov %ax, %ds
        mov %ax, %es
        mov %ax, %ss
        mov $0x7000, %sp
        sti
        mov $0x3fb, %dx                 # serial port: eight data bits
        mov $3, %al
        out %al, %dx
        mov $define, %di                # fails if the index exists
        call tpm
        mov $'>', %al
print:  mov $0x3f8, %dx
        out %al, %dx
        xor %ax, %ax                    # wait for a key
        int $0x16
        mov %al, value
        mov $read, %di
        call tpm
        mov $'-', %al
        cmpl $0, RESPONSE + 6           # response code
        jne store
        mov RESPONSE + 16, %al
store:  mov $write, %di
        call tpm
        jmp print

# Sends the command at %di with the BIOS function TCG_PassThroughToTPM.
tpm:    pushal
        mov $0xbb02, %eax
        mov $0x41504354, %ebx
        mov $OUTPUT, %si
        int $0x1a
        popal
        ret

# The BIOS's parameter block, and the start of a command that the owner authorizes. It ends at the next label 1.
        .macro command code
0:      .word 1f - 0b, 0, 256, 0
        .byte 0x80, 2, 0, 0, 0, 1f - 0b - 8, 0, 0, 1, \code, 0x40, 0, 0, 1
        .endm
        .macro index
        .byte 1, 0, 0, 1
        .endm
        .macro empty_password
        .byte 0, 0, 0, 9, 0x40, 0, 0, 9, 0, 0, 0, 0, 0
        .endm

define: command 0x2a                    # TPM2_NV_DefineSpace
        empty_password
        .byte 0, 0, 0, 14               # no password; size of the rest
        index
        .byte 0, 0x0b, 0, 2, 0, 2       # SHA-256; the owner reads and writes
        .byte 0, 0, 0, 1                # no policy; one byte
1:
read:   command 0x4e                    # TPM2_NV_Read
        index
        empty_password
        .byte 0, 1, 0, 0                # size, offset
1:
write:  command 0x37                    # TPM2_NV_Write
        index
        empty_password
        .byte 0, 1                      # size
value:  .byte 0, 0, 0                   # data, offset
1:
        .org 510
        .word 0xaa55
