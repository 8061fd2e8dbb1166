//! Macros that emit the boot code, the panic handler, and `memcpy` and related functions. Only the
//! final image may define these symbols.

/// Turns a program into a bootable image. Write `image!(main)` next to `fn main()`, which may
/// return an [`ExitCode`](crate::ExitCode).
///
/// The macro defines the PVH entry point, the panic handler, and `memcpy` and related functions. In
/// a program that runs on an operating system, these would conflict with the system's own
/// definitions.
#[macro_export]
macro_rules! image {
    ($main:path) => {
        $crate::__first_instructions!();
        $crate::__memory_functions!();

        #[panic_handler]
        fn panic(panic: &::core::panic::PanicInfo<'_>) -> ! {
            $crate::private::panicked(panic)
        }

        /// Called by the boot code, in 64-bit mode and with a stack.
        extern "C" fn unikernel_begin(start_info: u32, image_end: u32) -> ! {
            $crate::private::begin(start_info, image_end, || $crate::ExitCode::from($main()))
        }
    };
}

/// Defines the PVH entry point. The guest starts there in 32-bit protected mode without paging, and
/// EBX points to the start info structure (Xen's docs/misc/pvh.pandoc).
#[doc(hidden)]
#[macro_export]
macro_rules! __first_instructions {
    () => {
        ::core::arch::global_asm!(
            r#"
            .pushsection .note.unikernel, "a", @note
            .balign 4
            .long 4, 4, 18 # XEN_ELFNOTE_PHYS32_ENTRY
            .asciz "Xen"
            .long unikernel_start
            .popsection

            .pushsection .text.unikernel_start, "ax", @progbits
            .code32
            .globl unikernel_start
            unikernel_start:
            movl $unikernel_stack_top, %esp
            movl $0x620, %eax # PAE, OSFXSR, OSXMMEXCPT
            movl %eax, %cr4
            movl ${root}, %eax
            movl %eax, %cr3
            movl $0xc0000080, %ecx # EFER
            xorl %edx, %edx
            movl $0x100, %eax # LME
            wrmsr
            movl $0x80010023, %eax # PG, WP, NE, MP, PE
            movl %eax, %cr0
            lgdtl unikernel_first_segments
            ljmpl $0x08, $1f
            .code64
            1:
            fninit # After a reset floating-point errors would raise exceptions.
            movl $0x10, %eax
            movl %eax, %ss
            movl %eax, %ds
            movl %eax, %es
            movl %ebx, %edi
            movl $unikernel_image_end, %esi
            call {begin}
            ud2

            .balign 8
            unikernel_segments:
            .quad 0, 0x00af9b000000ffff, 0x00cf93000000ffff
            unikernel_first_segments:
            .word 23
            .long unikernel_segments
            .popsection
            "#,
            root = sym $crate::private::ROOT,
            begin = sym unikernel_begin,
            options(att_syntax)
        );
    };
}

/// Defines `memcpy` and the other functions that compiled code calls implicitly. They are in
/// assembly, because the compiler would turn equivalent Rust loops into recursive calls.
#[doc(hidden)]
#[macro_export]
macro_rules! __memory_functions {
    () => {
        ::core::arch::global_asm!(
            r#"
            # Most calls are for a few bytes. Each copies the first and the last of them, which may
            # be the same, and reads all before it writes.
            .pushsection .text.memmove, "ax", @progbits
            .balign 16
            .globl memcpy
            .globl memmove
            memcpy:
            memmove:
            mov rax, rdi
            cmp rdx, 16
            jb 3f
            cmp rdx, 32
            ja 1f
            movups xmm0, [rsi]
            movups xmm1, [rsi + rdx - 16]
            movups [rdi], xmm0
            movups [rdi + rdx - 16], xmm1
            ret
            1:
            mov rcx, rdi
            sub rcx, rsi
            cmp rcx, rdx
            jb 5f
            cmp rdx, 512
            jae 6f
            movups xmm1, [rsi + rdx - 16]
            lea r8, [rdi + rdx - 16]
            2:
            movups xmm0, [rsi]
            movups [rdi], xmm0
            add rsi, 16
            add rdi, 16
            cmp rdi, r8
            jb 2b
            movups [r8], xmm1
            ret
            3:
            cmp edx, 8
            jb 4f
            mov rcx, [rsi]
            mov r8, [rsi + rdx - 8]
            mov [rdi], rcx
            mov [rdi + rdx - 8], r8
            ret
            4:
            cmp edx, 4
            jb 7f
            mov ecx, [rsi]
            mov r8d, [rsi + rdx - 4]
            mov [rdi], ecx
            mov [rdi + rdx - 4], r8d
            ret
            5: # The ranges overlap: copy backwards.
            movups xmm1, [rsi]
            8:
            movups xmm0, [rsi + rdx - 16]
            movups [rdi + rdx - 16], xmm0
            sub rdx, 16
            cmp rdx, 16
            ja 8b
            movups [rdi], xmm1
            ret
            6:
            mov rcx, rdx
            rep movsb
            ret
            7:
            test edx, edx
            je 9f
            movzx ecx, byte ptr [rsi]
            movzx r8d, byte ptr [rsi + rdx - 1]
            mov r9d, edx
            shr r9d
            movzx r10d, byte ptr [rsi + r9]
            mov [rdi], cl
            mov [rdi + r9], r10b
            mov [rdi + rdx - 1], r8b
            9:
            ret
            .popsection

            .pushsection .text.memset, "ax", @progbits
            .balign 16
            .globl memset
            memset:
            mov r8, rdi
            cmp rdx, 16
            jb 2f
            cmp rdx, 512
            jae 3f
            movzx eax, sil
            movabs rcx, 0x0101010101010101
            imul rax, rcx
            movq xmm0, rax
            punpcklqdq xmm0, xmm0
            lea rcx, [rdi + rdx - 16]
            1:
            movups [rdi], xmm0
            add rdi, 16
            cmp rdi, rcx
            jb 1b
            movups [rcx], xmm0
            mov rax, r8
            ret
            2:
            test edx, edx
            je 4f
            mov [rdi + rdx - 1], sil
            dec edx
            jmp 2b
            3:
            mov eax, esi
            mov rcx, rdx
            rep stosb
            4:
            mov rax, r8
            ret
            .popsection

            .pushsection .text.memcmp, "ax", @progbits
            .balign 16
            .globl memcmp
            .globl bcmp
            memcmp:
            bcmp:
            xor ecx, ecx
            1:
            cmp rdx, 8
            jb 2f
            mov rax, [rdi + rcx]
            mov r8, [rsi + rcx]
            cmp rax, r8
            jne 4f
            add rcx, 8
            sub rdx, 8
            jmp 1b
            2:
            test edx, edx
            je 3f
            movzx eax, byte ptr [rdi + rcx]
            movzx r8d, byte ptr [rsi + rcx]
            inc rcx
            dec edx
            cmp eax, r8d
            je 2b
            sub eax, r8d
            ret
            3:
            xor eax, eax
            ret
            4:
            bswap rax
            bswap r8
            cmp rax, r8
            sbb eax, eax
            or eax, 1
            ret
            .popsection

            # Panics abort, but the precompiled `core` and `alloc` refer to these symbols.
            .pushsection .text.unikernel_unwind, "ax", @progbits
            .globl _Unwind_Resume
            .globl rust_eh_personality
            _Unwind_Resume:
            rust_eh_personality:
            ud2
            .popsection

            .pushsection .text.strlen, "ax", @progbits
            .globl strlen
            strlen:
            mov rax, rdi
            1:
            cmp byte ptr [rax], 0
            je 2f
            inc rax
            jmp 1b
            2:
            sub rax, rdi
            ret
            .popsection
            "#
        );
    };
}
