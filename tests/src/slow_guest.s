# A guest without a system that takes its time to shut down. It keeps four 32-bit numbers in sector 8 of its disk: its writes, its
# boots, its completed shutdowns, and how many timer ticks a shutdown takes. It stops for good at its first I/O error.
    .code16
    .globl _start
    .set STATE, 0x8000
    .set TICKS, 0x46c           # counted by the BIOS, 18.2 per second
    .set PM_STATUS, 0x600       # the ACPI registers of q35, as SeaBIOS places them
    .set PM_ENABLE, 0x602
    .set PM_CONTROL, 0x604
    .set POWER_BUTTON, 0x100
_start:
    xor %ax, %ax
    mov %ax, %ds
    mov %ax, %ss
    mov $0x7c00, %sp
    sti
    mov $0x42, %ah
    call disk
    incl STATE + 4
    mov $PM_ENABLE, %dx
    mov $POWER_BUTTON, %ax
    out %ax, %dx
running:
    call work
    mov $PM_STATUS, %dx
    in %dx, %ax
    test $POWER_BUTTON, %ax
    jz running
    mov TICKS, %eax
    add STATE + 12, %eax
    mov %eax, deadline
stopping:
    call work
    mov TICKS, %eax
    cmp deadline, %eax
    jb stopping
    incl STATE + 8
    call work
    mov $PM_CONTROL, %dx
    mov $0x2000, %ax
    out %ax, %dx
failed:
    cli
    hlt
    jmp failed

work:
    hlt
    hlt
    hlt
    hlt
    incl STATE
    mov $0x43, %ah
disk:
    xor %al, %al
    mov $0x80, %dl
    mov $packet, %si
    int $0x13
    jc failed
    ret

deadline:
    .long 0
packet:
    .byte 16, 0
    .word 1, STATE, 0
    .long 8, 0

    .org 510
    .word 0xaa55
