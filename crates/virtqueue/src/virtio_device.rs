//! The interface between transports and devices.

use std::ops::Range;
use std::task::Waker;

use vm_memory::GuestMemory;

use crate::features::VERSION_1;
use crate::{Handled, Request, Round};

/// The feature negotiation and configuration space of a virtio device. Its requests go to
/// [`Device`].
pub trait VirtioDevice {
    /// Returns the offered feature bits. If they include no feature of the ring, a
    /// [`Runner`](crate::Runner) offers and negotiates those itself. The transport decides whether
    /// to offer `VIRTIO_F_ACCESS_PLATFORM`.
    fn offered(&self) -> u64 {
        VERSION_1
    }

    /// Sets those of the offered features that the driver has accepted. Returns `false`, without
    /// effect, if the choice is invalid.
    fn negotiate(&mut self, _features: u64) -> bool {
        true
    }

    /// Reads the device configuration; bytes beyond its end are 0.
    fn read_config(&self, _offset: u64, data: &mut [u8]) {
        data.fill(0);
    }

    /// Writes to the device configuration space. The default does nothing, since most devices have
    /// no writable fields.
    fn write_config(&mut self, _offset: u64, _data: &[u8]) {}

    /// Returns the bytes of the device configuration that read back as they were written, and that
    /// affect no other byte. A transport may accept a write to them while the device is busy, and
    /// pass it on before it next serves a queue. A write to any other byte waits for the device.
    fn plain_config(&self) -> Range<u64> {
        0..0
    }

    /// Resets the device, including the negotiated features. This must not wait for requests in
    /// flight, which the transport does.
    fn reset(&mut self);

    /// Returns whether [`reset_queue`](Self::reset_queue) is sufficient to reset one queue, so that
    /// a transport may offer `VIRTIO_F_RING_RESET`.
    fn can_reset_queues(&self) -> bool {
        false
    }

    /// Forgets what the device knows of queue `index`, which the driver has reset (virtio 1.3,
    /// 2.6.1).
    fn reset_queue(&mut self, _index: u16) {}

    /// Returns a [bitmask](Identity::queue_bit) of the queues whose requests from before a reset or
    /// a drain may still access guest memory. The transport confirms that event only when their
    /// bits are clear. A [`Runner`](crate::Runner) reports the requests that its device has kept.
    fn resetting_queues(&self) -> u64 {
        0
    }
}

/// The device type and queue layout that a transport presents to the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The device id from chapter 5 of the specification: 1 is a network adapter, 2 a disk.
    pub device_type: u16,
    /// PCI class, subclass and interface.
    pub class: [u8; 3],
    /// Number of queues, up to [`QUEUE_LIMIT`](Self::QUEUE_LIMIT).
    pub queues: u16,
    /// Size of each queue, unless the driver selects a smaller one.
    pub queue_size: u16,
    /// Length of the device configuration in bytes, up to 4 KiB.
    pub config_length: u16,
}

impl Identity {
    /// The maximum number of queues of a device.
    pub const QUEUE_LIMIT: u16 = 1024;

    /// Returns the bit of queue `index` in a bitmask of queues. The queues from 63 on share the
    /// highest bit, so a transport serves all of them when that bit is set.
    #[must_use]
    pub fn queue_bit(index: u16) -> u64 {
        1 << index.min(63)
    }

    #[track_caller]
    pub(crate) fn assert_within_limit(&self) {
        let count = self.queues;
        let limit = Self::QUEUE_LIMIT;
        assert!(count <= limit, "{count} queues exceed the limit of {limit}");
    }
}

/// A device that handles requests, over any transport.
///
/// The library owns the loop. In each [`Round`] on a queue, it calls [`handle`](Self::handle) for
/// as long as the queue has a request and the device [is ready](Self::is_ready). It then publishes
/// the completed requests, and decides about kicks and the interrupt.
///
/// `B` is the device's backend, such as the disk of a block device. It is passed to each call, so
/// that the device's state can be saved without it.
pub trait Device<B: ?Sized = ()>: VirtioDevice {
    /// Returns the device type and queue layout.
    fn identity(&self) -> Identity;

    /// Returns whether the device can take the next request of `queue`. For a receive queue, that
    /// is when it has something to deliver.
    ///
    /// The library asks again after each request on any queue, and after each kick, deadline and
    /// [wake-up](Self::set_waker). A device that becomes ready without any of these waits for a
    /// [retry](crate::Runner::schedule_retry).
    fn is_ready(&self, queue: u16, backend: &B) -> bool;

    /// Handles one request. Only the methods that dispose of the request return a [`Handled`], so
    /// no request can be forgotten.
    fn handle<M: GuestMemory + ?Sized>(
        &mut self,
        request: Request<'_, M>,
        backend: &mut B,
    ) -> Handled;

    /// Precedes each round, even one without requests. A device can fetch its input here.
    fn begin_round(&mut self, _round: &mut Round, _backend: &mut B) {}

    /// Follows each round. A device can submit the I/O of all its requests here. Those that it
    /// completes meanwhile are still published with this round.
    fn end_round(&mut self, _round: &Round, _backend: &mut B) {}

    /// Tells the device that the transport waits for the requests that it has
    /// [kept](Request::keep), because `queue` is being stopped, saved or reset, or loses its access
    /// to memory. The device must return those that would not finish without it, such as receive
    /// buffers. This is called again after each wake-up.
    fn stop_queue(&mut self, _queue: u16, _backend: &mut B) {}

    /// Receives the transport's waker, before the first round. A device that becomes ready through
    /// another thread wakes it.
    fn set_waker(&mut self, _waker: &Waker) {}

    /// Returns the time, in nanoseconds, at which the device needs a round even without an event.
    fn next_deadline(&self) -> Option<u64> {
        None
    }

    /// Returns a [bitmask](Identity::queue_bit) of further queues that need a round, for the sake
    /// of [`begin_round`](Self::begin_round). Queues for which the device is ready need no bit.
    fn wants(&self, _backend: &B) -> u64 {
        0
    }

    /// Returns whether a request may wait for a later one of its queue, as one for a file lock
    /// does. A daemon then never returns requests in order for the sake of crash recovery.
    fn needs_overtaking(&self) -> bool {
        false
    }

    /// Returns whether the configuration has changed since the last call, so that the driver must
    /// be notified.
    fn take_configuration_change(&mut self) -> bool {
        false
    }

    /// Like [`write_config`](VirtioDevice::write_config), but with access to the backend. Override
    /// this if configuration writes affect the backend.
    fn configure(&mut self, offset: u64, data: &[u8], _backend: &mut B) {
        self.write_config(offset, data);
    }
}
