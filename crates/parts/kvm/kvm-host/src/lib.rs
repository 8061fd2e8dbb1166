#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod irqchip;
mod memory;
#[cfg(feature = "e1000")]
mod nic;
mod pci;
pub mod routing;
mod slot;
pub mod vcpu;
mod vcpu_threads;
#[cfg(feature = "virtio")]
mod virtio;

pub use irqchip::SplitIrqchip;
pub use memory::{MemorySlots, Ram};
#[cfg(feature = "e1000")]
pub use nic::E1000Function;
pub use pci::{Doorbell, PciDevice, PciHostBridge};
pub use slot::PciSlot;
pub use vcpu_threads::{VcpuHooks, VcpuThreads};
#[cfg(feature = "virtio")]
pub use virtio::{VirtioFunction, VirtioMmioDevice};

/// Why a VM cannot be built, or cannot continue.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A system call failed.
    #[error("KVM cannot {step}")]
    Kvm {
        /// The operation that failed.
        step: &'static str,
        /// The system call's error.
        source: kvm_ioctls::Error,
    },
    /// A vCPU exited for a reason that no device can handle.
    #[error("KVM stopped a vCPU with {0}")]
    Exit(String),
    /// The guest shut a vCPU down. Linux reboots in this way with `reboot=t`.
    #[error("the guest shut down a vCPU, as by a triple fault: see its output")]
    Shutdown,
    /// The ACPI tables give this PCI device number no interrupt line.
    #[error("PCI slot {0} has no interrupt line: use slot 3, or one from 5 to 31")]
    Slot(u8),
    /// The I/O APIC has no pin with this number.
    #[error("the I/O APIC has no pin {0}: use one below 24")]
    Pin(u8),
    /// [`VcpuHooks::before_run`] has failed with this message.
    #[error("cannot prepare a vCPU thread: {0}")]
    Hook(String),
}

fn kvm_error_for_step<E: Into<kvm_ioctls::Error>>(step: &'static str) -> impl Fn(E) -> Error {
    move |source| Error::Kvm {
        step,
        source: source.into(),
    }
}
