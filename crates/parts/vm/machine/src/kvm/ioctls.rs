//! Safe wrappers for KVM ioctls that use unions or flexible array members.
#![expect(
    unsafe_code,
    reason = "unions have no safe reads, and KVM_SET_XSAVE reads as much as it wants"
)]

use kvm_bindings::{
    KVM_IRQ_ROUTING_IRQCHIP, KVM_IRQCHIP_IOAPIC, KVM_IRQCHIP_PIC_MASTER, KVM_IRQCHIP_PIC_SLAVE,
    KvmIrqRouting, kvm_ioapic_state, kvm_ioapic_state__bindgen_ty_1, kvm_irq_routing_entry,
    kvm_irq_routing_entry__bindgen_ty_1, kvm_irq_routing_irqchip, kvm_irqchip,
    kvm_irqchip__bindgen_ty_1, kvm_pic_state, kvm_xsave,
};
use kvm_ioctls::{Cap, VcpuFd, VmFd};
use pc_board::layout::IOAPIC;

use super::kvm_error_for_step;
use crate::stop::EngineError;
use kvm_state::controllers::IoApicRegisters;

/// The 8259A pair, the master first.
pub(super) fn pics(vm: &VmFd) -> Result<[kvm_pic_state; 2], EngineError> {
    let chip = |id| {
        let chip = get_irqchip_state(vm, id)?;
        // SAFETY: every bit pattern is a `kvm_pic_state`, and KVM filled one in for this id.
        Ok(unsafe { chip.chip.pic })
    };
    Ok([chip(KVM_IRQCHIP_PIC_MASTER)?, chip(KVM_IRQCHIP_PIC_SLAVE)?])
}

pub(super) fn set_pics(vm: &VmFd, pics: [kvm_pic_state; 2]) -> Result<(), EngineError> {
    let [master, slave] = pics;
    for (id, pic) in [
        (KVM_IRQCHIP_PIC_MASTER, master),
        (KVM_IRQCHIP_PIC_SLAVE, slave),
    ] {
        set_irqchip_state(vm, id, kvm_irqchip__bindgen_ty_1 { pic })?;
    }
    Ok(())
}

pub(super) fn ioapic(vm: &VmFd) -> Result<IoApicRegisters, EngineError> {
    let chip = get_irqchip_state(vm, KVM_IRQCHIP_IOAPIC)?;
    // SAFETY: every bit pattern is a `kvm_ioapic_state`, and KVM filled one in for this id.
    let state = unsafe { chip.chip.ioapic };
    Ok(IoApicRegisters {
        select: state.ioregsel,
        id: state.id,
        irr: state.irr,
        // SAFETY: both sides of the union are the same 64 bits.
        redirection: state.redirtbl.map(|entry| unsafe { entry.bits }),
    })
}

pub(super) fn set_ioapic(vm: &VmFd, from: &IoApicRegisters) -> Result<(), EngineError> {
    let ioapic = kvm_ioapic_state {
        base_address: IOAPIC,
        ioregsel: from.select,
        id: from.id,
        irr: from.irr,
        pad: 0,
        redirtbl: from
            .redirection
            .map(|bits| kvm_ioapic_state__bindgen_ty_1 { bits }),
    };
    set_irqchip_state(vm, KVM_IRQCHIP_IOAPIC, kvm_irqchip__bindgen_ty_1 { ioapic })
}

fn get_irqchip_state(vm: &VmFd, chip_id: u32) -> Result<kvm_irqchip, EngineError> {
    let mut chip = kvm_irqchip {
        chip_id,
        ..kvm_irqchip::default()
    };
    vm.get_irqchip(&mut chip)
        .map_err(kvm_error_for_step("read an interrupt controller"))?;
    Ok(chip)
}

fn set_irqchip_state(
    vm: &VmFd,
    chip_id: u32,
    chip: kvm_irqchip__bindgen_ty_1,
) -> Result<(), EngineError> {
    let chip = kvm_irqchip {
        chip_id,
        pad: 0,
        chip,
    };
    vm.set_irqchip(&chip)
        .map_err(kvm_error_for_step("set an interrupt controller"))
}

/// Routes IRQs to the PIC and I/O APIC as the board and MADT do: IRQ 0 is I/O APIC pin 2.
pub(super) fn set_gsi_routing(vm: &VmFd) -> Result<(), EngineError> {
    let route = |gsi, irqchip, pin| kvm_irq_routing_entry {
        gsi,
        type_: KVM_IRQ_ROUTING_IRQCHIP,
        u: kvm_irq_routing_entry__bindgen_ty_1 {
            irqchip: kvm_irq_routing_irqchip { irqchip, pin },
        },
        ..kvm_irq_routing_entry::default()
    };
    // Skip IRQ 2, which cascades the slave PIC into the master.
    let lines = (0..24).filter(|&line| line != 2);
    let entries = lines.flat_map(|line| {
        let pin = if line == 0 { 2 } else { line };
        let old = match line {
            0..8 => Some((KVM_IRQCHIP_PIC_MASTER, line)),
            8..16 => Some((KVM_IRQCHIP_PIC_SLAVE, line - 8)),
            _ => None,
        };
        let old = old.map(|(chip, pin)| route(line, chip, pin));
        old.into_iter()
            .chain([route(line, KVM_IRQCHIP_IOAPIC, pin)])
    });
    let entries: Vec<_> = entries.collect();
    let routing = KvmIrqRouting::from_entries(&entries).expect("some forty entries fit");
    vm.set_gsi_routing(&routing)
        .map_err(kvm_error_for_step("set the GSI routing"))
}

/// Loads an XSAVE area in the standard (non-compacted) format.
pub(super) fn set_xsave(vm: &VmFd, vcpu: &VcpuFd, area: &kvm_xsave) -> Result<(), EngineError> {
    let wanted = vm.check_extension_int(Cap::Xsave2);
    if usize::try_from(wanted).is_ok_and(|wanted| wanted > size_of::<kvm_xsave>()) {
        // This process enabled dynamic XSAVE features, so KVM would read past `area`.
        return Err(kvm_error_for_step("accept a 4 KiB XSAVE area")(
            kvm_ioctls::Error::new(libc::E2BIG),
        ));
    }
    // SAFETY: KVM reads the size checked above, or `size_of::<kvm_xsave>()` if it lacks
    // `KVM_CAP_XSAVE2`.
    unsafe { vcpu.set_xsave(area) }.map_err(kvm_error_for_step("set the x87, SSE and AVX state"))
}
