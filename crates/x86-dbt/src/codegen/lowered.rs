//! The result of code generation, before it is copied into the code cache.

use std::ops::Range;

use smallvec::SmallVec;

use super::ShortVec;
use super::emit::Code;
use super::unit::Mode;
use crate::host::arena::Parts;

/// Host code for one block, not yet installed.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct LoweredBlock {
    pub(crate) code: Code,
    /// Byte ranges of rarely executed code.
    pub(crate) cold: ShortVec<Range<usize>>,
    pub(crate) links: Vec<Link>,
    /// Number of instructions that the translator does not support.
    pub(crate) untranslated: usize,
}

/// A direct jump out of the unit, which can later be patched to enter another unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Link {
    /// Offset of the link. Chaining overwrites the `LINK_BYTES` bytes there with a jump.
    pub(crate) at: usize,
    /// Offset of the link's number, which is filled in later.
    pub(crate) number_at: usize,
    pub(crate) target: u64,
    pub(crate) kind: LinkKind,
}

/// The start of the host code for one guest instruction, or of code that belongs to the entire
/// unit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ListingMark {
    pub(crate) at: usize,
    pub(crate) op: Option<usize>,
    /// The marked code belongs to the later iterations of a loop.
    pub(crate) is_later_iteration: bool,
}

/// The kind of code that a link leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkKind {
    Jump,
    /// The target of a guest call, entered by a host call.
    Call,
    /// The instruction after a call. The return may come from any page.
    Return,
    /// The variant of a unit in which every access has its own TLB check.
    Unshared,
}

/// A unit's host code, not yet trusted. Offsets count from the start of the code cache.
#[derive(Clone, Debug)]
pub(crate) struct UncheckedUnit {
    pub(crate) mode: Mode,
    pub(crate) at: Parts,
    pub(crate) hot: Vec<u8>,
    pub(crate) cold: Vec<u8>,
    /// The entry point for jumps from other pages. Any hot code before it is the entry point for
    /// calls.
    pub(crate) checked_entry: u32,
    /// The entry point that skips the check that the unit's pages are mapped.
    pub(crate) start: u32,
    /// The offset of each link, ordered by link number.
    pub(crate) links: SmallVec<u32, 8>,
    /// The offsets of the 64-bit immediates that are patched when the guest's code moves.
    pub(crate) relocations: SmallVec<u32, 8>,
}
