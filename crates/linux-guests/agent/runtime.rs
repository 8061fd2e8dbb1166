//! What the C library would provide: the entry point, and the functions that `core` calls.

use core::ffi::{CStr, c_char};

use crate::linux::{EINVAL, exit};

core::arch::global_asm!(
    ".globl _start, memcpy, memset, memcmp, bcmp, strlen, rust_eh_personality",
    "_start: mov rdi, [rsp]; lea rsi, [rsp + 8]; call {start}",
    "rust_eh_personality: ud2",
    "memcpy: mov rax, rdi; mov rcx, rdx; rep movsb; ret",
    "memset: push rdi; mov eax, esi; mov rcx, rdx; rep stosb; pop rax; ret",
    "memcmp: bcmp: mov rcx, rdx; xor eax, eax; repe cmpsb; seta al; sbb eax, 0; ret",
    "strlen: xor eax, eax; or rcx, -1; repne scasb; not rcx; lea rax, [rcx - 1]; ret",
    start = sym start,
);

extern "C" fn start(count: usize, arguments: *const *const c_char) -> ! {
    // SAFETY: Linux passes `count` strings, which last as long as the process.
    let argument = |index| unsafe { CStr::from_ptr(*arguments.add(index)) };
    exit(crate::main((1..count).map(argument)))
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    exit(Err(EINVAL))
}
