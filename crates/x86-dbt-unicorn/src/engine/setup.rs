//! Creates an emulator in the state that Unicorn's users expect.
//!
//! An error code cannot name the cause of a failure, so the cause is also printed.

use x86_dbt::emulator::{Emulator, Error, Mode};
use x86_dbt::jit::TranslationStore;

use super::blocks::ends_block;
use crate::registers::{CR0_ET, CR0_PE, Width};
use crate::status::{Result, Status};

/// The variable that names a directory for stored translations.
const STORE_VARIABLE: &str = "X86_DBT_STORE";
const MEMORY_MIN: u64 = 64 << 20;
const MEMORY_MAX: u64 = 64 << 30;

pub(super) fn new_emulator(width: Width) -> Result<Emulator<'static>> {
    let mode = match width {
        Width::Bits16 => Mode::Real,
        Width::Bits32 => Mode::Kernel32,
        Width::Bits64 => Mode::Kernel64,
    };
    let mut emulator = reserve(mode, MEMORY_MAX).inspect_err(|error| log::error!("{error}"))?;
    let mut state = emulator.state();
    state.cr0 &= CR0_PE | CR0_ET;
    emulator.set_state(&state)?;
    // Unicorn checks neither limits nor types, and its users' descriptors depend on that.
    emulator.set_segment_checks(false);
    emulator.set_physical_memory_hooks(true);
    emulator.set_block_ends(ends_block);
    emulator.set_direct_write_restoring(false);
    emulator.set_store(open_store()?);
    Ok(emulator)
}

/// An emulator reserves address space for its memory limit. Valgrind and `ulimit -v` allow less.
/// An emulator then takes at most half of what is left, because the program needs some too.
fn reserve(mode: Mode, limit: u64) -> std::result::Result<Emulator<'static>, Error> {
    match Emulator::with_memory_limit(mode, limit) {
        Ok(probe) if limit < MEMORY_MAX => {
            drop(probe);
            Emulator::with_memory_limit(mode, limit / 2)
        }
        Err(_) if limit > MEMORY_MIN => reserve(mode, limit / 2),
        result => result,
    }
}

fn open_store() -> Result<Option<TranslationStore>> {
    let Some(directory) = std::env::var_os(STORE_VARIABLE).filter(|it| !it.is_empty()) else {
        return Ok(None);
    };
    let store = TranslationStore::open(&directory)
        .or_else(|error| TranslationStore::open_read_only(&directory).or(Err(error)));
    store.map(Some).map_err(|error| {
        log::error!("cannot use {directory:?}: {error}; correct {STORE_VARIABLE}");
        Status::Resource
    })
}
