//! The vDSO, a shared object that lets the C library read the time without a system call. Linux
//! maps a vDSO into every program. Here its symbols point directly to kernel functions.
#![expect(unsafe_code, reason = "a shared object, and functions that C calls")]

use core::arch::global_asm;

use super::{clock, task, time};

/// Returns the address of the vDSO.
pub(super) fn address() -> usize {
    &raw const unikernel_vdso as usize
}

/// # Safety
///
/// `to` must be valid for writing a `struct timespec`.
unsafe extern "C" fn clock_gettime(clock: u32, to: *mut [u64; 2]) -> i32 {
    let now = clock::read_nanos(clock).or_else(|| time::read(&task::current(), clock).ok());
    let Some(now) = now else {
        return -EINVAL;
    };
    // SAFETY: guaranteed by the caller.
    unsafe { to.write([now / NANOS_PER_SECOND, now % NANOS_PER_SECOND]) };
    0
}

/// # Safety
///
/// `to` must be null, or valid for writing a `struct timeval`.
unsafe extern "C" fn gettimeofday(to: *mut [u64; 2], _: *const u8) -> i32 {
    let now = clock::now();
    if !to.is_null() {
        // SAFETY: guaranteed by the caller.
        unsafe { to.write([now / NANOS_PER_SECOND, now % NANOS_PER_SECOND / 1000]) };
    }
    0
}

/// # Safety
///
/// `to` must be null, or valid for writing a `u64`.
unsafe extern "C" fn time(to: *mut u64) -> u64 {
    let now = clock::unix_seconds();
    if !to.is_null() {
        // SAFETY: guaranteed by the caller.
        unsafe { to.write(now) };
    }
    now
}

// A minimal ELF shared object with headers, a dynamic section, symbols and a single-bucket hash
// table. See the System V ABI, chapters 4 and 5, and its AMD64 supplement.
//
// Symbol versions (Linux Standard Base) are included because Go's runtime iterates over them
// without checking that they exist.
global_asm!(
    r#"
    .pushsection .data.unikernel_vdso, "aw", @progbits
    .balign 4096
    .globl unikernel_vdso
    unikernel_vdso:
    .byte 0x7f, 0x45, 0x4c, 0x46, 2, 1, 1, 0
    .quad 0
    .word 3, 62
    .long 1
    .quad 0, 64, 0
    .long 0
    .word 64, 56, 2, 0, 0, 0

    .long 1, 5
    .quad 0, 0, 0, 23f - unikernel_vdso, 23f - unikernel_vdso, 4096
    .long 2, 4
    .quad 20f - unikernel_vdso, 20f - unikernel_vdso, 20f - unikernel_vdso, 21f - 20f, 21f - 20f, 8

    20: # The dynamic section
    .quad 4, 24f - unikernel_vdso
    .quad 5, 22f - unikernel_vdso
    .quad 6, 21f - unikernel_vdso
    .quad 10, 24f - 22f
    .quad 11, 24
    .quad 14, 1
    .quad 0x6ffffff0, 25f - unikernel_vdso
    .quad 0x6ffffffc, 26f - unikernel_vdso
    .quad 0x6ffffffd, 2
    .quad 0, 0
    21: # Symbols
    .quad 0, 0, 0
    .long 30f - 22f
    .byte 0x12, 0
    .word 1
    .quad {clock_gettime} - unikernel_vdso, 16
    .long 31f - 22f
    .byte 0x12, 0
    .word 1
    .quad {gettimeofday} - unikernel_vdso, 16
    .long 32f - 22f
    .byte 0x12, 0
    .word 1
    .quad {time} - unikernel_vdso, 16
    22: # Their names
    .byte 0
    33: .asciz "linux-vdso.so.1"
    34: .asciz "LINUX_2.6"
    30: .asciz "__vdso_clock_gettime"
    31: .asciz "__vdso_gettimeofday"
    32: .asciz "__vdso_time"
    .balign 8
    24: # The hash table
    .long 1, 4, 1, 0, 2, 3, 0
    25: # The version of each symbol
    .word 0, 2, 2, 2
    .balign 8
    26: # The versions: the object itself, and that of its functions
    .word 1, 1, 1, 1
    .long 0xdeebfa1, 20, 28
    .long 33b - 22b, 0
    .word 1, 0, 2, 1
    .long 0x3ae75f6, 20, 0
    .long 34b - 22b, 0
    23:
    .popsection
    "#,
    clock_gettime = sym clock_gettime,
    gettimeofday = sym gettimeofday,
    time = sym time,
);

unsafe extern "C" {
    static unikernel_vdso: u8;
}

const NANOS_PER_SECOND: u64 = 1_000_000_000;
const EINVAL: i32 = 22;
