# Two boot sectors. The first is an installer that boots from a CD: when it receives "i" on the serial line, it writes
# the second to the first hard disk and reboots. Both reply to any other key with their name.

        .code16
        .set ORIGIN, 0x7c00
        .set COM1, 0x3f8

        .macro sector base, name, installs
\base:  ljmp $0, $ORIGIN + 1f - \base
1:      xor %ax, %ax
        mov %ax, %ds
        mov %ax, %es
        sti
        mov $COM1 + 3, %dx              # eight data bits
        mov $3, %al
        out %al, %dx
2:      hlt                             # poll for a key at each timer tick
        mov $COM1 + 5, %dx
        in %dx, %al
        test $1, %al
        jz 2b
        mov $COM1, %dx
        in %dx, %al
        .if \installs
        cmp $'i', %al
        je install
        .endif
        mov $ORIGIN + 3f - \base, %si
        mov $4f - 3f, %cx
        rep outsb
        jmp 2b
3:      .ascii "\name\r\n"
4:
        .endm

        sector cd, installer, 1
install:
        mov $0x0301, %ax                # write one sector
        mov $1, %cx                     # to cylinder 0, sector 1
        mov $0x80, %dx                  # and head 0 of the first hard disk
        mov $ORIGIN + 512, %bx
        int $0x13
        mov $0xfe, %al                  # reset through the keyboard controller
        out %al, $0x64
        jmp .

        .org 512
        sector disk, system, 0
        .org 1022
        .word 0xaa55
