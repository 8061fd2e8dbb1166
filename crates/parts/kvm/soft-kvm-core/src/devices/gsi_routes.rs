//! The GSI routing table.

use std::collections::BTreeMap;
use std::ffi::c_int;

use kvm_bindings::{
    KVM_IRQ_ROUTING_IRQCHIP, KVM_IRQ_ROUTING_MSI, KVM_IRQCHIP_IOAPIC, KVM_IRQCHIP_PIC_MASTER,
    KVM_IRQCHIP_PIC_SLAVE, kvm_irq_routing_entry,
};

use crate::require;

/// The maximum number of GSIs, which is the same as in KVM.
pub(crate) const GSIS_MAX: u32 = 4096;

/// A destination of a GSI.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// An input of the 8259A pair.
    Pic(u8),
    /// An input of the I/O APIC.
    IoApic(u8),
    /// An MSI's address and data.
    Msi(u64, u32),
}

/// The routes of each GSI.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GsiRoutes(BTreeMap<u32, Vec<Route>>);

impl GsiRoutes {
    /// KVM's default routing: GSIs 0 to 23 go to the I/O APIC, and 0 to 15 also to the PIC.
    pub(crate) fn pc_default() -> Self {
        let both = |pin: u8| (pin.into(), vec![Route::Pic(pin), Route::IoApic(pin)]);
        let one = |pin: u8| (pin.into(), vec![Route::IoApic(pin)]);
        Self((0..16).map(both).chain((16..24).map(one)).collect())
    }

    pub(crate) fn from_entries(
        entries: &[kvm_irq_routing_entry],
        is_split: bool,
    ) -> Result<Self, c_int> {
        let mut routes = BTreeMap::<_, Vec<_>>::new();
        for entry in entries {
            require(entry.gsi < GSIS_MAX && entry.flags == 0)?;
            let (new, others) = (parse_route(entry)?, routes.entry(entry.gsi).or_default());
            require(!is_split || matches!(new, Route::Msi(..)))?;
            // A GSI routes to a single MSI, or to at most one pin per controller.
            require(others.iter().all(|other| match (*other, new) {
                (Route::Pic(a), Route::Pic(b)) => a / 8 != b / 8,
                (Route::Pic(_), Route::IoApic(_)) | (Route::IoApic(_), Route::Pic(_)) => true,
                _ => false,
            }))?;
            others.push(new);
        }
        Ok(Self(routes))
    }

    pub(crate) fn lookup(&self, gsi: u32) -> Vec<Route> {
        self.0.get(&gsi).cloned().unwrap_or_default()
    }
}

fn parse_route(entry: &kvm_irq_routing_entry) -> Result<Route, c_int> {
    match entry.type_ {
        KVM_IRQ_ROUTING_IRQCHIP => {
            // SAFETY: `type_` selects this field of the union.
            let chip = unsafe { entry.u.irqchip };
            let pin = u8::try_from(chip.pin).map_err(|_| libc::EINVAL)?;
            match (chip.irqchip, pin) {
                (KVM_IRQCHIP_PIC_MASTER, 0..8) => Ok(Route::Pic(pin)),
                (KVM_IRQCHIP_PIC_SLAVE, 0..8) => Ok(Route::Pic(8 + pin)),
                (KVM_IRQCHIP_IOAPIC, 0..24) => Ok(Route::IoApic(pin)),
                _ => Err(libc::EINVAL),
            }
        }
        KVM_IRQ_ROUTING_MSI => {
            // SAFETY: `type_` selects this field of the union.
            let message = unsafe { entry.u.msi };
            let address = u64::from(message.address_hi) << 32 | u64::from(message.address_lo);
            Ok(Route::Msi(address, message.data))
        }
        _ => Err(libc::EINVAL),
    }
}
