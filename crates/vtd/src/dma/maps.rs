//! The guest-physical memory maps that one `DmaMemory` has used.

use std::sync::OnceLock;

/// A list that only grows. A slice may live as long as the `DmaMemory` that it borrows from, so no
/// map can be dropped earlier.
pub(super) struct Maps<M> {
    /// The number of times that the memory had been replaced when this map was current.
    pub(super) version: u64,
    pub(super) memory: M,
    next: OnceLock<Box<Self>>,
}

impl<M> Maps<M> {
    pub(super) fn new(version: u64, memory: M) -> Self {
        Self {
            version,
            memory,
            next: OnceLock::new(),
        }
    }

    pub(super) fn newest(&self) -> &Self {
        let list = std::iter::successors(Some(self), |map| map.next.get().map(Box::as_ref));
        list.last().unwrap_or(self)
    }

    /// Returns a map that is at least as new as `version`, and appends `current()` if necessary.
    pub(super) fn at_least(&self, version: u64, current: impl Fn() -> Self) -> &Self {
        let mut map = self;
        while map.version < version {
            map = map.next.get_or_init(|| Box::new(current()));
        }
        map
    }
}
