//! The interface between transports and devices.

use std::ops::Range;
use std::task::Waker;

use vm_memory::GuestMemory;

use crate::{DeviceQueue, Notify, QueueError, Ring};

/// The feature negotiation and configuration space of a virtio device. The transport owns the
/// queues, and passes them to [`Serve`].
pub trait VirtioDevice {
    /// Returns the offered feature bits. The transport decides whether to offer
    /// `VIRTIO_F_ACCESS_PLATFORM`.
    fn offered(&self) -> u64;

    /// Sets the features accepted by the driver. Returns `false`, without effect, if the choice is
    /// invalid.
    fn negotiate(&mut self, features: u64) -> bool;

    /// Reads the device configuration; bytes beyond its end are 0.
    fn read_config(&self, offset: u64, data: &mut [u8]);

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
    /// flight: report them in [`resetting_queues`](Self::resetting_queues).
    fn reset(&mut self);

    /// Returns whether [`reset_queue`](Self::reset_queue) is sufficient to reset one queue, so that
    /// a transport may offer `VIRTIO_F_RING_RESET`.
    fn can_reset_queues(&self) -> bool {
        false
    }

    /// Forgets every chain of queue `index`, which the driver has reset (virtio 1.3, 2.6.1). A
    /// device that holds no chain between calls can keep the empty default.
    fn reset_queue(&mut self, _index: u16) {}

    /// Returns a [bitmask](Identity::queue_bit) of the queues whose requests from before a reset or
    /// a [drain](Serve::drain) may still access guest memory. The transport confirms that event
    /// only when their bits are clear. Wake the [waker](Serve::set_waker) when a bit clears.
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

/// A device that processes its queues over any transport.
///
/// `B` is the device's backend, such as the disk of a block device or the source of an entropy
/// device. Use `()` if the device needs no backend. The backend is passed to each call, along with
/// the queue and guest memory.
pub trait Serve<B: ?Sized = ()>: VirtioDevice {
    /// Returns the device type and queue layout.
    fn identity(&self) -> Identity;

    /// Processes queue `index` and returns whether to interrupt the driver. The transport calls
    /// this after a kick, and whenever [`wants`](Self::wants) has the queue's bit set. `now` is in
    /// nanoseconds.
    ///
    /// # Errors
    ///
    /// Fails if the driver violated the queue protocol: the device needs a reset.
    fn serve<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        index: u16,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        backend: &mut B,
        now: u64,
    ) -> Result<Notify, QueueError>;

    /// Returns a [bitmask](Identity::queue_bit) of the queues that need processing even without a
    /// kick, for example because the backend has received data.
    fn wants(&self, _backend: &B) -> u64 {
        0
    }

    /// Returns the time, in nanoseconds, at which the device must be served even if no event has
    /// occurred. If [`wants`](Self::wants) names no queue that ends the deadline, all are served.
    fn next_deadline(&self) -> Option<u64> {
        None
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

    /// Returns the chains that the device holds, because queue `index` is about to be stopped,
    /// disabled or saved, or to lose its access to memory. The device completes or puts back what
    /// it can, and pops nothing.
    ///
    /// The transport calls this again after each wake-up, until no chain is
    /// [outstanding](DeviceQueue::outstanding). A later [`serve`](Self::serve) resumes the queue.
    ///
    /// # Errors
    ///
    /// Fails if the driver violated the queue protocol: the device needs a reset.
    fn drain<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        _index: u16,
        _queue: &mut DeviceQueue<R>,
        _memory: &M,
        _backend: &mut B,
    ) -> Result<Notify, QueueError> {
        Ok(Notify::Idle)
    }

    /// Receives the transport's waker, before any queue is served. Waking it from any thread makes
    /// the transport call [`wants`](Self::wants), and check whether a reset or a drain has ended.
    fn set_waker(&mut self, _waker: Waker) {}
}
