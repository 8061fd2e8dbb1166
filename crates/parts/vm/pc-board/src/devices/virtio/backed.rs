//! Pairs a virtio device model with its backend.

use std::io;
use std::task::Waker;

use pc_chipset::{Section, StateError, VirtioFunction};
use virtio_pci::virtqueue::vm_memory::GuestMemory;
use virtio_pci::virtqueue::{Device, Handled, Request, Round};
use virtio_pci::{Identity, VirtioDevice};

/// A virtio device and its backend, such as a block device's image, or `()` if it needs none.
#[derive(Debug)]
pub struct Backed<V, B = ()> {
    name: &'static str,
    pub(super) device: V,
    pub(super) behind: B,
}

/// The board's interface to the backend of a device `V`: host errors and snapshots.
pub trait Backend<V>: 'static {
    /// As [`VirtioFunction::NEEDS_RETRIES`].
    const NEEDS_RETRIES: bool = true;

    /// As [`VirtioFunction::look_every`].
    fn look_every(&self) -> Option<u64> {
        None
    }

    /// As [`HostSide::take_error`](crate::HostSide::take_error).
    fn take_error(&mut self, _device: &mut V) -> Option<io::Error> {
        None
    }

    /// As [`HostSide::finish`](crate::HostSide::finish).
    ///
    /// # Errors
    ///
    /// If the flush fails.
    fn finish(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// As [`HostSide::contents`](crate::HostSide::contents).
    fn contents(&mut self) -> Option<u64> {
        None
    }

    /// Serializes the state of the device and the backend.
    ///
    /// # Errors
    ///
    /// If either is busy or does not support snapshots.
    fn save(&mut self, _device: &V) -> Result<Section, StateError> {
        Err(StateError::Unsupported)
    }

    /// Restores the device and the backend.
    ///
    /// # Errors
    ///
    /// If the state is invalid or snapshots are unsupported.
    fn restore(&mut self, _device: &mut V, _saved: &Section) -> Result<(), StateError> {
        Err(StateError::Unsupported)
    }
}

impl<V> Backend<V> for () {}

impl<V, B> Backed<V, B> {
    /// Pairs `device` with the backend `behind`. `name` appears in exit statistics, error messages
    /// and snapshots.
    #[must_use]
    pub fn over(name: &'static str, device: V, behind: B) -> Self {
        Self {
            name,
            device,
            behind,
        }
    }

    /// The device.
    #[must_use]
    pub fn device(&self) -> &V {
        &self.device
    }

    /// The backend.
    #[must_use]
    pub fn behind(&self) -> &B {
        &self.behind
    }
}

impl<V: Device<B>, B> VirtioDevice for Backed<V, B> {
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
        self.device.configure(offset, data, &mut self.behind);
    }

    fn reset(&mut self) {
        self.device.reset();
    }

    fn can_reset_queues(&self) -> bool {
        self.device.can_reset_queues()
    }

    fn reset_queue(&mut self, index: u16) {
        self.device.reset_queue(index);
    }
}

impl<V: Device<B>, B> Device for Backed<V, B> {
    fn identity(&self) -> Identity {
        self.device.identity()
    }

    fn is_ready(&self, queue: u16, (): &()) -> bool {
        self.device.is_ready(queue, &self.behind)
    }

    fn handle<M: GuestMemory + ?Sized>(&mut self, request: Request<'_, M>, (): &mut ()) -> Handled {
        self.device.handle(request, &mut self.behind)
    }

    fn begin_round(&mut self, round: &mut Round, (): &mut ()) {
        self.device.begin_round(round, &mut self.behind);
    }

    fn end_round(&mut self, round: &Round, (): &mut ()) {
        self.device.end_round(round, &mut self.behind);
    }

    fn stop_queue(&mut self, queue: u16, (): &mut ()) {
        self.device.stop_queue(queue, &mut self.behind);
    }

    fn set_waker(&mut self, waker: &Waker) {
        self.device.set_waker(waker);
    }

    fn next_deadline(&self) -> Option<u64> {
        self.device.next_deadline()
    }

    fn wants(&self, (): &()) -> u64 {
        self.device.wants(&self.behind)
    }

    fn take_configuration_change(&mut self) -> bool {
        self.device.take_configuration_change()
    }
}

impl<V: Device<B> + 'static, B: Backend<V>> VirtioFunction for Backed<V, B> {
    const NEEDS_RETRIES: bool = B::NEEDS_RETRIES;

    fn name(&self) -> &str {
        self.name
    }

    fn look_every(&self) -> Option<u64> {
        self.behind.look_every()
    }

    fn take_error(&mut self) -> Option<io::Error> {
        self.behind.take_error(&mut self.device)
    }

    fn finish(&mut self) -> io::Result<()> {
        self.behind.finish()
    }

    fn contents(&mut self) -> Option<u64> {
        self.behind.contents()
    }

    fn save(&mut self) -> Result<Section, StateError> {
        self.behind.save(&self.device)
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        self.behind.restore(&mut self.device, saved)
    }
}
