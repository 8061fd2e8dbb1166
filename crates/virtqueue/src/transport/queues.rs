//! Configuring, starting and serving the queues.

use vm_memory::GuestMemory;

use super::{DRIVER_OK, FEATURES_OK, NEEDS_RESET, QueueBits, QueueSettings, Transport};
use crate::serving::{Queues, observe, serve_queues};
use crate::{
    ActiveConfig, Config, ConfigError, Device, DeviceQueue, Layout, Notify, Pending, Ring,
    RingFeatures, Runner, VirtioDevice,
};

impl<R: Ring, F: Fn(&ActiveConfig) -> Result<R, ConfigError>> Transport<R, F> {
    /// Returns the settings of the selected queue, if it exists.
    pub fn settings(&self) -> Option<&QueueSettings> {
        let queue = self.queues.get(usize::from(self.queue_select))?;
        Some(&queue.settings)
    }

    /// Returns the settings of the selected queue, if it exists and is not enabled.
    pub fn settings_mut(&mut self) -> Option<&mut QueueSettings> {
        let queue = self.queues.get_mut(usize::from(self.queue_select))?;
        (!queue.is_enabled).then_some(&mut queue.settings)
    }

    /// Returns whether the selected queue reads as enabled, which it does until its own reset has
    /// finished.
    pub fn is_queue_enabled(&self) -> bool {
        let queue = self.queues.get(usize::from(self.queue_select));
        queue.is_some_and(|queue| queue.is_enabled) || self.is_queue_resetting()
    }

    /// Enables the selected queue. It runs as soon as the driver has set `DRIVER_OK`. If its
    /// settings are invalid, the device then asks for a reset.
    pub fn enable_queue(&mut self, device: &(impl VirtioDevice + ?Sized)) {
        if let Some(queue) = self.queues.get_mut(usize::from(self.queue_select)) {
            queue.is_enabled = true;
            self.start_queues(device);
        }
    }

    /// Records the driver's kick for queue `index`. Returns `false`, without effect, if there is no
    /// such running queue.
    pub fn kick(&mut self, index: u16) -> bool {
        let is_taken = self.runs_elsewhere(index);
        match self.running.running(index.into()) {
            Some(queue) => queue.count_kick(),
            None if is_taken => {}
            None => return false,
        }
        self.kicked.insert(index);
        true
    }

    /// Blocks or allows DMA. While it is blocked, no queue is reported as kicked or handed out, and
    /// kicks are kept for later. A reset of the device and a restore allow it again.
    pub fn set_dma_blocked(&mut self, is_blocked: bool) {
        self.is_dma_blocked = is_blocked;
    }

    /// Returns whether DMA is [blocked](Self::set_dma_blocked).
    pub fn is_dma_blocked(&self) -> bool {
        self.is_dma_blocked
    }

    /// Returns a bitmask of the queues that were kicked.
    pub fn kicked(&self) -> u64 {
        match self.is_dma_blocked {
            true => 0,
            false => self.kicked.mask() | self.restored.mask(),
        }
    }

    /// Returns a bitmask of the queues that were kicked, and clears it.
    pub fn take_kicked(&mut self) -> u64 {
        if self.is_dma_blocked {
            return 0;
        }
        std::mem::take(&mut self.kicked).mask() | std::mem::take(&mut self.restored).mask()
    }

    /// Drops the kicks that [`restore`](Self::restore) has added. A VMM without ioeventfds may call
    /// this, so that a restored VM continues exactly as the original would have.
    pub fn clear_restored_kicks(&mut self) {
        self.restored = QueueBits::default();
    }

    /// Runs the rounds that are due, and records the interrupts. `now` is in nanoseconds.
    ///
    /// Call this after each write of the driver, after each [wake-up](Runner::set_waker), and at
    /// the runner's [deadline](Runner::next_deadline). After [`Pending::More`], call it again soon.
    pub fn serve<D: Device<B>, B, M: GuestMemory + ?Sized>(
        &mut self,
        runner: &mut Runner<D, B>,
        memory: &M,
        now: u64,
    ) -> Pending {
        let kicked = self.take_kicked();
        let mut queues = Served {
            transport: self,
            runner,
            memory,
        };
        let pending = serve_queues(&mut queues, kicked, now);
        if runner.device.take_configuration_change() {
            self.configuration_changed();
        }
        pending
    }

    /// Returns a running queue, to pass it to the device, unless DMA is blocked. Then call
    /// [`after`](Self::after).
    pub fn queue(&mut self, index: u16) -> Option<&mut DeviceQueue<R>> {
        let is_allowed = !self.is_dma_blocked;
        self.queue_even_if_blocked(index).filter(|_| is_allowed)
    }

    /// Returns a running queue for work that accesses no memory, such as putting chains back before
    /// the state is saved.
    pub fn queue_even_if_blocked(&mut self, index: u16) -> Option<&mut DeviceQueue<R>> {
        self.running.running(index.into())
    }

    /// Handles the result of serving queue `index`, and notifies the driver if `served` says so.
    ///
    /// `None` means that the queue has failed, and the device then asks for a reset. The driver
    /// still receives the chains that were completed before the failure, with their interrupt.
    pub fn after(&mut self, index: u16, served: Option<Notify>) {
        let mut is_due = served.is_some_and(Notify::is_due);
        let is_abandoned = self
            .running
            .get(index)
            .is_some_and(|queue| queue.is_abandoned);
        if let Some(queue) = self.running.running(index.into()) {
            let reported = &mut self.queues[usize::from(index)].interrupts;
            if served.is_none() {
                // The counter also includes an interrupt that the device dropped with its result.
                // A fault of the ring adds nothing to the failure that is reported below.
                let _ = queue.flush();
                let _ = queue.needs_interrupt();
                is_due = queue.counters().interrupts.sent != *reported;
            }
            *reported = queue.counters().interrupts.sent;
        }
        if is_due && index < self.identity.queues {
            self.due.insert(index);
        }
        if served.is_none() || is_abandoned {
            self.fail();
        }
    }

    /// Removes a running queue, so that the device can use it while other threads access the
    /// registers. No reset of it is confirmed before [`return_queue`](Self::return_queue). Returns
    /// `None` while DMA is blocked.
    pub fn take_queue(&mut self, index: u16) -> Option<DeviceQueue<R>> {
        if self.is_dma_blocked {
            return None;
        }
        let queue = self.running.take(index)?;
        self.taken.insert(index);
        Some(queue)
    }

    /// Puts back a queue from [`take_queue`](Self::take_queue), and handles the result like
    /// [`after`](Self::after). If the driver has reset the queue meanwhile, both are dropped.
    ///
    /// # Panics
    ///
    /// Panics if queue `index` was not taken.
    pub fn return_queue(&mut self, index: u16, queue: DeviceQueue<R>, served: Option<Notify>) {
        assert!(self.taken.contains(index), "queue {index} was not taken");
        self.taken.remove(index);
        if !self.resetting.contains(index) {
            self.running.resume(index, queue);
            self.after(index, served);
        }
    }

    /// Returns whether queue `index` is taken, and has not been reset since.
    pub(super) fn runs_elsewhere(&self, index: u16) -> bool {
        self.taken.contains(index) && !self.resetting.contains(index)
    }

    /// Starts each enabled queue that may run and does not yet.
    pub(super) fn start_queues(&mut self, device: &(impl VirtioDevice + ?Sized)) {
        let is_live = !self.status & (DRIVER_OK | FEATURES_OK) == 0;
        // A failed device that cannot reset a queue may still hold chains of an earlier ring.
        if !is_live || self.status & NEEDS_RESET != 0 && !device.can_reset_queues() {
            return;
        }
        for index in 0..self.identity.queues {
            let queue = &mut self.queues[usize::from(index)];
            let is_in_use = self.taken.contains(index) || self.resetting.contains(index);
            let [descriptors, driver, device] = queue.settings.addresses;
            let config = Config {
                layout: Layout::from_features(self.driver_features),
                size: queue.settings.size,
                descriptors,
                driver,
                device,
                features: RingFeatures::from_features(self.driver_features),
            };
            if !queue.is_enabled || is_in_use || !self.running.configure(index, config) {
                continue;
            }
            queue.interrupts = 0;
            if self.running.start(&self.make_ring).is_err() {
                self.running.reset_queue(index);
                self.fail();
            }
        }
    }
}

struct Served<'s, T, D, B, M: ?Sized> {
    transport: &'s mut T,
    runner: &'s mut Runner<D, B>,
    memory: &'s M,
}

impl<R, F, D, B, M> Queues for Served<'_, Transport<R, F>, D, B, M>
where
    R: Ring,
    F: Fn(&ActiveConfig) -> Result<R, ConfigError>,
    D: Device<B>,
    M: GuestMemory + ?Sized,
{
    fn count(&self) -> u16 {
        self.transport.identity.queues
    }

    fn wants(&self) -> u64 {
        self.runner.wants()
    }

    fn next_deadline(&self) -> Option<u64> {
        self.runner.next_deadline()
    }

    fn schedule_retry(&mut self, now: u64, has_progressed: bool) {
        self.runner.schedule_retry(now, has_progressed);
    }

    fn serve(&mut self, index: u16, now: u64) -> bool {
        let Some(queue) = self.transport.queue(index) else {
            return false;
        };
        let (served, has_progressed) = observe(queue, |queue| {
            self.runner.serve(index, queue, self.memory, now)
        });
        self.transport.after(index, served.ok());
        has_progressed
    }
}
