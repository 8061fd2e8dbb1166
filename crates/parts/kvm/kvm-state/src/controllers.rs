//! Converts interrupt controller and timer state between the device models and KVM's irqchip.

mod pit;

use apic::{IoApicState, IoApicVersion, LapicState, TimerState};
use kvm_bindings::kvm_pic_state;
use pc_devices::state::{ChipState, InitStep};
use pc_devices::{I8259Pair, I8259PairState};

use crate::Foreign;

pub use pit::{pit_from_kvm, pit_to_kvm};

/// The state of KVM's local APIC: its register page and the TSC-deadline MSR.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LapicRegisters {
    /// The APIC registers, indexed by offset / 16.
    pub page: [u32; 64],
    /// `IA32_TSC_DEADLINE`.
    pub tsc_deadline: u64,
}

/// The state of KVM's I/O APIC.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IoApicRegisters {
    /// IOREGSEL: the index of the selected register.
    pub select: u32,
    /// The I/O APIC ID.
    pub id: u32,
    /// A bitmap of undelivered edges and asserted level-triggered pins.
    pub irr: u32,
    /// The redirection table.
    pub redirection: [u64; 24],
}

/// Local APIC state that is not in the register page.
#[derive(Clone, Copy, Debug, Default)]
pub struct LapicSurroundings {
    /// `IA32_APIC_BASE`.
    pub base: u64,
    /// VM time in nanoseconds, which drives the APIC timer.
    pub now: u64,
    /// The guest's TSC offset from the VM's counter.
    pub tsc_offset: u64,
    /// An NMI is pending.
    pub nmi: bool,
    /// The 8259A pair's output, which is wired to LINT0.
    pub intr: bool,
}

/// Converts a local APIC to KVM's format. The timer resumes with the count that remains at VM time
/// `now`.
///
/// # Errors
///
/// Fails if KVM cannot represent part of the state.
pub fn lapic_to_kvm(lapic: &LapicState, now: u64) -> Result<LapicRegisters, Foreign> {
    let foreign = [
        ("external interrupt message", lapic.external),
        ("system management interrupt", lapic.smi),
        ("INIT, which is pending", lapic.init),
        ("start-up message", lapic.start_up.is_some()),
        ("APIC errors, which nobody has read", lapic.esr_pending != 0),
        (
            "suppression of EOI broadcasts",
            lapic.svr & SVR_NO_EOI_BROADCAST != 0,
        ),
    ];
    if let Some((field, _)) = foreign.iter().find(|(_, is_foreign)| *is_foreign) {
        return Err(Foreign::to_kvm(field));
    }
    let mut page = [0; 64];
    page[ID] = u32::from(lapic.xapic_id) << 24;
    page[TPR] = lapic.tpr.into();
    (page[LDR], page[DFR], page[SVR]) = (lapic.ldr, lapic.dfr, lapic.svr);
    page[ISR..ISR + 8].copy_from_slice(&lapic.isr);
    page[TMR..TMR + 8].copy_from_slice(&lapic.tmr);
    page[IRR..IRR + 8].copy_from_slice(&lapic.irr);
    page[ESR] = lapic.esr;
    [page[ICR], page[ICR + 1]] = split_into_dwords(lapic.icr);
    page[LVT..LVT + 6].copy_from_slice(&lapic.lvt);
    let timer = &lapic.timer;
    page[DIVIDE] = timer.divide;
    if let Some(expiry) = timer.expiry {
        let left = expiry.saturating_sub(now);
        let count = left.div_ceil(divisor(timer.divide)).max(1);
        page[CURRENT_COUNT] = u32::try_from(count).unwrap_or(u32::MAX);
        page[INITIAL_COUNT] = timer.initial_count;
    }
    // Leave the current count of an expired timer at 0. Otherwise KVM would fire the timer again.
    Ok(LapicRegisters {
        page,
        tsc_deadline: timer.tsc_deadline,
    })
}

/// Converts a local APIC from KVM's format.
pub fn lapic_from_kvm(kvm: &LapicRegisters, around: &LapicSurroundings) -> LapicState {
    let page = &kvm.page;
    let set = |at: usize| <[u32; 8]>::try_from(&page[at..at + 8]).expect("eight words");
    let [tpr, ..] = page[TPR].to_le_bytes();
    let [.., id] = page[ID].to_le_bytes();
    let is_x2apic = around.base & BASE_X2APIC != 0;
    LapicState {
        apic_base: around.base,
        xapic_id: id,
        tpr,
        ldr: if is_x2apic { 0 } else { page[LDR] },
        dfr: page[DFR],
        svr: page[SVR],
        isr: set(ISR),
        tmr: set(TMR),
        irr: set(IRR),
        esr: page[ESR],
        esr_pending: 0,
        icr: u64::from(page[ICR + 1]) << 32 | u64::from(page[ICR]),
        lvt: std::array::from_fn(|index| page[LVT + index]),
        timer: timer_from_kvm(kvm, around.now),
        now: around.now,
        tsc_offset: around.tsc_offset,
        lint: [around.intr, false],
        external: false,
        nmi: around.nmi,
        smi: false,
        init: false,
        start_up: None,
    }
}

fn timer_from_kvm(kvm: &LapicRegisters, now: u64) -> TimerState {
    let (initial_count, divide) = (kvm.page[INITIAL_COUNT], kvm.page[DIVIDE]);
    // KVM does not report whether an expired timer's interrupt was delivered. Fire it again: a
    // duplicate does less harm than a lost interrupt.
    let left = u64::from(kvm.page[CURRENT_COUNT]) * divisor(divide);
    let counts = initial_count != 0 && kvm.page[LVT] & LVT_TSC_DEADLINE == 0;
    TimerState {
        initial_count,
        divide,
        expiry: counts.then(|| now.saturating_add(left)),
        tsc_deadline: kvm.tsc_deadline,
    }
}

/// Intel SDM volume 3, figure 11-10: bits 3, 1, 0 count up from "divide by 2"; 111 is "divide by
/// 1".
fn divisor(divide: u32) -> u64 {
    let code = divide & 3 | divide >> 1 & 4;
    1 << ((code + 1) & 7)
}

/// Converts an I/O APIC to KVM's format. KVM emulates version 0x11, without an EOI register,
/// regardless of the version that the guest has seen.
pub fn ioapic_to_kvm(ioapic: &IoApicState) -> IoApicRegisters {
    let level = (0..24).filter(|pin| ioapic.redirection[*pin] & RTE_LEVEL != 0);
    let level = level.fold(0, |pins, pin| pins | 1 << pin);
    IoApicRegisters {
        select: ioapic.select.into(),
        id: ioapic.id.into(),
        irr: ioapic.lines & level | ioapic.pending & !level,
        redirection: ioapic.redirection,
    }
}

/// Converts an I/O APIC from KVM's format. `lines` holds the current IRQ levels. Interrupts that
/// KVM has accepted are not made pending again.
pub fn ioapic_from_kvm(kvm: &IoApicRegisters, version: IoApicVersion, lines: u32) -> IoApicState {
    let [select, ..] = kvm.select.to_le_bytes();
    let [id, ..] = kvm.id.to_le_bytes();
    IoApicState {
        version,
        id: id & 0xf,
        select,
        redirection: kvm.redirection.map(|entry| {
            let is_level = entry & RTE_LEVEL != 0;
            entry & (RTE_WRITABLE | if is_level { RTE_REMOTE_IRR } else { 0 })
        }),
        // IRQ 0 is pin 2.
        lines: lines & !0b101 | (lines & 1) << 2,
        pending: 0,
    }
}

/// Converts the PIC pair to KVM's format, master first.
///
/// # Errors
///
/// Fails in single mode and in global level-triggered mode, which KVM lacks.
pub fn pic_to_kvm(pair: &I8259PairState) -> Result<[kvm_pic_state; 2], Foreign> {
    let mut master = chip_to_kvm(&pair.master, ELCR_MASKS[0])?;
    // Clear the cascade line, which KVM derives itself, and the timer line, which it pulses.
    master.last_irr &= !(1 << 2 | 1);
    Ok([master, chip_to_kvm(&pair.slave, ELCR_MASKS[1])?])
}

fn chip_to_kvm(chip: &ChipState, elcr_mask: u8) -> Result<kvm_pic_state, Foreign> {
    if chip.all_level {
        return Err(Foreign::to_kvm("8259A's level mode for all lines"));
    }
    if chip.single {
        return Err(Foreign::to_kvm("8259A's mode without a cascade"));
    }
    Ok(kvm_pic_state {
        last_irr: chip.lines,
        irr: chip.lines & chip.elcr | chip.edges & !chip.elcr,
        imr: chip.imr,
        isr: chip.isr,
        priority_add: (chip.lowest_priority + 1) & 7,
        irq_base: chip.vector_base,
        read_reg_select: chip.read_isr.into(),
        poll: chip.poll.into(),
        special_mask: chip.special_mask.into(),
        init_state: match chip.init_step {
            InitStep::Ready => 0,
            InitStep::Icw2 => 1,
            InitStep::Icw3 => 2,
            InitStep::Icw4 => 3,
        },
        auto_eoi: chip.auto_eoi.into(),
        rotate_on_auto_eoi: chip.rotate_on_auto_eoi.into(),
        special_fully_nested_mode: chip.special_fully_nested.into(),
        init4: chip.wants_icw4.into(),
        elcr: chip.elcr,
        elcr_mask,
    })
}

/// Converts the PIC pair from KVM's format. `lines` holds the current IRQ levels.
///
/// # Errors
///
/// Fails if the device model rejects the state.
pub fn pic_from_kvm(
    [master, slave]: &[kvm_pic_state; 2],
    lines: u32,
) -> Result<I8259PairState, Foreign> {
    let [low, high, ..] = lines.to_le_bytes();
    let state = I8259PairState {
        master: chip_from_kvm(master, low & !(1 << 2)),
        slave: chip_from_kvm(slave, high),
    };
    // Building the device propagates the slave's output to the master.
    let pair = I8259Pair::try_from(state);
    let pair = pair.map_err(|_| Foreign::from_kvm("8259A pair"))?;
    Ok(pair.state())
}

fn chip_from_kvm(kvm: &kvm_pic_state, lines: u8) -> ChipState {
    ChipState {
        lines,
        edges: kvm.irr & !kvm.elcr,
        imr: kvm.imr,
        isr: kvm.isr,
        elcr: kvm.elcr & kvm.elcr_mask,
        all_level: false,
        vector_base: kvm.irq_base & 0xf8,
        lowest_priority: kvm.priority_add.wrapping_sub(1) & 7,
        init_step: match kvm.init_state {
            1 => InitStep::Icw2,
            2 => InitStep::Icw3,
            3 => InitStep::Icw4,
            _ => InitStep::Ready,
        },
        single: false,
        wants_icw4: kvm.init4 != 0,
        // KVM does not store this flag. Infer it: no PC uses vector base 0, which belongs to
        // exceptions.
        initialized: kvm.init_state == 0 && kvm.irq_base != 0,
        auto_eoi: kvm.auto_eoi != 0,
        rotate_on_auto_eoi: kvm.rotate_on_auto_eoi != 0,
        special_fully_nested: kvm.special_fully_nested_mode != 0,
        special_mask: kvm.special_mask != 0,
        read_isr: kvm.read_reg_select != 0,
        poll: kvm.poll != 0,
    }
}

fn split_into_dwords(value: u64) -> [u32; 2] {
    let [a, b, c, d, e, f, g, h] = value.to_le_bytes();
    [[a, b, c, d], [e, f, g, h]].map(u32::from_le_bytes)
}

// Offsets / 16 in the local APIC's page. Intel SDM volume 3, table 11-1.
const ID: usize = 0x02;
const TPR: usize = 0x08;
const LDR: usize = 0x0d;
const DFR: usize = 0x0e;
const SVR: usize = 0x0f;
const ISR: usize = 0x10;
const TMR: usize = 0x18;
const IRR: usize = 0x20;
const ESR: usize = 0x28;
const ICR: usize = 0x30;
const LVT: usize = 0x32;
const INITIAL_COUNT: usize = 0x38;
const CURRENT_COUNT: usize = 0x39;
const DIVIDE: usize = 0x3e;
const LVT_TSC_DEADLINE: u32 = 1 << 18;
const SVR_NO_EOI_BROADCAST: u32 = 1 << 12;
const BASE_X2APIC: u64 = 1 << 10;
// An entry of the I/O APIC: 82093AA data sheet, 3.2.4.
const RTE_REMOTE_IRR: u64 = 1 << 14;
const RTE_LEVEL: u64 = 1 << 15;
const RTE_WRITABLE: u64 = 0xff00_0000_0001_afff;
/// Lines that can be level triggered. PIIX3, 3.8.
const ELCR_MASKS: [u8; 2] = [0xf8, 0xde];

#[cfg(test)]
mod tests;
