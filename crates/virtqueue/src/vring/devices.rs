//! Runs a [`Device`] on the rings of a daemon.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::task::{Wake, Waker};

use super::{Shared, Vring, VringBitmap};
use crate::serving::{Queues, serve_queues};
use crate::{Device, Identity, Pending};

impl<B: VringBitmap> Vring<B> {
    /// Runs `device` on `vrings`, which are all its queues. Call this in the backend's
    /// `handle_event`, for every event, in place of [`pop`](Self::pop),
    /// [`batch`](Self::batch), [`set_features`](Self::set_features) and
    /// [`is_stopping`](Self::is_stopping).
    ///
    /// `features` are those that the driver has accepted. `now` is in nanoseconds, and the backend
    /// needs an event at the device's [deadline](Device::next_deadline), if it has any.
    pub fn serve<D: Device<T>, T: ?Sized>(
        vrings: &[Self],
        features: u64,
        device: &mut D,
        backend: &mut T,
        now: u64,
    ) {
        let mut is_first_call = false;
        for (index, vring) in (0..).zip(vrings) {
            is_first_call |= !vring.0.is_ported.swap(true, Ordering::Relaxed);
            if device.needs_overtaking() {
                vring.allow_overtaking();
            }
            vring.set_features(features);
            if vring.is_stopping() {
                device.stop_queue(index, backend);
            }
        }
        let kicker = || {
            Arc::new(Kicker(
                vrings.iter().map(|it| Arc::downgrade(&it.0)).collect(),
            ))
        };
        if is_first_call {
            device.set_waker(&Waker::from(kicker()));
        }
        let mut queues = Rings {
            vrings,
            device,
            backend,
        };
        if serve_queues(&mut queues, u64::MAX, now) == Pending::More {
            kicker().wake();
        }
    }
}

/// Makes the framework call the backend, through any ring that is enabled.
struct Kicker<B: VringBitmap>(Vec<Weak<Shared<B>>>);

impl<B: VringBitmap> Wake for Kicker<B> {
    fn wake(self: Arc<Self>) {
        for vring in self.0.iter().filter_map(Weak::upgrade) {
            vring.missing_memory.kick();
        }
    }
}

struct Rings<'r, B: VringBitmap, D, T: ?Sized> {
    vrings: &'r [Vring<B>],
    device: &'r mut D,
    backend: &'r mut T,
}

impl<B: VringBitmap, D: Device<T>, T: ?Sized> Queues for Rings<'_, B, D, T> {
    fn count(&self) -> u16 {
        u16::try_from(self.vrings.len()).unwrap_or(u16::MAX)
    }

    fn wants(&self) -> u64 {
        let mut wanted = self.device.wants(self.backend);
        for (index, vring) in (0..).zip(self.vrings) {
            let is_left_behind = vring.0.life_cycle.lock().is_left_behind();
            if is_left_behind && self.device.is_ready(index, self.backend) {
                wanted |= Identity::queue_bit(index);
            }
        }
        wanted
    }

    fn next_deadline(&self) -> Option<u64> {
        self.device.next_deadline()
    }

    fn serve(&mut self, index: u16, now: u64) -> bool {
        let vring = &self.vrings[usize::from(index)];
        // A request that is returned outside a batch would wait for the lock that the round holds.
        vring.batch(|| {
            let mut life_cycle = vring.0.life_cycle.lock();
            life_cycle.serve(index, self.device, self.backend, now)
        })
    }
}
