//! A virtio device at a fixed address: kicks arrive by ioeventfd, and the interrupt is a pin of the
//! I/O APIC.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use apic::IoApic;
use kvm_ioctls::{IoEventAddress, NoDatamatch, VmFd};
use virtio_mmio::registers::QUEUE_NOTIFY;
use virtio_mmio::virtqueue::{Device, Runner};
use virtio_mmio::{VirtioMmio, WriteOutcome};
use vm_device::DeviceMmio;
use vm_device::bus::MmioAddress;
use vmm_sys_util::eventfd::{EFD_CLOEXEC, EFD_NONBLOCK, EventFd};

use super::ring::OrderedRing;
use super::{HostTransport, Hosted, MakeRing, Registers};
use crate::{Error, Ram, SplitIrqchip, kvm_error_for_step};

/// The virtio device `D` with its backend `B`, on the MMIO transport. Its addresses are
/// guest-physical, so the IOMMU does not confine it.
///
/// It is served like a [`VirtioFunction`](crate::VirtioFunction). In addition, a vCPU that resets
/// the device or stops a queue waits for the requests in flight, because drivers do not poll. It
/// continues after a [`poll`](Self::poll), so stop the vCPUs before the I/O thread.
pub struct VirtioMmioDevice<D, B> {
    hosted: Hosted<MmioRegisters, D, B>,
    vm: Arc<VmFd>,
    doorbell: IoEventAddress,
}

struct MmioRegisters {
    mmio: VirtioMmio<OrderedRing<Ram>, MakeRing<Ram>>,
    irqchip: SplitIrqchip,
    pin: u8,
    /// The pin's last level. Setting it takes the IOMMU's lock, which is worth avoiding.
    level: Option<bool>,
}

impl<D: Device<B>, B> VirtioMmioDevice<D, B> {
    /// Creates a device whose interrupt is the level-triggered `pin`, which no other device may
    /// use. Register it on the bus at `address`, with [`length`](Self::length) bytes or more.
    ///
    /// # Errors
    ///
    /// If the I/O APIC has no such pin, or an ioeventfd cannot be created at the address.
    pub fn new(
        vm: Arc<VmFd>,
        irqchip: &SplitIrqchip,
        ram: Ram,
        address: MmioAddress,
        pin: u8,
        device: D,
        backend: B,
    ) -> Result<Self, Error> {
        if pin >= IoApic::PINS {
            return Err(Error::Pin(pin));
        }
        let eventfd = EventFd::new(EFD_NONBLOCK | EFD_CLOEXEC);
        let eventfd = eventfd.map_err(kvm_error_for_step("create an eventfd"))?;
        let identity = device.identity();
        let hosted = Hosted::new(Runner::new(device, backend), ram, &eventfd, |make_ring| {
            MmioRegisters {
                mmio: VirtioMmio::new(identity, make_ring).with_queue_reset(),
                irqchip: irqchip.clone(),
                pin,
                level: None,
            }
        })?;
        let doorbell = IoEventAddress::Mmio(address.0.saturating_add(QUEUE_NOTIFY));
        vm.register_ioevent(&hosted.event.eventfd, &doorbell, NoDatamatch)
            .map_err(kvm_error_for_step("register an ioeventfd"))?;
        Ok(Self {
            hosted,
            vm,
            doorbell,
        })
    }

    /// The number of bytes that the registers and the device configuration occupy.
    pub fn length(&self) -> u64 {
        self.hosted.state.lock().registers.mmio.length()
    }

    /// As [`VirtioFunction::eventfd`](crate::VirtioFunction::eventfd).
    pub fn eventfd(&self) -> &EventFd {
        &self.hosted.event.eventfd
    }

    /// As [`VirtioFunction::poll`](crate::VirtioFunction::poll).
    pub fn poll(&self) -> Option<Duration> {
        self.hosted.poll()
    }

    /// As [`VirtioFunction::drain`](crate::VirtioFunction::drain).
    pub fn drain(&self) {
        self.hosted.drain(Registers::allows_dma);
    }

    /// As [`VirtioFunction::with`](crate::VirtioFunction::with).
    pub fn with<T>(&self, work: impl FnOnce(&mut D, &mut B) -> T) -> T {
        self.hosted.with(work)
    }
}

impl Registers for MmioRegisters {
    type Memory = Ram;

    fn transport(&mut self) -> &mut HostTransport<Ram> {
        self.mmio.transport_mut()
    }

    fn allows_dma(&self) -> bool {
        true
    }

    fn deliver_interrupts(&mut self) {
        let level = self.mmio.interrupt(|| ());
        if self.level.replace(level) != Some(level) {
            self.irqchip.set_irq_line(self.pin, level);
        }
    }
}

impl<D: Device<B>, B> DeviceMmio for VirtioMmioDevice<D, B> {
    fn mmio_read(&self, _: MmioAddress, offset: u64, data: &mut [u8]) {
        (self.hosted).access(|registers, device| registers.mmio.read(offset, data, device));
    }

    fn mmio_write(&self, _: MmioAddress, offset: u64, data: &[u8]) {
        let hosted = &self.hosted;
        let outcome = hosted.write(|registers, device| registers.mmio.write(offset, data, device));
        if outcome == WriteOutcome::Resetting {
            drop(hosted.wait(hosted.state.lock(), |state| {
                !state.registers.transport().poll_resets(&state.proxy)
            }));
        }
    }
}

impl<D, B> Drop for VirtioMmioDevice<D, B> {
    fn drop(&mut self) {
        // This fails only if the ioeventfd is not registered.
        let _ =
            (self.vm).unregister_ioevent(&self.hosted.event.eventfd, &self.doorbell, NoDatamatch);
    }
}

impl<D, B> fmt::Debug for VirtioMmioDevice<D, B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VirtioMmioDevice").finish_non_exhaustive()
    }
}
