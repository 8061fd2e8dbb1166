//! Threads that wait for an event.

use alloc::sync::Arc;
use alloc::task::Wake;
use alloc::vec::Vec;
use core::task::Waker;

use crate::shared::Shared;

/// Threads that must check their condition again after a change. It is also a waker, for code that
/// can only wake one.
#[derive(Debug, Default)]
pub(super) struct Watchers(Shared<Vec<Waker>>);

impl Watchers {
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
        self.0.with(|place| {
            if place.is_empty() {
                *place = wakers;
            }
        });
    }
}

impl Wake for Watchers {
    fn wake(self: Arc<Self>) {
        self.wake_all();
    }
}
