//! GSI levels, interrupt delivery and EOI notification.

use std::ffi::c_int;
use std::sync::Arc;

use apic::{Destination, LapicMode, deliver, msi_message};
use kvm_bindings::{KVM_X2APIC_API_DISABLE_BROADCAST_QUIRK, KVM_X2APIC_API_USE_32BIT_IDS};

use super::{Irqchip, pit};
use crate::devices::gsi_routes::Route;
use crate::sys::eventfd::EventFd;
use crate::{IoctlResult, require};

/// The base of the MSI address range.
const MSI_WINDOW: u64 = 0xfee0_0000;
const MSI_ASSERT: u32 = 1 << 14;
// Bits of an I/O APIC redirection entry (82093AA data sheet, 3.2.4).
const REMOTE_IRR: u64 = 1 << 14;
const MASKED: u64 = 1 << 16;

/// Results of raising a GSI, as `KVM_IRQ_LINE_STATUS` reports them. A positive result is the number
/// of deliveries.
pub(super) const IGNORED: c_int = -1;
pub(super) const COALESCED: c_int = 0;

/// A source that can assert GSIs. A pin is asserted while any source asserts it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum IrqSource {
    Vmm,
    Resampler,
    Pit,
}

/// For each pin, a bitmap of the sources that assert it.
#[derive(Debug, Default)]
pub(super) struct Levels {
    pic: [u8; 16],
    ioapic: [u8; 24],
}

impl Irqchip {
    /// Sets the level of a GSI. Returns the delivery status of a rising edge.
    pub(crate) fn set_gsi(&mut self, gsi: u32, source: IrqSource, level: bool) -> c_int {
        let combine = |sources: &mut u8| {
            *sources = *sources & !(1 << source as u8) | u8::from(level) << source as u8;
            *sources != 0
        };
        let mut total = IGNORED;
        for route in self.routes.lookup(gsi) {
            let status = match route {
                Route::Pic(pin) => {
                    let status = self.pic_status(pin);
                    self.pic
                        .set_line(pin, combine(&mut self.levels.pic[usize::from(pin)]));
                    status
                }
                Route::IoApic(pin) => {
                    let status = self.ioapic_status(pin);
                    self.ioapic
                        .set_line(pin, combine(&mut self.levels.ioapic[usize::from(pin)]));
                    status
                }
                Route::Msi(address, data) if level => self.send_msi(address, data),
                Route::Msi(..) => IGNORED,
            };
            if status != IGNORED {
                total = total.max(0) + if level { status } else { 1 };
            }
        }
        self.deliver_pending();
        total
    }

    pub(crate) fn pulse(&mut self, gsi: u32, source: IrqSource) -> c_int {
        let status = self.set_gsi(gsi, source, true);
        self.set_gsi(gsi, source, false);
        status
    }

    fn pic_status(&self, pin: u8) -> c_int {
        let pair = self.pic.state();
        let chip = if pin < 8 { pair.master } else { pair.slave };
        let bit = 1 << (pin % 8);
        match chip.imr & bit {
            0 => ((chip.edges & !chip.elcr | chip.lines) & bit == 0).into(),
            _ => IGNORED,
        }
    }

    fn ioapic_status(&self, pin: u8) -> c_int {
        let entry = self.ioapic.state().redirection[usize::from(pin)];
        if entry & MASKED != 0 {
            return IGNORED;
        }
        let is_requested = self
            .lapics
            .iter()
            .any(|lapic| lapic.is_requested(entry as u8));
        (entry & REMOTE_IRR == 0 && !is_requested).into()
    }

    /// Sends an MSI; returns how many vCPUs accept it.
    pub(crate) fn send_msi(&mut self, address: u64, data: u32) -> c_int {
        // KVM ignores the address base and the assert bit, and QEMU omits them: its devices pass
        // only the offset, and its I/O APIC does not set the bit.
        let Some(mut message) = msi_message(MSI_WINDOW | address & 0xf_ffff, data | MSI_ASSERT)
        else {
            return 0;
        };
        let mut id = (address >> 12) as u32 & 0xff;
        if self.x2apic_api & KVM_X2APIC_API_USE_32BIT_IDS != 0 {
            id |= (address >> 32) as u32 & !0xff;
        }
        let is_wide = self.x2apic_api & KVM_X2APIC_API_DISABLE_BROADCAST_QUIRK != 0
            && self
                .lapics
                .iter()
                .any(|lapic| lapic.mode() == LapicMode::X2Apic);
        if id > 0xff || is_wide {
            message.destination = Destination::from_word(id, address & 4 != 0);
        }
        let accepted = deliver(&message, &mut self.lapics, None);
        self.wake();
        (accepted as u32).cast_signed()
    }

    pub(crate) fn add_resampler(&mut self, gsi: u32, event: Arc<EventFd>) -> IoctlResult {
        // With a split irqchip, acknowledgements go to the VMM's own controllers.
        require(!self.is_split)?;
        self.resamplers.push((gsi, event));
        Ok(0)
    }

    pub(crate) fn remove_resampler(&mut self, gsi: u32, event: &Arc<EventFd>) {
        self.resamplers
            .retain(|(_, other)| !Arc::ptr_eq(other, event));
        if self.resamplers.iter().all(|(other, _)| *other != gsi) {
            self.set_gsi(gsi, IrqSource::Resampler, false);
        }
    }

    fn awaits_acknowledgement(&self) -> bool {
        !self.resamplers.is_empty() || self.pit.as_ref().is_some_and(pit::Pit::has_backlog)
    }

    /// Deasserts resampled pins. Call this before a vCPU writes its EOI register, so that the I/O
    /// APIC does not deliver them again.
    pub(super) fn before_eoi(&mut self, id: usize) {
        if !self.awaits_acknowledgement() {
            return;
        }
        let vector = self.lapics[id].in_service();
        for (pin, entry) in (0..).zip(self.ioapic.state().redirection) {
            if Some(entry as u8) == vector {
                self.resample_after_eoi(Route::IoApic(pin));
            }
        }
    }

    /// Calls `act` on the PIC, then runs the EOI notification for each pin that left service
    /// through an explicit or automatic EOI.
    pub(super) fn with_pic<T>(&mut self, act: impl FnOnce(&mut pc_devices::I8259Pair) -> T) -> T {
        if !self.awaits_acknowledgement() {
            return act(&mut self.pic);
        }
        let in_service = |pic: &pc_devices::I8259Pair| {
            let pair = pic.state();
            u16::from_le_bytes([pair.master.isr, pair.slave.isr])
        };
        let (before, counts) = (in_service(&self.pic), *self.pic.acknowledged());
        let result = act(&mut self.pic);
        let after = in_service(&self.pic);
        for (pin, count) in (0..).zip(counts) {
            let has_begun = self.pic.acknowledged()[usize::from(pin)] != count;
            if (has_begun || before >> pin & 1 != 0) && after >> pin & 1 == 0 {
                self.resample_after_eoi(Route::Pic(pin));
            }
        }
        result
    }

    fn resample_after_eoi(&mut self, pin: Route) {
        for (gsi, event) in self.resamplers.clone() {
            if self.routes.lookup(gsi).contains(&pin) {
                self.set_gsi(gsi, IrqSource::Resampler, false);
                event.signal();
            }
        }
        if self.routes.lookup(pit::GSI).contains(&pin) {
            self.reinject_tick();
        }
    }
}
