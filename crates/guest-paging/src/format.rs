//! The interface between the walker and a paging-structure format.

use crate::{Exchange, Gpa, RegionHint, TableMemory};

/// A format of paging structures, for instance 4-level paging.
///
/// The walker in `walk.rs` is generic over this trait. Levels count down from the root to level 1.
/// Input addresses are plain integers, because they are virtual in some formats and guest physical
/// in others.
pub(crate) trait Format {
    /// The control registers, and the values derived from them.
    type Context;
    /// An entry: `u32` or `u64`.
    type Entry: Entry;
    type Access: Copy;
    type Translation;
    type Fault;

    /// The empty set of denied permissions, with which a walk starts.
    const NO_RESTRICTIONS: Self::Entry;

    /// Returns the level and table at which the walk of `input` begins.
    fn root(
        context: &Self::Context,
        input: u64,
        access: Self::Access,
    ) -> Result<(u8, Gpa), Self::Fault>;

    /// Returns the byte offset of the entry for `input` in a table of `level`.
    fn offset(context: &Self::Context, input: u64, level: u8) -> u64;

    /// Returns whether the walk can use `entry` unchanged: it is present, has no reserved bit set,
    /// and is already marked as accessed if this walk sets flags.
    fn is_usable(context: &Self::Context, set_flags: bool, level: u8, entry: Self::Entry) -> bool;

    /// Quickly checks for a [usable](Self::is_usable) non-leaf entry. False negatives are allowed,
    /// because the walk then falls back to the slow path.
    #[inline(always)]
    fn is_fast_path_table(
        context: &Self::Context,
        set_flags: bool,
        level: u8,
        entry: Self::Entry,
        _: Self::Access,
    ) -> bool {
        !Self::is_leaf(context, level, entry) && Self::is_usable(context, set_flags, level, entry)
    }

    /// Fast check for a valid leaf, ignoring its accessed flag. False negatives are allowed.
    #[inline(always)]
    fn is_fast_path_leaf(context: &Self::Context, level: u8, entry: Self::Entry) -> bool {
        Self::is_usable(context, false, level, entry)
    }

    /// Returns whether `leaf` is valid, permits `access`, and has the flags that the walk would
    /// set. `denied` includes the leaf. False negatives are allowed.
    #[inline(always)]
    fn ends_fast_path(
        context: &Self::Context,
        set_flags: bool,
        level: u8,
        denied: Self::Entry,
        leaf: Self::Entry,
        access: Self::Access,
    ) -> bool {
        Self::is_fast_path_leaf(context, level, leaf)
            && Self::permits(context, denied, leaf, access)
            && (!set_flags || Self::mark_leaf(context, leaf, access) == leaf)
    }

    /// Returns the fault to raise if `entry` is not present or is malformed.
    fn invalid_entry_fault(
        context: &Self::Context,
        input: u64,
        level: u8,
        entry: Self::Entry,
        access: Self::Access,
    ) -> Option<Self::Fault>;

    /// Returns whether `entry` maps a page instead of referencing a table.
    fn is_leaf(context: &Self::Context, level: u8, entry: Self::Entry) -> bool;

    /// Returns the table that `entry` references.
    fn table(context: &Self::Context, entry: Self::Entry) -> Gpa;

    /// Adds the permissions that `entry` denies to `denied`, which accumulates the restrictions of
    /// all higher levels.
    fn deny(denied: Self::Entry, level: u8, entry: Self::Entry) -> Self::Entry;

    /// Returns whether `access` is permitted, given the permissions `denied` by all levels.
    fn permits(
        context: &Self::Context,
        denied: Self::Entry,
        leaf: Self::Entry,
        access: Self::Access,
    ) -> bool;

    /// Returns the fault for an `access` that is not permitted.
    fn permission_fault(
        context: &Self::Context,
        input: u64,
        denied: Self::Entry,
        leaf: Self::Entry,
        access: Self::Access,
    ) -> Self::Fault;

    /// Returns the non-leaf `entry` with its accessed flag set, if the format uses that flag.
    fn mark_table(entry: Self::Entry) -> Self::Entry;

    /// Returns `leaf` with the accessed and dirty flags that `access` sets.
    fn mark_leaf(context: &Self::Context, leaf: Self::Entry, access: Self::Access) -> Self::Entry;

    fn translation(
        context: &Self::Context,
        input: u64,
        level: u8,
        denied: Self::Entry,
        leaf: Self::Entry,
    ) -> Self::Translation;
}

/// A 32-bit or 64-bit page-table entry.
pub(crate) trait Entry: Copy + Eq + Into<u64> {
    fn load<M: TableMemory>(memory: &M, at: Gpa) -> Result<Self, M::Error>;

    fn peek<M: TableMemory>(memory: &M, hint: RegionHint, table: Gpa, offset: u64) -> Option<Self>;

    fn compare_exchange<M: TableMemory>(
        memory: &M,
        at: Gpa,
        current: Self,
        new: Self,
    ) -> Exchange<Self, M::Error>;
}

impl Entry for u32 {
    #[inline(always)]
    fn load<M: TableMemory>(memory: &M, at: Gpa) -> Result<Self, M::Error> {
        memory.load_u32(at)
    }

    #[inline(always)]
    fn peek<M: TableMemory>(memory: &M, hint: RegionHint, table: Gpa, offset: u64) -> Option<Self> {
        memory.peek_u32(hint, table, offset)
    }

    fn compare_exchange<M: TableMemory>(
        memory: &M,
        at: Gpa,
        current: Self,
        new: Self,
    ) -> Exchange<Self, M::Error> {
        memory.compare_exchange_u32(at, current, new)
    }
}

impl Entry for u64 {
    #[inline(always)]
    fn load<M: TableMemory>(memory: &M, at: Gpa) -> Result<Self, M::Error> {
        memory.load_u64(at)
    }

    #[inline(always)]
    fn peek<M: TableMemory>(memory: &M, hint: RegionHint, table: Gpa, offset: u64) -> Option<Self> {
        memory.peek_u64(hint, table, offset)
    }

    fn compare_exchange<M: TableMemory>(
        memory: &M,
        at: Gpa,
        current: Self,
        new: Self,
    ) -> Exchange<Self, M::Error> {
        memory.compare_exchange_u64(at, current, new)
    }
}
