//! The loops in which every transport serves and drains a device's queues.
//!
//! A transport implements [`Queues`] over its device, and calls [`serve_queues`] after a kick,
//! after an event of the device's backend, and at the device's deadline.

use crate::{DeviceQueue, Identity, Notify, Pending, QueueError, Ring};

/// The maximum number of passes over the queues in one call. A device may want a queue that has no
/// buffers, and a driver may add requests forever, so the work must be bounded.
const PASSES_MAX: usize = 3;

/// A device with its queues, as a transport presents it to [`serve_queues`].
pub trait Queues {
    /// Returns the number of queues.
    fn count(&self) -> u16;

    /// Returns the result of [`Runner::wants`](crate::Runner::wants).
    fn wants(&self) -> u64;

    /// Returns the result of [`Runner::next_deadline`](crate::Runner::next_deadline).
    fn next_deadline(&self) -> Option<u64>;

    /// Calls [`Runner::schedule_retry`](crate::Runner::schedule_retry).
    fn schedule_retry(&mut self, now: u64, has_progressed: bool);

    /// Serves queue `index` within [`observe`], and reports the result to the driver. Returns
    /// whether the queue made progress, which is `false` for a queue that is not running.
    fn serve(&mut self, index: u16, now: u64) -> bool;
}

/// Serves the queues in the [bitmask](Identity::queue_bit) `kicked`, and then those that the device
/// wants, because a request on one queue can produce a response on another. If the device's
/// deadline is still due after that, every queue is served once.
///
/// [`Pending::More`] means that the transport must call this again without waiting for an event,
/// because the driver does not kick for requests that are already in a ring.
pub fn serve_queues(queues: &mut (impl Queues + ?Sized), kicked: u64, now: u64) -> Pending {
    let mut due = kicked | queues.wants();
    let mut has_progressed = false;
    for pass in 0..PASSES_MAX {
        if due == 0 {
            break;
        }
        has_progressed |= serve_each(queues, due, now);
        // Discarding input pops no chain, but is progress if the device then wants another queue.
        let wanted = queues.wants();
        has_progressed |= pass > 0 && wanted != due;
        due = wanted;
    }
    if queues.next_deadline().is_some_and(|at| at <= now) {
        has_progressed |= serve_each(queues, u64::MAX, now);
        let wanted = queues.wants();
        has_progressed |= wanted != due;
        due = wanted;
    }
    queues.schedule_retry(now, has_progressed);
    if due != 0 && has_progressed {
        Pending::More
    } else {
        Pending::None
    }
}

/// Calls `serve` with `queue`. Returns its result, and whether the queue made progress: the device
/// popped or returned a chain, or found a new one while it enabled kicks.
pub fn observe<R: Ring>(
    queue: &mut DeviceQueue<R>,
    serve: impl FnOnce(&mut DeviceQueue<R>) -> Result<Notify, QueueError>,
) -> (Result<Notify, QueueError>, bool) {
    // A chain that was put back is no progress when it is popped again.
    queue.most_chains = queue.most_chains.max(queue.counters().chains);
    let had_pending = queue.has_pending;
    let served = serve(queue);
    let has_progressed = matches!(served, Ok(notify) if notify != Notify::Idle)
        || queue.counters().chains > queue.most_chains
        || queue.has_pending && !had_pending;
    (served, has_progressed)
}

/// Does one step of a drain, and returns whether the device has stopped accessing memory. If not,
/// the transport calls this again after the device's next wake-up.
///
/// `drain` calls [`Runner::drain`](crate::Runner::drain) for the queues in question, and
/// `resetting` returns their bits of [`resetting_queues`](crate::VirtioDevice::resetting_queues).
pub fn try_drain<T>(
    transport: &mut T,
    mut drain: impl FnMut(&mut T),
    resetting: impl FnOnce(&T) -> u64,
) -> bool {
    drain(transport);
    if resetting(transport) != 0 {
        return false;
    }
    // A request may have been returned since the first call, and is then not published yet.
    drain(transport);
    true
}

fn serve_each(queues: &mut (impl Queues + ?Sized), due: u64, now: u64) -> bool {
    let mut has_progressed = false;
    for index in (0..queues.count()).filter(|&index| due & Identity::queue_bit(index) != 0) {
        has_progressed |= queues.serve(index, now);
    }
    has_progressed
}
