//! The memory interface through which a walk atomically reads and updates page-table entries.

use crate::Gpa;

/// The result of a compare-exchange. The outer `Result` is an error if the memory is inaccessible.
/// The inner `Result` is `Ok(old_value)` if the exchange succeeded, and `Err(current_value)` if it
/// did not.
pub type Exchange<V, E> = Result<Result<V, V>, E>;

/// The memory that contains paging structures, for walks that set flags as a processor does.
///
/// A walk uses only naturally aligned addresses below 2^52 + 2^12. Entries are little-endian in
/// memory, and implementations convert them to and from native byte order.
///
/// A translation stage can also implement this trait. It then reports its faults as memory errors.
pub trait TableMemory {
    /// The error for an inaccessible entry. Use [`Unbacked`] if the only possible cause is that no
    /// memory backs the address.
    type Error;

    /// Loads a 32-bit entry in one access.
    ///
    /// # Errors
    ///
    /// Returns the reason why `at` is inaccessible.
    fn load_u32(&self, at: Gpa) -> Result<u32, Self::Error>;

    /// Loads a 64-bit entry in one access.
    ///
    /// # Errors
    ///
    /// Returns the reason why `at` is inaccessible.
    fn load_u64(&self, at: Gpa) -> Result<u64, Self::Error>;

    /// Fast-path load of the 32-bit entry at byte `offset` of `table`. An implementation may return
    /// `None` for any reason; the walk then falls back to [`load_u32`](Self::load_u32).
    #[inline(always)]
    fn peek_u32(&self, hint: RegionHint, table: Gpa, offset: u64) -> Option<u32> {
        let _ = hint;
        self.load_u32(Gpa(table.0 + offset)).ok()
    }

    /// Like [`peek_u32`](Self::peek_u32), for a 64-bit entry.
    #[inline(always)]
    fn peek_u64(&self, hint: RegionHint, table: Gpa, offset: u64) -> Option<u64> {
        let _ = hint;
        self.load_u64(Gpa(table.0 + offset)).ok()
    }

    /// Atomically replaces the 32-bit entry with `new` if it is still `current`.
    ///
    /// # Errors
    ///
    /// Returns the reason why `at` is inaccessible.
    fn compare_exchange_u32(&self, at: Gpa, current: u32, new: u32) -> Exchange<u32, Self::Error>;

    /// Atomically replaces the 64-bit entry with `new` if it is still `current`.
    ///
    /// # Errors
    ///
    /// Returns the reason why `at` is inaccessible.
    fn compare_exchange_u64(&self, at: Gpa, current: u64, new: u64) -> Exchange<u64, Self::Error>;
}

/// Selects the memory region that a fast-path load looks in. The fast path tries the whole walk in
/// the first region, and then again in the second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RegionHint {
    /// The memory region that is most likely to hold the page tables.
    First,
    /// The next most likely memory region.
    Second,
}

impl<M: TableMemory + ?Sized> TableMemory for &M {
    type Error = M::Error;

    #[inline(always)]
    fn load_u32(&self, at: Gpa) -> Result<u32, Self::Error> {
        (**self).load_u32(at)
    }

    #[inline(always)]
    fn load_u64(&self, at: Gpa) -> Result<u64, Self::Error> {
        (**self).load_u64(at)
    }

    #[inline(always)]
    fn peek_u32(&self, hint: RegionHint, table: Gpa, offset: u64) -> Option<u32> {
        (**self).peek_u32(hint, table, offset)
    }

    #[inline(always)]
    fn peek_u64(&self, hint: RegionHint, table: Gpa, offset: u64) -> Option<u64> {
        (**self).peek_u64(hint, table, offset)
    }

    fn compare_exchange_u32(&self, at: Gpa, current: u32, new: u32) -> Exchange<u32, Self::Error> {
        (**self).compare_exchange_u32(at, current, new)
    }

    fn compare_exchange_u64(&self, at: Gpa, current: u64, new: u64) -> Exchange<u64, Self::Error> {
        (**self).compare_exchange_u64(at, current, new)
    }
}

/// No memory backs the address. The result of reading it depends on the emulated platform. A PC
/// returns all ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[error("no memory backs the address")]
pub struct Unbacked;
