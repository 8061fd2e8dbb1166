//! Ownership of a `Cpu` that hooks use while it runs.
//!
//! A run borrows the `Cpu`, and lends it back to this handle for each hook. The handle notes
//! whether the hook takes mutable access. If it does not, the run continues where it was.

use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;

use crate::exec::Cpu;

/// Where the guest's state is, and what the current hook has done to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// Translated code has called the hook. The general registers, RIP, RFLAGS, the segment bases
    /// and the tick count are in its frame, and are stale in the `Cpu`.
    InFrame,
    /// Like `InFrame`, after a write to a general register.
    ChangedInFrame,
    Unchanged,
    /// Like `Unchanged`, but the hook's instruction has completed and ends its block. The running
    /// code therefore tolerates writes to the general registers and RIP.
    AfterInstruction,
    /// Anything may have changed. This is also the state outside hooks.
    Changed,
}

/// The guest's position before the hooks of the current event changed anything.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Origin {
    code: (u64, u64, u8),
    pub(super) ticks: u64,
    pub(super) partial_reps: u64,
    pub(super) remaining_in_block: Option<usize>,
    /// The size of the block or instruction, if translated code has called its hooks.
    pub(super) hooked_size: usize,
    /// A hook has transferred control, even if to the same address.
    pub(super) has_jumped: bool,
    /// A hook has set RIP, which is a jump unless `has_run`.
    pub(super) has_set_rip: bool,
    /// A hook has run the guest. It sets RIP to start that run, and to return from it.
    pub(super) has_run: bool,
}

pub(super) struct CpuHandle {
    /// From `Box::leak`. During a hook, it is derived from the running code's reference instead.
    cpu: NonNull<Cpu>,
    pub(super) access: Access,
    /// Valid in a hook once `access` is `Changed`.
    pub(super) origin: Origin,
    /// The number of runs in progress.
    pub(super) depth: u32,
}

impl CpuHandle {
    pub(super) fn new(cpu: Cpu) -> Self {
        Self {
            cpu: NonNull::from(Box::leak(Box::new(cpu))),
            access: Access::Changed,
            origin: Origin::default(),
            depth: 0,
        }
    }

    #[inline(always)]
    pub(super) fn pointer(&self) -> NonNull<Cpu> {
        self.cpu
    }

    /// # Safety
    ///
    /// `cpu` must point to this handle's `Cpu`, and give exclusive access whenever the handle is
    /// used before the next call.
    #[inline(always)]
    pub(super) unsafe fn set_pointer(&mut self, cpu: NonNull<Cpu>, access: Access) {
        self.cpu = cpu;
        // Stores limit the speed of a hook's call, and this value rarely changes.
        if self.access != access {
            self.access = access;
        }
    }

    /// Call this after a hook, which could have swapped the guest with that of another emulator.
    #[inline(always)]
    pub(super) fn check_identity(&self, cpu: NonNull<Cpu>) {
        if self.cpu != cpu {
            abort_for_replaced_guest();
        }
    }

    #[inline(always)]
    pub(super) fn is_in_frame(&self) -> bool {
        matches!(self.access, Access::InFrame | Access::ChangedInFrame)
    }

    /// Returns whether the hooks of the current event have moved the guest to other code.
    #[inline]
    pub(super) fn has_jumped(&self) -> bool {
        self.access == Access::Changed
            && (self.origin.has_jumped
                || self.origin.has_set_rip && !self.origin.has_run
                || self.ticks < self.origin.ticks
                || self.origin.code != self.code())
    }

    /// Gives mutable access for a change that running code tolerates.
    #[inline(always)]
    pub(super) fn untracked_mut(&mut self) -> &mut Cpu {
        // SAFETY: the pointer comes from `new` or `set_pointer`, and so gives exclusive access.
        unsafe { self.cpu.as_mut() }
    }

    #[inline(always)]
    pub(super) fn mark_changed(&mut self) {
        if self.access != Access::Changed {
            self.begin_change();
        }
    }

    #[cold]
    fn begin_change(&mut self) {
        let mut hooked_size = 0;
        if self.is_in_frame() {
            hooked_size = self.hooked_size_in_frame();
            self.untracked_mut().load_state_from_frame();
        }
        self.access = Access::Changed;
        self.origin = Origin {
            code: self.code(),
            ticks: self.ticks,
            partial_reps: self.run.partial_reps,
            remaining_in_block: self.remaining_in_block(),
            hooked_size,
            ..Origin::default()
        };
    }

    fn code(&self) -> (u64, u64, u8) {
        (self.rip, self.code_address(), self.derived.code_bits)
    }
}

impl Deref for CpuHandle {
    type Target = Cpu;

    #[inline(always)]
    fn deref(&self) -> &Cpu {
        // SAFETY: as in `untracked_mut`.
        unsafe { self.cpu.as_ref() }
    }
}

impl DerefMut for CpuHandle {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut Cpu {
        self.mark_changed();
        self.untracked_mut()
    }
}

impl Drop for CpuHandle {
    fn drop(&mut self) {
        if self.depth > 0 {
            abort_for_replaced_guest();
        }
        // SAFETY: no run is in progress, so this is the pointer that `new` has leaked.
        drop(unsafe { Box::from_raw(self.cpu.as_ptr()) });
    }
}

/// Unwinding would pass through code that still uses the `Cpu`. With this ABI, a panic aborts.
#[cold]
extern "C" fn abort_for_replaced_guest() -> ! {
    panic!("a hook has replaced its own running emulator; restore a snapshot instead")
}
