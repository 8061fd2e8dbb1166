//! What the C library would provide: the entry point, and the functions that `core` calls.

use core::ffi::{CStr, c_char};
use core::sync::atomic::{AtomicPtr, Ordering};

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

static ENVIRONMENT: AtomicPtr<*const c_char> = AtomicPtr::new(core::ptr::null_mut());

/// The variables that this process has started with.
pub fn environment() -> impl Iterator<Item = &'static CStr> {
    let list = ENVIRONMENT.load(Ordering::Relaxed);
    // SAFETY: Linux ends the list with a null pointer. Its strings last as long as the process.
    let variable = move |index| unsafe {
        let text = *list.add(index);
        (!text.is_null()).then(|| CStr::from_ptr(text))
    };
    (0..).map_while(variable).fuse()
}

extern "C" fn start(count: usize, arguments: *const *const c_char) -> ! {
    ENVIRONMENT.store(
        arguments.wrapping_add(count + 1).cast_mut(),
        Ordering::Relaxed,
    );
    // SAFETY: Linux passes `count` strings, which last as long as the process.
    let argument = |index| unsafe { CStr::from_ptr(*arguments.add(index)) };
    exit(crate::main((1..count).map(argument)))
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    exit(Err(EINVAL))
}
