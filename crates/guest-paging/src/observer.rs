//! Observing the memory references of a walk.

use alloc::vec::Vec;

use crate::Gpa;

/// Receives every memory reference that a walk makes, in order.
///
/// The `()` observer ignores all references and is optimized away. A `Vec<Reference>` records them.
pub trait Observer {
    /// Called after each memory reference. It is not called if the memory was inaccessible.
    fn reference(&mut self, reference: Reference);

    /// Returns whether the observer wants to see references. If this returns `false`, the walk may
    /// take a fast path that does not call [`reference`](Self::reference). The default is `true`.
    #[inline]
    fn listens(&self) -> bool {
        true
    }
}

/// A single access to a page-table entry during a walk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Reference {
    /// Which set of page tables the entry belongs to in a nested walk. The guest's own tables are
    /// 0, the tables that translate guest physical addresses are 1, and so on. Always 0 in a walk
    /// that is not nested.
    pub dimension: u8,
    /// Level of the entry, counted from the leaf: 1 is a page-table entry, 4 a PML4E.
    pub level: u8,
    /// The address of the entry.
    pub at: Gpa,
    /// The value of the entry; 32-bit entries are zero-extended.
    pub entry: u64,
    /// The kind of access to the entry.
    pub kind: ReferenceKind,
}

/// How a [`Reference`] accessed its entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReferenceKind {
    /// A plain load.
    Load,
    /// A successful locked compare-exchange, which wrote the given value.
    Update(u64),
    /// A locked compare-exchange that failed because the entry had changed. [`Reference::entry`]
    /// holds the value that it found.
    LostUpdate,
}

impl Observer for () {
    #[inline(always)]
    fn reference(&mut self, _: Reference) {}

    #[inline(always)]
    fn listens(&self) -> bool {
        false
    }
}

impl Observer for Vec<Reference> {
    fn reference(&mut self, reference: Reference) {
        self.push(reference);
    }
}

impl<O: Observer + ?Sized> Observer for &mut O {
    #[inline(always)]
    fn reference(&mut self, reference: Reference) {
        (**self).reference(reference);
    }

    #[inline(always)]
    fn listens(&self) -> bool {
        (**self).listens()
    }
}
