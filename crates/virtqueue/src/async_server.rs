//! Runs a device that owns its queues on any transport that takes a [`Serve`].

use std::ops::Range;
use std::task::Waker;

use vm_memory::GuestMemory;

use crate::{
    DeviceQueue, Identity, Notify, QueueError, RequestMemory, RequestQueue, Ring, Serve,
    VirtioDevice,
};

/// A device that owns its queues, and completes requests later and on any thread. Wrap it in an
/// [`AsyncServer`].
pub trait ServeAsync<M: RequestMemory>: VirtioDevice {
    /// Returns the device type and queue layout.
    fn identity(&self) -> Identity;

    /// Tells the device that `queue` has requests. The device may pop them now, or keep a clone of
    /// `queue` and pop them later on any thread. This must not wait for host I/O.
    fn notify(&mut self, index: u16, queue: &RequestQueue<M>);

    /// Tells the device that the transport waits for all requests of a queue, because the queue is
    /// being stopped, saved or reset, or loses its access to memory. The device must return the
    /// requests that it would otherwise hold indefinitely, such as receive buffers. This may be
    /// called repeatedly.
    fn stop_queue(&mut self, _index: u16) {}

    /// Returns whether the configuration has changed since the last call, so that the driver must
    /// be notified.
    fn take_configuration_change(&mut self) -> bool {
        false
    }
}

/// Implements [`Serve`] for the asynchronous device `D`, whose buffers are in the memory `M`.
///
/// The server follows the life cycle of the queues. It holds back a reset, a stop or a snapshot
/// until the device has returned its requests, and it supports `VIRTIO_F_RING_RESET`.
#[derive(Debug)]
pub struct AsyncServer<D, M> {
    device: D,
    queues: Vec<RequestQueue<M>>,
}

impl<D: ServeAsync<M>, M: RequestMemory + Clone> AsyncServer<D, M> {
    /// Wraps `device`. `memory` must be the memory that the transport uses for this device.
    ///
    /// # Panics
    ///
    /// Panics if the device has more than [`Identity::QUEUE_LIMIT`] queues.
    pub fn new(device: D, memory: &M) -> Self {
        let identity = device.identity();
        identity.assert_within_limit();
        let queue = |_| RequestQueue::new(memory.clone(), Waker::noop().clone());
        let queues = (0..identity.queues).map(queue).collect();
        Self { device, queues }
    }
}

impl<D, M> AsyncServer<D, M> {
    /// Returns the device.
    pub fn device(&self) -> &D {
        &self.device
    }

    /// Returns the device for modification.
    pub fn device_mut(&mut self) -> &mut D {
        &mut self.device
    }

    /// Returns a bitmask of the queues that satisfy `condition`.
    fn mask(&self, condition: impl Fn(&RequestQueue<M>) -> bool) -> u64 {
        let queues = (0..)
            .zip(&self.queues)
            .filter(|(_, queue)| condition(queue));
        queues.fold(0, |mask, (index, _)| mask | Identity::queue_bit(index))
    }
}

impl<D: ServeAsync<M>, M: RequestMemory> VirtioDevice for AsyncServer<D, M> {
    fn offered(&self) -> u64 {
        self.device.offered()
    }

    fn negotiate(&mut self, features: u64) -> bool {
        self.device.negotiate(features)
    }

    fn read_config(&self, offset: u64, data: &mut [u8]) {
        self.device.read_config(offset, data);
    }

    fn write_config(&mut self, offset: u64, data: &[u8]) {
        self.device.write_config(offset, data);
    }

    fn plain_config(&self) -> Range<u64> {
        self.device.plain_config()
    }

    fn reset(&mut self) {
        for (index, queue) in (0..).zip(&self.queues) {
            queue.reset();
            self.device.stop_queue(index);
        }
        self.device.reset();
    }

    fn can_reset_queues(&self) -> bool {
        true
    }

    fn reset_queue(&mut self, index: u16) {
        if let Some(queue) = self.queues.get(usize::from(index)) {
            queue.reset();
            self.device.stop_queue(index);
            self.device.reset_queue(index);
        }
    }

    fn resetting_queues(&self) -> u64 {
        self.mask(RequestQueue::is_draining) | self.device.resetting_queues()
    }
}

impl<D: ServeAsync<M>, M: RequestMemory> Serve for AsyncServer<D, M> {
    fn identity(&self) -> Identity {
        self.device.identity()
    }

    fn serve<R: Ring, G: GuestMemory + ?Sized>(
        &mut self,
        index: u16,
        queue: &mut DeviceQueue<R>,
        _: &G,
        (): &mut (),
        _: u64,
    ) -> Result<Notify, QueueError> {
        let Some(requests) = self.queues.get(usize::from(index)) else {
            return Ok(Notify::Idle);
        };
        requests.attach(queue);
        requests.batch(|| {
            // `publish` reports a driver's error, after it has returned the completed requests.
            if requests.fill(queue) == Ok(true) {
                self.device.notify(index, requests);
            }
            requests.publish(queue)
        })
    }

    fn wants(&self, (): &()) -> u64 {
        self.mask(RequestQueue::needs_serving)
    }

    fn take_configuration_change(&mut self) -> bool {
        self.device.take_configuration_change()
    }

    fn drain<R: Ring, G: GuestMemory + ?Sized>(
        &mut self,
        index: u16,
        queue: &mut DeviceQueue<R>,
        _: &G,
        (): &mut (),
    ) -> Result<Notify, QueueError> {
        let Some(requests) = self.queues.get(usize::from(index)) else {
            return Ok(Notify::Idle);
        };
        requests.attach(queue);
        requests.stop();
        self.device.stop_queue(index);
        requests.drain(queue)
    }

    fn set_waker(&mut self, waker: Waker) {
        for queue in &self.queues {
            queue.set_waker(waker.clone());
        }
    }
}

impl<D, M> Drop for AsyncServer<D, M> {
    fn drop(&mut self) {
        self.queues.iter().for_each(RequestQueue::reset);
    }
}
