//! Engines, runs and hooks.

use std::ffi::{c_char, c_void};
use std::mem::MaybeUninit;
use std::ptr::NonNull;

use super::{Handle, Out, enter, guard, output};
use crate::engine::{ARCHITECTURE_X86, Engine, Hook};
use crate::registers::Width;
use crate::status::{Status, message, require};

/// The version of Unicorn whose interface this is. The last byte marks a final release.
const VERSION: [u8; 4] = [2, 1, 4, 0xff];

/// Returns the version of the interface. The pointers are optional.
#[unsafe(no_mangle)]
pub extern "C" fn uc_version(major: Out<'_, u32>, minor: Out<'_, u32>) -> u32 {
    for (out, part) in [major, minor].into_iter().zip(VERSION) {
        _ = output(out, || Ok(part.into()));
    }
    u32::from_be_bytes(VERSION)
}

/// Returns whether `architecture` is x86.
#[unsafe(no_mangle)]
pub extern "C" fn uc_arch_supported(architecture: u32) -> bool {
    architecture == ARCHITECTURE_X86
}

/// Creates an engine in ring 0, without memory.
#[unsafe(no_mangle)]
pub extern "C" fn uc_open(architecture: u32, mode: u32, uc: Out<'_, *mut Engine>) -> Status {
    guard(|| {
        // A program in C cannot install a logger for this library. Only the first call succeeds.
        let mut logger = env_logger::builder();
        let _ = logger.parse_filters("warn").parse_default_env().try_init();
        require(architecture == ARCHITECTURE_X86, Status::Architecture)?;
        output(uc, || Engine::open(Width::new(mode).ok_or(Status::Mode)?))
    })
}

/// Destroys an engine. Its own callbacks cannot do that.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn uc_close(uc: *mut Engine) -> Status {
    // SAFETY: the caller gives up an engine from `uc_open`.
    guard(|| unsafe { Engine::close(uc) })
}

/// Returns the engine's latest error.
#[unsafe(no_mangle)]
pub extern "C" fn uc_errno(uc: Handle) -> Status {
    uc.map_or(Status::Handle, |engine| engine.last_error.get())
}

/// Returns a static description of an error code.
#[unsafe(no_mangle)]
pub extern "C" fn uc_strerror(code: u32) -> *const c_char {
    message(code).as_ptr()
}

/// Runs from `begin` to `until`. A `timeout_us` or an instruction `count` of 0 is no limit.
#[unsafe(no_mangle)]
pub extern "C" fn uc_emu_start(
    uc: Handle,
    begin: u64,
    until: u64,
    timeout_us: u64,
    count: u64,
) -> Status {
    enter(uc, |it| it.start(begin, until, timeout_us, count))
}

/// Ends the innermost run, if there is one. A call from another thread ends all runs.
#[unsafe(no_mangle)]
pub extern "C" fn uc_emu_stop(uc: Handle) -> Status {
    guard(|| uc.map(Engine::stop).ok_or(Status::Handle))
}

/// Adds a hook for the addresses from `first` to `last`, or for all if `first` is greater.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn uc_hook_add(
    uc: Handle,
    handle: Out<'_, usize>,
    types: u32,
    callback: *mut c_void,
    data: *mut c_void,
    first: u64,
    last: u64,
    instruction: MaybeUninit<u32>,
) -> Status {
    // SAFETY: `add_hook` calls this only for the type that has the argument.
    let instruction = move || unsafe { instruction.assume_init() };
    let range = if first > last {
        0..=u64::MAX
    } else {
        first..=last
    };
    enter(uc, |it| {
        let function = NonNull::new(callback).ok_or(Status::Argument)?;
        let hook = Hook {
            function,
            data,
            range,
        };
        output(handle, || it.add_hook(types, instruction, &hook))
    })
}

/// Removes a hook.
#[unsafe(no_mangle)]
pub extern "C" fn uc_hook_del(uc: Handle, handle: usize) -> Status {
    enter(uc, |it| {
        it.remove_hook(handle);
        Ok(())
    })
}
