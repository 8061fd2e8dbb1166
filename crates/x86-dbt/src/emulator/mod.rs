#![doc = include_str!("../../doc/emulator.md")]

mod call;
#[expect(
    unsafe_code,
    reason = "the running processor calls back into its owner"
)]
mod callbacks;
#[expect(
    unsafe_code,
    reason = "shares the processor between a run and its hooks"
)]
mod cpu_handle;
mod dispatch;
mod error;
mod exit;
mod guest;
mod hook_table;
mod hooks;
mod memory;
mod memory_history;
mod mode;
mod platform;
mod processor;
mod registers;
mod run;
mod snapshot;
mod system;
#[expect(unsafe_code, reason = "reads the coarse clock")]
mod timeout;
mod traps;

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

pub use guest_paging::x86::AccessKind;
use rustc_hash::FxHashSet;

pub use crate::exec::hooks::event::{
    BasicBlock, CaughtException, CpuidQuery, DeviceAccess, Instruction, MemoryAccess, MemoryFault,
    PageTranslation, SystemCall, TscRead,
};
pub use crate::memory::address_space::{Protection, Region};
use crate::store::TranslationStore;
pub use error::Error;
pub use exit::Exit;
pub use guest::Guest;
pub use hooks::{Action, HookId, MemoryEvent};
pub use mode::Mode;
pub use registers::Register;
pub use snapshot::Snapshot;
pub use system::SegmentRegister;

/// The size of a page: the unit of [`Guest::map`], [`Guest::protect`] and [`Guest::unmap`].
pub const PAGE_SIZE: u64 = crate::memory::pages::PAGE;

/// Runs machine code with hooks in place of an operating system. The [module](self) has examples.
///
/// An emulator dereferences to its [`Guest`], which holds the registers and the memory. Hooks may
/// borrow values that live for `'h`. An emulator cannot be sent to another thread.
pub struct Emulator<'h> {
    guest: Guest,
    hooks: hook_table::HookTable<'h>,
    run: run::Run,
    /// The address passed to the latest [`run_until`](Self::run_until) at each depth of nesting.
    /// Its breakpoint is kept after the run, because setting a breakpoint discards decoded code.
    ends: Vec<Option<u64>>,
    /// The linear addresses to which calls return. Their breakpoints are permanent.
    return_addresses: FxHashSet<u64>,
    timeout: Option<Duration>,
    has_coverage: bool,
    restores_direct_writes: bool,
}

impl Emulator<'_> {
    /// Creates an emulator with an empty address space and a memory limit of 64 GiB.
    ///
    /// # Errors
    ///
    /// [`Error::Host`] if the host refuses the address space or executable memory.
    pub fn new(mode: Mode) -> Result<Self, Error> {
        Self::with_memory_limit(mode, 64 << 30)
    }

    /// Creates an emulator that can map `limit` bytes at a time. The host reserves that much
    /// address space, but allocates only the pages that are used.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidLimit`] unless `limit` is a multiple of the page size and at most 512 GiB,
    /// and the errors of [`new`](Self::new).
    pub fn with_memory_limit(mode: Mode, limit: u64) -> Result<Self, Error> {
        Ok(Self {
            guest: Guest::new(mode, limit)?,
            hooks: hook_table::HookTable::default(),
            run: run::Run::default(),
            ends: Vec::new(),
            return_addresses: FxHashSet::default(),
            timeout: None,
            has_coverage: false,
            restores_direct_writes: true,
        })
    }

    /// Enables counting of the [edges](Self::edges) between basic blocks, and resets the counters
    /// to 0. The counting is inlined in translated code, so it is faster than a block hook.
    pub fn reset_coverage(&mut self) {
        self.has_coverage = true;
        let cpu = &mut *self.guest.cpu;
        let rest = cpu.remaining_in_block();
        cpu.profile_mut().clear_edges();
        cpu.set_remaining_in_block(rest);
    }

    /// Returns the edge hit counts since [`reset_coverage`](Self::reset_coverage), hashed as in
    /// AFL's coverage map.
    ///
    /// Counters wrap from 255 to 1, and are not part of snapshots. No edge is recorded across a
    /// [`restore`](Self::restore) or a [`prepare_call`](Self::prepare_call).
    #[must_use]
    pub fn edges(&self) -> &[u8; 1 << 16] {
        self.guest.cpu.profile().edges()
    }

    /// Sets how many times a block is interpreted before it is translated. The default is 16, and
    /// `None` disables translation. The setting affects neither results nor hook calls.
    pub fn set_jit_threshold(&mut self, runs: Option<u32>) {
        self.guest.cpu.jit_mut().set_threshold(runs);
    }

    /// Makes the emulator load translations from `store`, and add new ones to it. The store is
    /// bypassed with block hooks or coverage, and for pages with hooked code or the end of a run.
    pub fn set_store(&mut self, store: Option<TranslationStore>) {
        self.guest.cpu.jit_mut().set_store(store);
    }

    /// Limits the real time of each later run, with its hooks and their runs. The run then ends
    /// with [`Exit::Timeout`], usually within 10 ms. A hook itself is never interrupted.
    pub fn set_timeout(&mut self, timeout: Option<Duration>) {
        self.timeout = timeout;
    }

    /// Returns statistics on how much code was translated, and how often it fell back to the
    /// interpreter.
    #[must_use]
    pub fn jit_counters(&self) -> crate::jit::TranslatorCounters {
        self.guest.cpu.jit().counters()
    }
}

impl Deref for Emulator<'_> {
    type Target = Guest;

    #[inline]
    fn deref(&self) -> &Guest {
        &self.guest
    }
}

impl DerefMut for Emulator<'_> {
    #[inline]
    fn deref_mut(&mut self) -> &mut Guest {
        &mut self.guest
    }
}

impl fmt::Debug for Emulator<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.guest.fmt(f)
    }
}
