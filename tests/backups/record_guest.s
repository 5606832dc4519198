# Like ../src/slow_guest.s, but each write first appends a record: a copy of the counts, in sector 128 plus the number of the write.
    .code16
    .globl _start
    .set STATE, 0x8000          # writes, boots, completed shutdowns, and the writes that a shutdown takes
    .set STATE_SECTOR, 8
    .set RECORDS, 128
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
    # Only this shutdown is slow.
stopping:
    call work
    subl $1, STATE + 12
    jnc stopping
    incl STATE + 12
    incl STATE + 8
    call work
    mov $PM_CONTROL, %dx
    mov $0x2000, %ax
    out %ax, %dx
failed:
    cli
    hlt
    jmp failed

# About once a second. The BIOS spins during each write, and twenty guests must leave CPU time to their hosts.
work:
    .rept 16
    hlt
    .endr
    incl STATE
    mov STATE, %eax
    add $RECORDS, %eax
    call write
    mov $STATE_SECTOR, %eax
write:
    mov %eax, sector
    mov $0x43, %ah
disk:
    xor %al, %al
    mov $0x80, %dl
    mov $packet, %si
    int $0x13
    jc failed
    ret

packet:
    .byte 16, 0
    .word 1, STATE, 0
sector:
    .long STATE_SECTOR, 0

    .org 510
    .word 0xaa55
