//! The interrupt controllers' registers, for VMMs that save, restore and reset them.

use std::ffi::c_int;

use apic::{IoApic, IoApicVersion, LapicMode, LapicState};
use kvm_bindings::*;
use kvm_state::controllers::{
    IoApicRegisters, LapicRegisters, LapicSurroundings, ioapic_from_kvm, ioapic_to_kvm,
    lapic_from_kvm, lapic_to_kvm, pic_from_kvm, pic_to_kvm,
};
use pc_devices::I8259Pair;

use super::Irqchip;
use crate::sys::clock::now;
use crate::{IoctlResult, require};

// Local APIC register numbers, which are the page offsets divided by 16 (Intel SDM volume 3, table
// 11-1).
const ID: usize = 0x02;
const VERSION: usize = 0x03;
const PPR: usize = 0x0a;
const LDR: usize = 0x0d;
const SVR: usize = 0x0f;
const INITIAL_COUNT: usize = 0x38;
const CURRENT_COUNT: usize = 0x39;
/// The trigger mode bit of an I/O APIC redirection entry.
const LEVEL_TRIGGERED: u64 = 1 << 15;

/// The PIC state that the VMM wrote, and its normalized form without the low bits of the vector
/// base. KVM preserves those bits, so the VMM reads back `state` until the PIC changes.
#[derive(Clone, Copy, Debug)]
pub(super) struct WrittenPic {
    state: kvm_pic_state,
    normalized: kvm_pic_state,
}

impl Irqchip {
    /// `KVM_GET_IRQCHIP` for the controller that `chip.chip_id` selects.
    pub(crate) fn chip_state(&self, mut chip: kvm_irqchip) -> Result<kvm_irqchip, c_int> {
        match chip.chip_id {
            _ if self.is_split => return Err(libc::ENXIO),
            KVM_IRQCHIP_IOAPIC => chip.chip.ioapic = self.ioapic_state(),
            KVM_IRQCHIP_PIC_MASTER | KVM_IRQCHIP_PIC_SLAVE => {
                let current = self.pic_states()?[chip.chip_id as usize];
                let written_pic = self.written_pic[chip.chip_id as usize]
                    .filter(|written_pic| written_pic.normalized == current);
                chip.chip.pic = written_pic.map_or(current, |written_pic| written_pic.state);
            }
            _ => return Err(libc::EINVAL),
        }
        Ok(chip)
    }

    /// `KVM_SET_IRQCHIP`.
    pub(crate) fn set_irqchip(&mut self, chip: &kvm_irqchip) -> IoctlResult {
        match chip.chip_id {
            _ if self.is_split => return Err(libc::ENXIO),
            // SAFETY: `chip_id` selects this field of the union.
            KVM_IRQCHIP_IOAPIC => self.set_ioapic(unsafe { &chip.chip.ioapic })?,
            KVM_IRQCHIP_PIC_MASTER | KVM_IRQCHIP_PIC_SLAVE => {
                // SAFETY: `chip_id` selects this field of the union.
                self.set_pic(chip.chip_id as usize, unsafe { chip.chip.pic })?
            }
            _ => return Err(libc::EINVAL),
        };
        self.deliver_pending();
        Ok(0)
    }

    fn pic_states(&self) -> Result<[kvm_pic_state; 2], c_int> {
        let mut pair = self.pic.state();
        // Clear LTIM and SNGL, which KVM's PIC does not implement.
        for chip in [&mut pair.master, &mut pair.slave] {
            (chip.all_level, chip.single) = (false, false);
        }
        pic_to_kvm(&pair).map_err(|_| libc::EINVAL)
    }

    fn set_pic(&mut self, number: usize, state: kvm_pic_state) -> IoctlResult {
        let mut pair = self.pic_states()?;
        pair[number] = state;
        let lines = pair.map(|chip| chip.last_irr & !chip.elcr | chip.irr & chip.elcr);
        let new =
            pic_from_kvm(&pair, u16::from_le_bytes(lines).into()).map_err(|_| libc::EINVAL)?;
        self.pic = I8259Pair::try_from(new).map_err(|_| libc::EINVAL)?;
        let normalized = self.pic_states()?[number];
        self.written_pic[number] = Some(WrittenPic { state, normalized });
        Ok(0)
    }

    fn ioapic_state(&self) -> kvm_ioapic_state {
        let registers = ioapic_to_kvm(&self.ioapic.state());
        let mut state = kvm_ioapic_state {
            base_address: self.ioapic_base,
            ioregsel: registers.select,
            id: registers.id,
            irr: registers.irr,
            ..kvm_ioapic_state::default()
        };
        for (to, from) in state.redirtbl.iter_mut().zip(registers.redirection) {
            to.bits = from;
        }
        state
    }

    fn set_ioapic(&mut self, state: &kvm_ioapic_state) -> IoctlResult {
        let registers = IoApicRegisters {
            select: state.ioregsel,
            id: state.id,
            irr: state.irr,
            // SAFETY: both fields of the union are 64 bits of plain data.
            redirection: state.redirtbl.map(|entry| unsafe { entry.bits }),
        };
        let own = ioapic_from_kvm(&registers, IoApicVersion::V11, 0);
        self.ioapic = IoApic::try_from(own).map_err(|_| libc::EINVAL)?;
        self.ioapic_base = state.base_address;
        // Replay the saved IRR, which contains the asserted level-triggered pins and the
        // undelivered edges.
        for (pin, entry) in (0..).zip(registers.redirection) {
            if state.irr >> pin & 1 != 0 {
                self.ioapic.set_line(pin, true);
                self.ioapic.set_line(pin, entry & LEVEL_TRIGGERED != 0);
            }
        }
        Ok(0)
    }

    /// Modifies a local APIC's state, bypassing the checks for guest writes.
    pub(crate) fn change_lapic(&mut self, id: usize, change: impl FnOnce(&mut LapicState)) {
        let mut state = self.lapics[id].state();
        change(&mut state);
        self.lapics[id].load(state);
    }

    /// Returns the ID register's value in `kvm_lapic_state` if the APIC is in x2APIC mode, where
    /// that value is fixed.
    fn x2apic_id_register(&self, id: usize) -> Option<u32> {
        let shift = if self.x2apic_api & KVM_X2APIC_API_USE_32BIT_IDS != 0 {
            0
        } else {
            24
        };
        (self.lapics[id].mode() == LapicMode::X2Apic).then_some((id as u32) << shift)
    }

    /// `KVM_GET_LAPIC`.
    pub(crate) fn lapic_state(&mut self, id: usize) -> Result<kvm_lapic_state, c_int> {
        self.lapics[id].advance(now());
        let lapic = &self.lapics[id];
        let mut own = lapic.state();
        // Drop the state that `kvm_lapic_state` cannot hold. KVM stores pending messages in the
        // vCPU's events instead, and cannot represent unlatched errors.
        (own.esr_pending, own.smi, own.external) = (0, false, false);
        (own.init, own.start_up) = (false, None);
        let svr = std::mem::take(&mut own.svr);
        let mut page = lapic_to_kvm(&own, own.now).map_err(|_| libc::EINVAL)?.page;
        (page[SVR], page[INITIAL_COUNT]) = (svr, own.timer.initial_count);
        (page[VERSION], page[PPR]) = (lapic.version(), lapic.processor_priority().into());
        if let Some(register) = self.x2apic_id_register(id) {
            (page[ID], page[LDR]) = (register, (id as u32 / 16) << 16 | 1 << (id % 16));
        }
        let mut state = kvm_lapic_state::default();
        for (to, register) in state.regs.as_chunks_mut::<16>().0.iter_mut().zip(page) {
            to[..4].copy_from_slice(&register.to_le_bytes().map(u8::cast_signed));
        }
        Ok(state)
    }

    /// `KVM_SET_LAPIC`.
    pub(crate) fn set_lapic_state(&mut self, id: usize, new: &kvm_lapic_state) -> IoctlResult {
        let byte = |at: usize| new.regs[at].cast_unsigned();
        let word = |at: usize| u32::from_le_bytes(std::array::from_fn(|n| byte(at * 16 + n)));
        let mut page: [u32; 64] = std::array::from_fn(word);
        if let Some(register) = self.x2apic_id_register(id) {
            require(self.x2apic_api & KVM_X2APIC_API_USE_32BIT_IDS == 0 || page[ID] == register)?;
            page[ID] = (id as u32) << 24;
        }
        page[CURRENT_COUNT] = page[CURRENT_COUNT].min(page[INITIAL_COUNT]);
        self.change_lapic(id, |state| {
            const LVT_TSC_DEADLINE: u32 = 1 << 18;
            let context = LapicSurroundings {
                base: state.apic_base,
                now: now(),
                tsc_offset: state.tsc_offset,
                nmi: state.nmi,
                intr: state.lint[0],
            };
            let registers = LapicRegisters {
                page,
                tsc_deadline: state.timer.tsc_deadline,
            };
            *state = LapicState {
                init: state.init,
                start_up: state.start_up,
                ..lapic_from_kvm(&registers, &context)
            };
            if state.lvt[0] & LVT_TSC_DEADLINE == 0 {
                state.timer.tsc_deadline = 0;
            }
        });
        self.deadline_changed();
        Ok(0)
    }
}
