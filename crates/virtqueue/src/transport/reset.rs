//! Resets of the device and of single queues (virtio 1.3, 2.4 and 2.6.1).
//!
//! A reset takes effect on the registers at once. It is confirmed to the driver, which may then
//! free its buffers, only when nothing can access them any more.

use super::{Queue, Transport};
use crate::features::RING_RESET;
use crate::{ActiveConfig, ConfigError, DeviceQueue, Identity, Ring, VirtioDevice};

impl<R: Ring, F: Fn(&ActiveConfig) -> Result<R, ConfigError>> Transport<R, F> {
    /// Begins a reset of the device.
    pub fn reset(&mut self, device: &mut (impl VirtioDevice + ?Sized)) {
        device.reset();
        for index in 0..self.identity.queues {
            self.stop(index);
            self.restore_defaults(index);
        }
        self.queue_select = 0;
        self.driver_features = 0;
        self.status = 0;
        self.is_configuration_due = false;
        self.is_dma_blocked = false;
        self.is_device_resetting = true;
        self.poll_resets(device);
    }

    /// Begins a reset of the selected queue. Returns `false`, without effect, if there is no such
    /// queue or [`RING_RESET`] was not negotiated.
    pub fn reset_queue(&mut self, device: &mut (impl VirtioDevice + ?Sized)) -> bool {
        let index = self.queue_select;
        if self.negotiated() & RING_RESET == 0 || index >= self.identity.queues {
            return false;
        }
        self.disable_queue(device);
        self.restore_defaults(index);
        true
    }

    /// Stops the selected queue as a reset does, but keeps its settings. If the queue was running
    /// and the device cannot reset single queues, the device asks for a reset.
    pub fn disable_queue(&mut self, device: &mut (impl VirtioDevice + ?Sized)) {
        let index = self.queue_select;
        let Some(queue) = self.queues.get_mut(usize::from(index)) else {
            return;
        };
        queue.is_enabled = false;
        if self.runs_elsewhere(index) || self.running.get(index).is_some() {
            self.stop(index);
            match device.can_reset_queues() {
                true => device.reset_queue(index),
                false => self.fail(),
            }
            self.poll_resets(device);
        }
    }

    /// Returns whether a reset of only the selected queue is pending.
    pub fn is_queue_resetting(&self) -> bool {
        !self.is_device_resetting && self.resetting.contains(self.queue_select)
    }

    /// Confirms the resets that have finished, and returns whether one is still pending.
    ///
    /// A transport calls this at each register access. A VMM calls it after the device's
    /// [waker](crate::Runner::set_waker) was woken, if it waits for a reset or wants to save.
    pub fn poll_resets(&mut self, device: &(impl VirtioDevice + ?Sized)) -> bool {
        if self.resetting.is_empty() {
            return false;
        }
        let busy = device.resetting_queues();
        let earlier = self.resetting;
        for index in 0..self.identity.queues {
            if busy & Identity::queue_bit(index) == 0 && !self.taken.contains(index) {
                self.resetting.remove(index);
            }
        }
        let is_pending = !self.resetting.is_empty();
        self.is_device_resetting &= is_pending;
        if self.resetting != earlier {
            // The driver may have enabled a queue again without waiting.
            self.start_queues(device);
        }
        is_pending
    }

    fn stop(&mut self, index: u16) {
        let outstanding = self.running.get(index).map(DeviceQueue::outstanding);
        if !self.resetting.contains(index) {
            self.queues[usize::from(index)].cancelled = outstanding.unwrap_or(0);
        }
        self.running.reset_queue(index);
        self.resetting.insert(index);
        self.due.remove(index);
        self.kicked.remove(index);
        self.restored.remove(index);
    }

    fn restore_defaults(&mut self, index: u16) {
        let queue = &mut self.queues[usize::from(index)];
        *queue = Queue {
            cancelled: queue.cancelled,
            ..Queue::new(self.identity.queue_size)
        };
    }
}
