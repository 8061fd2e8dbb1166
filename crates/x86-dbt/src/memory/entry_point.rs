//! Entry points of translated code, with a type for each calling convention.
//!
//! Code that is entered by the wrong convention runs with RSP off by one word, and then takes guest
//! values in the frame for host pointers. The type selects the cache, so the two cannot be mixed.

use super::layout::{MODES, call_cache};

/// The address of checked code, valid until the code cache is cleared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryPoint<const IS_CALLED: bool>(*const u8);

/// Expects RSP to point to the frame's header.
pub(crate) type JumpEntry = EntryPoint<false>;
/// Expects a return address below the header, and an index for the return cache in R15.
pub(crate) type CallEntry = EntryPoint<true>;

impl<const IS_CALLED: bool> EntryPoint<IS_CALLED> {
    /// # Safety
    ///
    /// The result may only run if the checker has accepted `address` for this convention.
    pub(crate) unsafe fn new(address: *const u8) -> Self {
        Self(address)
    }

    pub(crate) fn address(self) -> *const u8 {
        self.0
    }

    /// The index of `mode`'s cache for entry points of this type.
    pub(super) fn cache(mode: usize) -> usize {
        assert!(mode < MODES);
        if IS_CALLED { call_cache(mode) } else { mode }
    }
}
