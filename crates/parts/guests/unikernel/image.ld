/* The image starts at 2 MiB. Lower addresses are unmapped, so a stack overflow faults. */
ENTRY(unikernel_start)

PHDRS
{
    note PT_NOTE FLAGS(4);
    stack PT_LOAD FLAGS(6);
    image PT_LOAD FLAGS(7);
}

SECTIONS
{
    . = 0x200000;
    .stack (NOLOAD) : {
        . += DEFINED(unikernel_stack_size) ? unikernel_stack_size : 0x10000;
        unikernel_stack_top = .;
    } :stack

    /* The file-backed sections form one segment, directly after the ELF headers. */
    . = ALIGN(4096) + SIZEOF_HEADERS;
    .note : { KEEP(*(.note.unikernel)) } :image :note
    .text : { *(.text.unikernel_start) *(.text .text.*) } :image
    .rodata : { *(.rodata .rodata.*) } :image
    .data : { *(.data .data.* .got .got.*) } :image
    .tables : ALIGN(4096) { *(.tables) } :image
    .bss (NOLOAD) : { *(.bss .bss.* COMMON) } :image
    unikernel_image_end = .;

    /DISCARD/ : { *(.eh_frame .eh_frame_hdr .gcc_except_table .gcc_except_table.* .comment .note.GNU-stack .note.gnu.*) }
}
