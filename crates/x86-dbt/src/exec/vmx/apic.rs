//! APIC virtualization: the virtual-APIC page, virtual-interrupt delivery and posted interrupts.
//! Intel SDM volume 3, chapter 29.

use std::sync::atomic::Ordering;

use super::capabilities as bits;
use super::controls::Controls;
use super::event::ExitEventInfo;
use super::exit::ExitReason;
use super::reasons;
use crate::cpu::exception::{GP0, Result};
use crate::exec::Cpu;
use crate::exec::events::{EVENT_BREAK, EVENT_POLL};
use crate::host::flags::IF;
use crate::memory::pages::PAGE;
use crate::memory::target::{Kind, Target};
use crate::platform::Platform;

// Register offsets in the virtual-APIC page.
const TPR: u64 = 0x80;
const PPR: u64 = 0xa0;
const EOI: u64 = 0xb0;
/// The in-service and interrupt request registers: eight 32-bit words each, 16 bytes apart.
const ISR: u64 = 0x100;
const IRR: u64 = 0x200;
const ICR: u64 = 0x300;
const ICR_HIGH: u64 = 0x310;

/// The x2APIC MSRs.
const MSRS: std::ops::RangeInclusive<u32> = 0x800..=0x8ff;
const MSR_TPR: u32 = 0x808;
const MSR_EOI: u32 = 0x80b;
const MSR_SELF_IPI: u32 = 0x83f;

/// The guest interrupt status, which is kept outside the virtual-APIC page. It holds the highest
/// pending vector (RVI) and the highest in-service vector (SVI).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub(super) struct Status {
    requested: u8,
    serviced: u8,
}

impl Status {
    pub(super) fn of(word: u64) -> Self {
        let [requested, serviced, ..] = word.to_le_bytes();
        Self {
            requested,
            serviced,
        }
    }

    pub(super) fn word(self) -> u64 {
        u16::from_le_bytes([self.requested, self.serviced]).into()
    }
}

impl Cpu {
    /// Reads a 32-bit register from the virtual-APIC page. Returns 0 if the page is not in RAM.
    fn apic_register(&self, controls: &Controls, at: u64) -> u32 {
        let page = self.ram.page(controls.virtual_apic);
        page.map_or(0, |page| page.load(at))
    }

    fn set_apic_register(&mut self, controls: &Controls, at: u64, value: u32) {
        let gpa = controls.virtual_apic;
        if let Some(page) = self.ram.page(gpa) {
            self.ram.copy_on_write(gpa);
            self.ram.mark_dirty(gpa);
            page.store(at, value);
            self.code_written(gpa, PAGE);
        }
    }

    /// Reads the TPR from the virtual-APIC page.
    pub(super) fn virtual_tpr(&self, controls: &Controls) -> u8 {
        self.apic_register(controls, TPR) as u8
    }

    /// Writes the virtual TPR for MOV to CR8. This has the same side effects as a write through the
    /// APIC-access page.
    pub(super) fn set_virtual_tpr(&mut self, controls: &Controls, tpr: u8) {
        self.set_apic_register(controls, TPR, tpr.into());
        self.vmx.apic_write = Some(TPR as u16);
    }

    /// Returns whether `gpa` lies in the nested guest's APIC-access page.
    #[inline]
    pub(crate) fn is_apic_page(&self, gpa: u64) -> bool {
        self.vmx.guest.as_ref().is_some_and(|guest| {
            guest.controls.has_secondary(bits::VIRTUALIZE_APIC_ACCESSES)
                && gpa & !(PAGE - 1) == guest.controls.apic_access
        })
    }

    /// Redirects an access to the APIC-access page to the virtual-APIC page, or causes a VM exit.
    /// Intel SDM volume 3, 29.4.
    pub(crate) fn apic_target(&mut self, linear: u64, len: usize, kind: Kind) -> Result<Target> {
        let Some(guest) = &self.vmx.guest else {
            return Err(GP0);
        };
        let (controls, at) = (guest.controls, linear % PAGE);
        let page = self.ram.page(controls.virtual_apic);
        let is_virtual = match kind {
            Kind::Read => is_read_virtualized(&controls, at & !0xf),
            Kind::Write => is_write_virtualized(&controls, at & !0xf),
            Kind::Fetch => false,
        };
        // The access must lie within the register's four bytes. Only APIC-register virtualization
        // covers accesses that start at bytes 1 to 3.
        let is_in_register = (at & 0xf) + len as u64 <= 4
            && (at & 0xf == 0 || controls.has_secondary(bits::APIC_REGISTER_VIRT));
        let Some(host) = page.filter(|_| is_virtual && is_in_register) else {
            let kind = match kind {
                Kind::Read => 0,
                Kind::Write => 1,
                Kind::Fetch => 2,
            };
            let qualification = at | kind << 12;
            let exit = ExitReason::new(reasons::APIC_ACCESS);
            return Err(self.record_vmx_exit(ExitReason {
                qualification,
                ..exit
            }));
        };
        if kind == Kind::Write {
            self.ram.copy_on_write(controls.virtual_apic);
            self.ram.mark_dirty(controls.virtual_apic);
            // The write's side effects are trap-like: `finish_apic_write` applies them after the
            // instruction.
            self.vmx.apic_write = Some(at as u16);
            self.events |= EVENT_BREAK | EVENT_POLL;
        }
        let gpa = controls.virtual_apic | at;
        Ok(Target::Ram { host, gpa })
    }

    /// Handles RDMSR from an x2APIC register. Returns `None` if the read is not virtualized.
    pub(crate) fn read_apic_msr(&self, index: u32) -> Option<u64> {
        let controls = &self.vmx.guest.as_ref()?.controls;
        let is_virtual = controls.has_secondary(bits::VIRTUAL_X2APIC)
            && (index == MSR_TPR
                || controls.has_secondary(bits::APIC_REGISTER_VIRT) && MSRS.contains(&index));
        let at = u64::from(index & 0xff) << 4;
        is_virtual.then(|| {
            let page = self.ram.page(controls.virtual_apic);
            page.map_or(0, |page| page.load::<u64>(at))
        })
    }

    /// Handles WRMSR to an x2APIC register. Returns `None` if the write is not virtualized.
    pub(crate) fn write_apic_msr(&mut self, index: u32, value: u64) -> Option<Result> {
        let controls = self.vmx.guest.as_ref()?.controls;
        let has_virtual_delivery = controls.has_secondary(bits::VIRTUAL_INTR_DELIVERY);
        let (at, limit) = match index {
            MSR_TPR => (TPR, 0xff),
            MSR_EOI if has_virtual_delivery => (EOI, 0),
            MSR_SELF_IPI if has_virtual_delivery => (SELF_IPI, 0xff),
            _ => return None,
        };
        if !controls.has_secondary(bits::VIRTUAL_X2APIC) {
            return None;
        }
        if value > limit {
            return Some(Err(GP0));
        }
        self.set_apic_register(&controls, at, value as u32);
        self.vmx.apic_write = Some(at as u16);
        self.events |= EVENT_BREAK | EVENT_POLL;
        Some(Ok(()))
    }

    /// Applies the side effects of a virtual-APIC write after the instruction has completed.
    /// Returns a VM exit if the host must be notified. Intel SDM volume 3, 29.1 and 29.4.3.2.
    pub(super) fn finish_apic_write(&mut self, controls: &Controls) -> Option<ExitReason> {
        let at = u64::from(self.vmx.apic_write.take()?);
        let has_virtual_delivery = controls.has_secondary(bits::VIRTUAL_INTR_DELIVERY);
        let command = self.apic_register(controls, at & !0xf);
        match at {
            TPR => {
                self.set_apic_register(controls, TPR, command & 0xff);
                if has_virtual_delivery {
                    self.update_ppr(controls);
                }
            }
            EOI if has_virtual_delivery => {
                self.set_apic_register(controls, EOI, 0);
                return self.end_virtual_interrupt(controls);
            }
            SELF_IPI if has_virtual_delivery && command & 0xf0 != 0 => {
                self.request(controls, command as u8);
            }
            // Only a fixed, edge-triggered self-IPI is virtualized. The level bit (14) is ignored.
            ICR if has_virtual_delivery
                && command & 0xffff_bf00 == 0x4_0000
                && command & 0xf0 != 0 =>
            {
                self.request(controls, command as u8);
            }
            // An unaligned write to any other register exits.
            _ if at & !0xf == ICR_HIGH => {
                self.set_apic_register(controls, ICR_HIGH, command & 0xff00_0000);
            }
            _ => {
                return Some(ExitReason {
                    qualification: at,
                    ..ExitReason::new(reasons::APIC_WRITE)
                });
            }
        }
        None
    }

    fn set_status(&mut self, change: impl FnOnce(&mut Status)) {
        if let Some(guest) = &mut self.vmx.guest {
            change(&mut guest.status);
        }
    }

    fn status(&self) -> Status {
        let guest = self.vmx.guest.as_ref();
        guest.map_or_else(Status::default, |guest| guest.status)
    }

    /// Recomputes the virtual processor priority from the TPR and the vector in service.
    pub(super) fn update_ppr(&mut self, controls: &Controls) {
        let (tpr, serviced) = (self.virtual_tpr(controls), self.status().serviced);
        let priority = if tpr >> 4 >= serviced >> 4 {
            tpr
        } else {
            serviced & 0xf0
        };
        self.set_apic_register(controls, PPR, priority.into());
    }

    /// Returns the highest vector in a 256-bit virtual-APIC register, or 0 if no bit is set.
    fn highest_vector(&self, controls: &Controls, at: u64) -> u8 {
        let found = (0..8u8).rev().find_map(|word| {
            let bits = self.apic_register(controls, at + 16 * u64::from(word));
            (bits != 0).then(|| word * 32 + 31 - bits.leading_zeros() as u8)
        });
        found.unwrap_or(0)
    }

    fn change_vector(&mut self, controls: &Controls, at: u64, vector: u8, is_set: bool) {
        let at = at + 16 * u64::from(vector / 32);
        let (bits, bit) = (self.apic_register(controls, at), 1 << (vector % 32));
        let bits = if is_set { bits | bit } else { bits & !bit };
        self.set_apic_register(controls, at, bits);
    }

    /// Makes `vector` pending for the guest.
    fn request(&mut self, controls: &Controls, vector: u8) {
        self.change_vector(controls, IRR, vector, true);
        self.set_status(|status| status.requested = status.requested.max(vector));
    }

    /// Performs a virtual EOI. Returns a VM exit if the vector is set in the EOI-exit bitmap.
    fn end_virtual_interrupt(&mut self, controls: &Controls) -> Option<ExitReason> {
        let vector = self.status().serviced;
        self.change_vector(controls, ISR, vector, false);
        let next = self.highest_vector(controls, ISR);
        self.set_status(|status| status.serviced = next);
        self.update_ppr(controls);
        let is_intercepted = controls.eoi_exits[usize::from(vector / 64)] >> (vector % 64) & 1 != 0;
        is_intercepted.then(|| ExitReason {
            qualification: vector.into(),
            ..ExitReason::new(reasons::VIRTUAL_EOI)
        })
    }

    /// Acknowledges the highest pending virtual interrupt and returns its vector, unless it is
    /// masked.
    pub(super) fn take_virtual_interrupt(&mut self, controls: &Controls) -> Option<u8> {
        let vector = self.status().requested;
        let is_unmasked = self.flags & IF != 0
            && controls.has_secondary(bits::VIRTUAL_INTR_DELIVERY)
            && !controls.has(bits::INTERRUPT_WINDOW);
        let priority = self.apic_register(controls, PPR) as u8;
        // Only the priority class, the upper four bits, is compared.
        if !is_unmasked || vector >> 4 <= priority >> 4 {
            return None;
        }
        self.change_vector(controls, ISR, vector, true);
        self.change_vector(controls, IRR, vector, false);
        self.set_apic_register(controls, PPR, u32::from(vector & 0xf0));
        let next = self.highest_vector(controls, IRR);
        self.set_status(|status| (status.serviced, status.requested) = (vector, next));
        Some(vector)
    }

    /// Handles a posted-interrupt notification: the posted interrupts become pending for the guest.
    /// Intel SDM volume 3, 29.6.
    pub(super) fn process_posted_interrupts(&mut self, p: &mut dyn Platform, controls: &Controls) {
        const OUTSTANDING: u64 = 32;
        self.end_physical_interrupt(p);
        let gpa = controls.posted;
        if self.ram.page(gpa).is_none() {
            return;
        }
        self.ram.copy_on_write(gpa);
        self.ram.mark_dirty(gpa & !(PAGE - 1));
        // The descriptor has 256 request bits, followed by the outstanding-notification bit.
        // Parallel vCPUs can set them at any time.
        if let Some(flags) = self.ram.atomic_u32(gpa + OUTSTANDING) {
            flags.fetch_and(!1, Ordering::SeqCst);
        }
        for word in 0..8 {
            let requests = self.ram.atomic_u32(gpa + 4 * word);
            let posted = requests.map_or(0, |bits| bits.swap(0, Ordering::SeqCst));
            for bit in (0..32).filter(|bit| posted >> bit & 1 != 0) {
                self.request(controls, word as u8 * 32 + bit);
            }
        }
        self.code_written(gpa, 64);
    }

    /// Sends an EOI to the platform's local APIC, through an MSR in x2APIC mode and through MMIO
    /// otherwise.
    fn end_physical_interrupt(&mut self, p: &mut dyn Platform) {
        const BASE: u32 = 0x1b;
        const IS_X2APIC: u64 = 1 << 10;
        self.begin_device_access(p);
        let base = p.msr_read(BASE).unwrap_or(0);
        if base & IS_X2APIC != 0 {
            p.msr_write(MSR_EOI, 0);
        } else {
            p.mmio_write((base & !(PAGE - 1)) + EOI, &[0; 4]);
        }
    }

    /// Delivers the interrupt that [`take_virtual_interrupt`](Self::take_virtual_interrupt) has
    /// taken.
    pub(super) fn deliver_virtual(&mut self, p: &mut dyn Platform, vector: u8) {
        self.halted = false;
        self.vmx.undelivered = ExitEventInfo::default();
        self.interrupt(p, vector);
    }
}

/// The offset in the virtual-APIC page that receives writes to `MSR_SELF_IPI`. This register does
/// not exist in xAPIC mode.
const SELF_IPI: u64 = 0x3f0;

/// Returns whether the register at `at` is read from the virtual-APIC page.
fn is_read_virtualized(controls: &Controls, at: u64) -> bool {
    if !controls.has_secondary(bits::APIC_REGISTER_VIRT) {
        return at == TPR && controls.has(bits::TPR_SHADOW);
    }
    matches!(at, 0x20 | 0x30 | 0x80 | 0xb0 | 0xd0..=0x270 | 0x280 | 0x300..=0x380 | 0x3e0)
}

/// Returns whether a write to the APIC register at offset `at` goes to the virtual-APIC page.
fn is_write_virtualized(controls: &Controls, at: u64) -> bool {
    let has_virtual_delivery = controls.has_secondary(bits::VIRTUAL_INTR_DELIVERY);
    match at {
        TPR => controls.has(bits::TPR_SHADOW),
        EOI | ICR if has_virtual_delivery => true,
        0x20 | 0xb0 | 0xd0..=0xf0 | 0x280 | 0x300..=0x380 | 0x3e0 => {
            controls.has_secondary(bits::APIC_REGISTER_VIRT)
        }
        _ => false,
    }
}
