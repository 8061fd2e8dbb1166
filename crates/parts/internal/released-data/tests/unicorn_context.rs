//! A `uc_context` of `x86-dbt-unicorn`, whose bytes a program has stored.

use std::ffi::c_void;
use std::mem::{self, MaybeUninit};

use x86_dbt_unicorn::{
    Context, Handle, Status, uc_close, uc_context_restore, uc_open, uc_reg_read,
};

use crate::archive::unpack;

/// The numbers of Unicorn's C headers.
const X86: u32 = 4;
const MODE_64: u32 = 8;
const RAX: u32 = 35;
const RIP: u32 = 41;
const RSP: u32 = 44;
const CR2: u32 = 52;
const YMM15: u32 = 169;

#[test]
fn registers_are_restored() {
    let data = unpack("d621f630/devices.tar.xz", &["context"]);
    let bytes: [u8; size_of::<Context>()] = data.bytes("context").try_into().unwrap();
    // SAFETY: a context may hold any bytes.
    let context: Context = unsafe { mem::transmute(bytes) };
    let mut engine = MaybeUninit::uninit();
    assert_eq!(uc_open(X86, MODE_64, Some(&mut engine)), Status::Ok);
    // SAFETY: `uc_open` has succeeded.
    let engine = unsafe { engine.assume_init() };
    // SAFETY: the engine is open until the last use of the handle.
    let handle = unsafe { engine.as_ref() };

    assert_eq!(uc_context_restore(handle, Some(&context)), Status::Ok);
    assert_eq!(read(handle, RAX)[0], 0x0123_4567_89ab_cdef);
    assert_eq!(read(handle, RIP)[0], 0x40_1000);
    assert_eq!(read(handle, RSP)[0], 0x7fff_f000);
    assert_eq!(read(handle, CR2)[0], 0xdead_0000);
    assert_eq!(read(handle, YMM15), [1, 2, 3, 4]);
    // SAFETY: the engine is from `uc_open`, and is not used again.
    assert_eq!(unsafe { uc_close(engine) }, Status::Ok);
}

fn read(handle: Handle, register: u32) -> [u64; 4] {
    let mut value = [0; 4];
    let buffer = value.as_mut_ptr().cast::<c_void>();
    // SAFETY: none of these registers has more than 32 bytes.
    assert_eq!(unsafe { uc_reg_read(handle, register, buffer) }, Status::Ok);
    value
}
