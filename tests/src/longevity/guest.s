# A guest of one boot sector. It writes numbered records to a ring of SLOTS sectors that starts at sector FIRST, and
# reports each record on the serial port after the write has completed. SeaBIOS does not negotiate a write cache for a
# virtio disk, so QEMU syncs every write before it completes.
#
# A record is two 32-bit words: the id of the image that the guest booted from, and the record's number.
# A report is a letter (B: booted, R: record synced, E: disk error), then id and number as eight hex digits each.

        .code16
        .set BUFFER, 0x8000
        .set SCAN, 64                   # sectors in one read: BUFFER up to the end of the segment
        .globl _start
_start: ljmp $0, $main
main:   cli
        xor %ax, %ax
        mov %ax, %ds
        mov %ax, %ss
        mov $0x7000, %sp
        sti
        mov $0x3fb, %dx                 # serial port: eight data bits
        mov $3, %al
        out %al, %dx

scan:   mov $0x4200, %ax                # numbering continues after the highest record on the disk
        call disk
        mov $BUFFER, %bx
1:      mov 4(%bx), %eax
        cmp number, %eax
        jbe 2f
        mov %eax, number
2:      add $512, %bx
        jnz 1b
        addl $SCAN, sector
        cmpl $FIRST + SLOTS, sector
        jb scan
        movw $1, count
        mov $10, %al                    # ends a line that a power cut interrupted
        call put
        mov $'B', %al
        call report

write:  incl number
        mov id, %eax
        mov %eax, BUFFER
        mov number, %eax
        mov %eax, BUFFER + 4
        and $SLOTS - 1, %eax
        add $FIRST, %eax
        mov %eax, sector
        mov $0x4300, %ax
        call disk
        mov $'R', %al
        call report
        hlt                             # three timer ticks of 55 ms
        hlt
        hlt
        jmp write

disk:   mov $0x80, %dl                  # extended read or write, as AX selects
        mov $packet, %si
        int $0x13
        jc 1f
        ret
1:      mov $'E', %al
        call report
2:      hlt
        jmp 2b

report: call put
        mov id, %ebx
        call hex
        mov number, %ebx
        call hex
        mov $10, %al
        jmp put

hex:    mov $8, %cx
1:      rol $4, %ebx
        mov %bl, %al
        and $15, %al
        add $'0', %al
        cmp $'9', %al
        jbe 2f
        add $7, %al
2:      call put
        loop 1b
        ret

put:    mov %al, %ah
        mov $0x3fd, %dx
1:      in %dx, %al                     # wait until the transmitter is empty
        test $0x20, %al
        jz 1b
        mov %ah, %al
        mov $0x3f8, %dx
        out %al, %dx
        ret

        .balign 4
packet: .word 16
count:  .word SCAN
        .word BUFFER, 0
sector: .long FIRST, 0
number: .long 0

        .org ID_OFFSET
id:     .long 0                         # filled in for each image
        .org 510
        .word 0xaa55
