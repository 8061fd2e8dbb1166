//! The ioctls of a split irqchip, for MSIs with 32-bit destinations.

use apic::IoApic;
use kvm_bindings::{
    KVM_CAP_SPLIT_IRQCHIP, KVM_CAP_X2APIC_API, KVM_IRQ_ROUTING_MSI,
    KVM_X2APIC_API_DISABLE_BROADCAST_QUIRK, KVM_X2APIC_API_USE_32BIT_IDS, KvmIrqRouting,
    kvm_enable_cap, kvm_irq_routing_entry, kvm_irq_routing_entry__bindgen_ty_1,
    kvm_irq_routing_msi, kvm_msi,
};
use kvm_ioctls::{Error, VmFd};
pub use pci_config::MsiMessage;

/// Creates local APICs in KVM, and reserves the first GSIs for the pins of an [`IoApic`].
///
/// # Errors
///
/// If the VM already has an irqchip or a vCPU.
pub fn enable_split_irqchip(vm: &VmFd) -> Result<(), Error> {
    let x2apic = KVM_X2APIC_API_USE_32BIT_IDS | KVM_X2APIC_API_DISABLE_BROADCAST_QUIRK;
    for (cap, argument) in [
        (KVM_CAP_SPLIT_IRQCHIP, IoApic::PINS.into()),
        (KVM_CAP_X2APIC_API, x2apic),
    ] {
        vm.enable_cap(&kvm_enable_cap {
            cap,
            args: [argument.into(), 0, 0, 0],
            ..kvm_enable_cap::default()
        })?;
    }
    Ok(())
}

/// Replaces the routing table by an MSI for each GSI.
///
/// # Errors
///
/// If there are too many routes, or a GSI appears twice.
pub fn set_msi_routes(vm: &VmFd, routes: &[(u32, MsiMessage)]) -> Result<(), Error> {
    let entry = |&(gsi, message)| {
        let kvm_msi {
            address_lo,
            address_hi,
            data,
            ..
        } = to_kvm(message);
        let msi = kvm_irq_routing_msi {
            address_lo,
            address_hi,
            data,
            ..kvm_irq_routing_msi::default()
        };
        kvm_irq_routing_entry {
            gsi,
            type_: KVM_IRQ_ROUTING_MSI,
            u: kvm_irq_routing_entry__bindgen_ty_1 { msi },
            ..kvm_irq_routing_entry::default()
        }
    };
    let entries: Vec<_> = routes.iter().map(entry).collect();
    vm.set_gsi_routing(&KvmIrqRouting::from_entries(&entries).map_err(|_| Error::new(libc::E2BIG))?)
}

/// Sends an MSI, and returns whether a local APIC accepted it.
///
/// # Errors
///
/// If KVM has no local APICs. No message of a guest causes an error.
pub fn signal_msi(vm: &VmFd, message: MsiMessage) -> Result<bool, Error> {
    // Drop messages outside the interrupt address range (`0xfee`). KVM does not check these address
    // bits, and would deliver what is really a memory write as an interrupt.
    if message.address >> 20 & 0xfff != 0xfee {
        return Ok(false);
    }
    match vm.signal_msi(to_kvm(message)) {
        // KVM returns -1 if the destination does not exist. Treat that as not accepted.
        Err(error) if error.errno() == libc::EPERM => Ok(false),
        result => result.map(|accepted| accepted > 0),
    }
}

fn to_kvm(message: MsiMessage) -> kvm_msi {
    // Clear address bits 39:32. KVM rejects them, but a guest can set them in the IOMMU's own
    // messages.
    let [a, b, c, d, _, f, g, h] = message.address.to_le_bytes();
    kvm_msi {
        address_lo: u32::from_le_bytes([a, b, c, d]),
        address_hi: u32::from_le_bytes([0, f, g, h]),
        data: message.data,
        ..kvm_msi::default()
    }
}
