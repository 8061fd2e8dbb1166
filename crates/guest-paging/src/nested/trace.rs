//! Recording the memory references of a nested walk.

use alloc::vec::Vec;
use core::cell::RefCell;

use crate::{Observer, Reference};

/// Records every memory reference of a nested walk, in order. Pass the same `&Trace` to all stages
/// as their observer.
#[derive(Debug, Default)]
pub struct Trace(RefCell<Vec<Reference>>);

impl Trace {
    /// Removes and returns the references recorded so far.
    pub fn take(&self) -> Vec<Reference> {
        self.0.take()
    }
}

impl Observer for &Trace {
    fn reference(&mut self, reference: Reference) {
        self.0.borrow_mut().push(reference);
    }
}

/// Labels each memory reference with a stage number and forwards it to the inner observer.
pub(super) struct DimensionObserver<O>(pub(super) u8, pub(super) O);

impl<O: Observer> Observer for DimensionObserver<O> {
    #[inline(always)]
    fn reference(&mut self, reference: Reference) {
        self.1.reference(Reference {
            dimension: self.0,
            ..reference
        });
    }

    #[inline(always)]
    fn listens(&self) -> bool {
        self.1.listens()
    }
}
