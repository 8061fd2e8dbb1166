//! A queue of threads that are waiting for an event.

use alloc::sync::Arc;
use alloc::task::Wake;
use alloc::vec::Vec;
use core::task::Waker;

use crate::shared::Shared;

/// A wait queue. It implements `Wake`, so that many threads can wait on an object that stores only
/// a single waker.
#[derive(Debug, Default)]
pub(super) struct WaitQueue(Shared<Vec<Waker>>);

impl WaitQueue {
    pub(super) const fn new() -> Self {
        Self(Shared::new(Vec::new()))
    }

    pub(super) fn add(&self, waker: &Waker) {
        self.0.with(|wakers| {
            if !wakers.iter().any(|known| known.will_wake(waker)) {
                wakers.push(waker.clone());
            }
        });
    }

    pub(super) fn wake_all(&self) {
        let mut wakers = self.0.with(core::mem::take);
        wakers.drain(..).for_each(Waker::wake);
        // Put the vector back, to reuse its allocation.
        self.0.with(|slot| {
            if slot.is_empty() {
                *slot = wakers;
            }
        });
    }
}

impl Wake for WaitQueue {
    fn wake(self: Arc<Self>) {
        self.wake_all();
    }
}
