//! KVM with a split irqchip: the local APICs are in the kernel, the I/O APIC is this crate's.
//!
//! `cargo run -p apic --example split_irqchip`, on a host with `/dev/kvm`. Here this program writes
//! the registers instead of a guest.
#![expect(clippy::print_stdout, reason = "it is a program")]

use apic::{IoApic, IoApicVersion};
use kvm_bindings::{
    KVM_CAP_SPLIT_IRQCHIP, KVM_IRQ_ROUTING_MSI, KvmIrqRouting, kvm_enable_cap,
    kvm_irq_routing_entry, kvm_msi,
};
use kvm_ioctls::{Kvm, VmFd};

/// Sends pending messages. Must be called after each access to the I/O APIC and each change of a
/// line.
fn send(vm: &VmFd, ioapic: &mut IoApic) {
    ioapic.send_pending_writes(|address, data| {
        let [low, high] = split_into_dwords(address);
        let message = kvm_msi {
            address_lo: low,
            address_hi: high,
            data,
            ..Default::default()
        };
        vm.signal_msi(message).is_ok_and(|accepted| accepted > 0)
    });
}

/// Updates KVM's GSI routes to match the redirection table. KVM reports `VcpuExit::IoapicEoi`,
/// which `IoApic::end_of_interrupt` needs, only for the vectors in these routes.
fn update_gsi_routes(vm: &VmFd, ioapic: &IoApic) -> Result<(), Box<dyn std::error::Error>> {
    let route = |pin| {
        let (address, data) = ioapic.msi(pin)?;
        let mut entry = kvm_irq_routing_entry {
            gsi: pin.into(),
            type_: KVM_IRQ_ROUTING_MSI,
            ..Default::default()
        };
        [entry.u.msi.address_lo, entry.u.msi.address_hi] = split_into_dwords(address);
        entry.u.msi.data = data;
        Some(entry)
    };
    let routes: Vec<_> = (0..IoApic::PINS).filter_map(route).collect();
    let routes = KvmIrqRouting::from_entries(&routes).map_err(|error| format!("{error:?}"))?;
    Ok(vm.set_gsi_routing(&routes)?)
}

fn split_into_dwords(address: u64) -> [u32; 2] {
    let [a, b, c, d, e, f, g, h] = address.to_le_bytes();
    [[a, b, c, d], [e, f, g, h]].map(u32::from_le_bytes)
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let Ok(kvm) = Kvm::new() else {
        println!("skipped: there is no /dev/kvm");
        return Ok(());
    };
    let vm = kvm.create_vm()?;
    let mut split = kvm_enable_cap {
        cap: KVM_CAP_SPLIT_IRQCHIP,
        ..Default::default()
    };
    split.args[0] = IoApic::PINS.into();
    vm.enable_cap(&split)?;
    let vcpu = vm.create_vcpu(0)?;
    // The spurious-interrupt vector register enables the local APIC.
    let mut lapic = vcpu.get_lapic()?;
    lapic.regs[0xf1] = 1;
    vcpu.set_lapic(&lapic)?;

    let mut ioapic = IoApic::new(0, IoApicVersion::V20);
    // Pin 9: vector 0x39, level triggered, to the APIC with id 0.
    ioapic.write(0x00, &[0x22]);
    ioapic.write(0x10, &0x8039u32.to_le_bytes());
    update_gsi_routes(&vm, &ioapic)?;
    ioapic.set_line(9, true);
    send(&vm, &mut ioapic);

    // Check the interrupt request register. It starts at offset 0x200, and holds 32 vectors in
    // every 16 bytes.
    let vector = 0x39;
    let requested = vcpu.get_lapic()?.regs[0x200 + vector / 32 * 16 + vector % 32 / 8];
    assert_eq!(
        requested,
        1 << (vector % 8),
        "the kernel's local APIC has it"
    );
    println!("pin 9 has requested vector 0x39 of the kernel's local APIC");
    Ok(())
}
