//! Runs a [`Device`] on the rings of a daemon.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::task::{Wake, Waker};

use parking_lot::Mutex;

use super::timer::Timer;
use super::{Shared, Vring, VringBitmap};
use crate::retries::{self, Retries};
use crate::serving::{Queues, serve_queues};
use crate::{Device, Identity, Pending};

/// When a device needs its next round without an event.
pub(super) struct Schedule {
    timer: Timer,
    retries: Mutex<Retries>,
}

impl<B: VringBitmap> Vring<B> {
    /// Runs `device` on `vrings`, which are all its queues. Call this in the backend's
    /// `handle_event`, for every event, in place of [`pop`](Self::pop),
    /// [`batch`](Self::batch), [`set_features`](Self::set_features) and
    /// [`is_stopping`](Self::is_stopping).
    ///
    /// `features` are those that the driver has accepted. A thread causes the events for the
    /// device's [deadlines](Device::next_deadline), and for retries of requests that wait for it.
    pub fn serve<D: Device<T>, T: ?Sized>(
        vrings: &[Self],
        features: u64,
        device: &mut D,
        backend: &mut T,
    ) {
        let Some(first) = vrings.first() else {
            return;
        };
        let Schedule { timer, retries } = first.0.schedule.get_or_init(|| {
            let rings = vrings.iter().map(|vring| Arc::downgrade(&vring.0));
            let waker = Waker::from(Arc::new(Kicker(rings.collect())));
            device.set_waker(&waker);
            Schedule {
                timer: Timer::new(waker),
                retries: Mutex::default(),
            }
        });
        for (index, vring) in (0..).zip(vrings) {
            vring.0.is_ported.store(true, Ordering::Relaxed);
            if device.needs_overtaking() {
                vring.allow_overtaking();
            }
            vring.set_features(features);
            if vring.is_stopping() {
                device.stop_queue(index, backend);
            }
        }
        let mut queues = Rings {
            vrings,
            device,
            backend,
            retries: &mut retries.lock(),
        };
        let now = timer.now();
        if serve_queues(&mut queues, u64::MAX, now) == Pending::More {
            timer.waker().wake_by_ref();
        }
        // A deadline that has passed may belong to a queue that gets no round now.
        let defer = |at| {
            if at > now {
                at
            } else {
                now + retries::DELAY_MIN
            }
        };
        timer.set(queues.next_deadline().map(defer));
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
    retries: &'r mut Retries,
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
        let retry = self.retries.next_at();
        retry.into_iter().chain(self.device.next_deadline()).min()
    }

    fn schedule_retry(&mut self, now: u64, has_progressed: bool) {
        // A kept request may yet be put back, which causes no event.
        let has_waiting = self.vrings.iter().any(|Vring(ring)| {
            let is_left_behind = ring.life_cycle.lock().is_left_behind();
            is_left_behind || ring.requests.in_flight() > 0 || ring.requests.is_refusing()
        });
        self.retries.schedule(now, has_progressed, has_waiting);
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
