//! 4-level and 5-level paging (SDM 4.5).
#![expect(
    clippy::cast_possible_truncation,
    reason = "attribute bits are the low byte of what is shifted down"
)]

use super::access::{Access, AccessKind};
use super::context::Context;
use super::fault::PageFault;
use super::spec::{ACCESSED, DIRTY, PERMISSIVE_FLAGS};
use super::translation::{Attributes, Translation};
use crate::format::Format;
use crate::{Gpa, table64};

/// Paging with 64-bit entries and nine index bits per level.
pub(crate) struct LongMode<const LEVELS: u8>;

impl<const LEVELS: u8> Format for LongMode<LEVELS> {
    type Context = Context;
    type Entry = u64;
    type Access = Access;
    type Translation = Translation;
    type Fault = PageFault;

    const NO_RESTRICTIONS: u64 = 0;

    #[inline(always)]
    fn root(context: &Context, _: u64, _: Access) -> Result<(u8, Gpa), PageFault> {
        // The mask changes nothing, but it spares the memory's bounds check a test for overflow.
        Ok((LEVELS, table64::table(context.root().0)))
    }

    #[inline(always)]
    fn offset(_: &Context, input: u64, level: u8) -> u64 {
        table64::offset(input, level)
    }

    #[inline(always)]
    fn is_usable(context: &Context, set_flags: bool, level: u8, entry: u64) -> bool {
        is_usable(context, set_flags, level, entry)
    }

    #[inline(always)]
    fn is_fast_path_table(
        context: &Context,
        set_flags: bool,
        _: u8,
        entry: u64,
        access: Access,
    ) -> bool {
        (entry ^ PERMISSIVE_FLAGS) & context.pattern(set_flags, access).table_mask == 0
    }

    /// The tables above have granted what the access needs, so only the leaf matters.
    #[inline(always)]
    fn ends_fast_path(
        context: &Context,
        set_flags: bool,
        level: u8,
        _: u64,
        leaf: u64,
        access: Access,
    ) -> bool {
        let pattern = context.pattern(set_flags, access);
        let must_become_dirty = set_flags && access.kind == AccessKind::Write && leaf & DIRTY == 0;
        leaf & pattern.leaf_mask == pattern.leaf_value
            && !must_become_dirty
            && (level == 1 || context.is_valid(level, leaf))
    }

    fn invalid_entry_fault(
        context: &Context,
        input: u64,
        level: u8,
        entry: u64,
        access: Access,
    ) -> Option<PageFault> {
        invalid_entry_fault(context, input, level, entry, access)
    }

    #[inline(always)]
    fn is_leaf(_: &Context, level: u8, entry: u64) -> bool {
        table64::is_leaf(level, entry)
    }

    #[inline(always)]
    fn table(_: &Context, entry: u64) -> Gpa {
        table64::table(entry)
    }

    #[inline(always)]
    fn deny(denied: u64, _: u8, entry: u64) -> u64 {
        deny(denied, entry)
    }

    #[inline(always)]
    fn permits(context: &Context, denied: u64, leaf: u64, access: Access) -> bool {
        context.rights_permit(attribute_bits(denied), context.protection_key(leaf), access)
    }

    #[cold]
    fn permission_fault(
        context: &Context,
        input: u64,
        denied: u64,
        leaf: u64,
        access: Access,
    ) -> PageFault {
        context.permission_fault(
            input,
            attribute_bits(denied),
            context.protection_key(leaf),
            access,
        )
    }

    fn mark_table(entry: u64) -> u64 {
        entry | ACCESSED
    }

    #[inline(always)]
    fn mark_leaf(_: &Context, leaf: u64, access: Access) -> u64 {
        mark_leaf(leaf, access)
    }

    #[inline(always)]
    fn translation(
        context: &Context,
        input: u64,
        level: u8,
        denied: u64,
        leaf: u64,
    ) -> Translation {
        translation(
            context,
            input,
            level,
            denied,
            leaf,
            context.protection_key(leaf),
        )
    }
}

// The functions below are shared with PAE paging, which uses the same entry format except for
// PDPTEs.

#[inline(always)]
pub(super) fn is_usable(context: &Context, set_flags: bool, level: u8, entry: u64) -> bool {
    if set_flags {
        context.is_valid_and_accessed(level, entry)
    } else {
        context.is_valid(level, entry)
    }
}

pub(super) fn invalid_entry_fault(
    context: &Context,
    input: u64,
    level: u8,
    entry: u64,
    access: Access,
) -> Option<PageFault> {
    (!context.is_valid(level, entry)).then(|| context.invalid_entry_fault(input, entry, access))
}

/// Adds the restrictions of `entry` to `denied`. An entry restricts access if R/W or U/S is clear,
/// or if XD is set. All other bits of the result are meaningless.
#[inline(always)]
pub(crate) fn deny(denied: u64, entry: u64) -> u64 {
    denied | (entry ^ PERMISSIVE_FLAGS)
}

/// Converts denied permissions to granted [`Attributes`] bits. A single rotation moves XD, R/W and
/// U/S into place.
#[inline(always)]
pub(super) fn attribute_bits(denied: u64) -> u8 {
    !denied.rotate_left(1) as u8 & RIGHTS
}

#[inline(always)]
pub(super) fn mark_leaf(leaf: u64, access: Access) -> u64 {
    match access.kind {
        AccessKind::Write => leaf | ACCESSED | DIRTY,
        AccessKind::Read | AccessKind::Fetch => leaf | ACCESSED,
    }
}

#[inline(always)]
pub(super) fn translation(
    context: &Context,
    input: u64,
    level: u8,
    denied: u64,
    leaf: u64,
    key: u8,
) -> Translation {
    let (gpa, size) = table64::page(level, leaf, input);
    Translation {
        gpa,
        size,
        attributes: context.attributes(attribute_bits(denied) | leaf_bits(leaf)),
        key,
    }
}

/// Converts the leaf's dirty and global flags to [`Attributes`] bits.
#[inline(always)]
pub(super) fn leaf_bits(leaf: u64) -> u8 {
    let dirty = leaf as u8 & Attributes::DIRTY.bits();
    let global = (leaf >> 1) as u8 & Attributes::GLOBAL.bits();
    dirty | global
}

const RIGHTS: u8 = Attributes::EXECUTE.bits() | Attributes::WRITE.bits() | Attributes::USER.bits();
