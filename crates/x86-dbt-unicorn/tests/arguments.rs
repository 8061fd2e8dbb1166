//! Invalid and unsupported requests return error codes.

use std::ffi::{CStr, c_void};
use std::mem::MaybeUninit;
use std::ptr::{null, null_mut};

use x86_dbt_unicorn::*;

use crate::common::*;

#[test]
fn only_x86_opens() {
    let out = &mut MaybeUninit::uninit();
    for architecture in (0..12).filter(|&it| it != X86) {
        assert!(!uc_arch_supported(architecture));
        assert_eq!(uc_open(architecture, 4, Some(out)), Status::Architecture);
    }
    for mode in [0, 1, 6, 4 | 1 << 30] {
        assert_eq!(uc_open(X86, mode, Some(out)), Status::Mode);
    }
    assert_eq!(uc_open(X86, 4, None), Status::Argument);
}

#[test]
#[expect(
    clippy::multiple_unsafe_ops_per_block,
    reason = "all have the same reason"
)]
fn bad_arguments_are_refused() {
    let engine = Uc::new(INCREMENTS);
    let (zero, mut buffer) = (MaybeUninit::new(0), [0_u8; 8]);
    let (bytes, hook) = (buffer.as_mut_ptr(), &mut MaybeUninit::uninit());
    for (uc, expected) in [(None, Status::Handle), (engine.handle(), Status::Argument)] {
        // SAFETY: each call is refused before it uses a pointer.
        let results = unsafe {
            [
                uc_reg_read(uc, RAX, null_mut()),
                uc_reg_read(uc, 259, bytes.cast()),
                uc_reg_write(uc, RAX, null()),
                uc_reg_read2(uc, RAX, bytes.cast(), null_mut()),
                uc_reg_read_batch(uc, null(), null(), 1),
                uc_reg_read_batch(uc, &RAX, &bytes.cast(), -1),
                uc_mem_read(uc, CODE, null_mut(), 1),
                uc_mem_write(uc, CODE, bytes, usize::MAX),
                uc_vmem_read(uc, CODE, 3, bytes, 1),
                uc_mem_map(uc, UNMAPPED, 0, 7),
                uc_mem_map(uc, UNMAPPED + 1, 0x1000, 7),
                uc_mem_map(uc, UNMAPPED, 0x1000, 0x107),
                uc_mem_map(uc, !0xfff, 0x2000, 7),
                uc_mem_map_ptr(uc, UNMAPPED, 0x1000, 7, null_mut()),
                uc_mem_regions(uc, None, None),
                uc_hook_add(
                    uc,
                    Some(hook),
                    HOOK_CODE,
                    null_mut(),
                    null_mut(),
                    1,
                    0,
                    MaybeUninit::uninit(),
                ),
                uc_query(uc, 1, None),
                uc_ctl(uc, 2 << 30, zero, zero),
                uc_ctl(uc, 1 << 30 | 99, zero, zero),
                uc_context_alloc(uc, None),
                uc_context_save(uc, None),
                uc_context_restore(uc, None),
                uc_errno(uc),
            ]
        };
        assert_eq!(results, results.map(|_| expected));
    }
    assert_eq!(uc_emu_stop(None), Status::Handle);
    ok(engine.run());
}

#[test]
fn unsupported_hooks_are_refused_as_a_whole() {
    extern "C" fn never() {
        unreachable!();
    }
    let uc = Uc::new(INCREMENTS);
    for types in [0, 2, 1 << 15, 1 << 16 | HOOK_CODE, 1 << 31] {
        let (out, callback, add) = (
            &mut MaybeUninit::uninit(),
            never as *mut c_void,
            MaybeUninit::new(8),
        );
        // SAFETY: the hook is refused.
        let status = unsafe {
            uc_hook_add(
                uc.handle(),
                Some(out),
                types,
                callback,
                null_mut(),
                1,
                0,
                add,
            )
        };
        assert_eq!(status, Status::Hook);
    }
    ok(uc.run());
}

#[test]
fn a_callback_cannot_close_its_engine() {
    let uc = Uc::new(INCREMENTS);
    // SAFETY: the call is refused.
    let close = |_, _| assert_eq!(unsafe { uc_close(uc.pointer) }, Status::Handle);
    uc.hook_code(HOOK_CODE, 0, &close);
    ok(uc.run());
}

#[test]
fn messages_name_their_code() {
    // SAFETY: the result is a static C string.
    let message = |code| unsafe { CStr::from_ptr(uc_strerror(code)) }.to_string_lossy();
    assert!(message(6).ends_with("(UC_ERR_READ_UNMAPPED)"));
    assert_eq!(message(u32::MAX), "Not an error code");
}
