//! Converts states to KVM's structures and back. Valid states must survive the round trip, and
//! forged ones must be refused or run.

use ::apic::{IoApic, IoApicVersion, LocalApic};
use ::kvm_state::controllers::{self, IoApicRegisters, LapicSurroundings};
use ::kvm_state::processor::{VcpuState, from_kvm, to_kvm};
use ::kvm_state::vectors;
use arbitrary::{Result, Unstructured};
use pc_devices::{I8254, I8259Pair};

use crate::Reached;
use crate::damage::{damaged, one_in};
use crate::x86::Devices;
use crate::x86::guest::Guest;
use crate::x86::vcpu::{Model, Settings};

const GOALS: &[&str] = &[
    "vCPU round trip",
    "forged vCPU ran",
    "forged vCPU refused",
    "local APIC restored",
    "PIC restored",
    "PIT restored",
];

/// Converts the states that `data` describes.
pub fn kvm_state(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, |u, reached| {
        if u.arbitrary()? {
            return vcpu(u, reached);
        }
        apics(u, reached)?;
        pic(u, reached)?;
        pit(u, reached)
    })
}

fn vcpu(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let changes = &mut Unstructured::new(u.bytes(u.len().min(32))?);
    let mut start = Guest::arbitrary(u, Model::V3)?.start;
    start.ticks = 20;
    let saved = Model::V3.run(&start, Settings::INTERPRETED).cpu;
    let tsc = damaged(changes, 0)?;
    let Ok(mut kvm) = to_kvm(&saved, tsc) else {
        return Ok(());
    };
    let mut blank = saved.clone();
    blank.state = Model::V3.reset_state();
    let back = from_kvm(&kvm, tsc, blank.clone()).expect("a converted state");
    let mut expected = saved.state;
    // KVM stores the CPL as the DPL of SS.
    let ss = &mut expected.segments[2].attributes;
    *ss = *ss & !0x60 | u16::from(expected.cpl) << 5;
    assert_eq!(back.state, expected);
    assert_eq!(to_kvm(&back, tsc).as_ref(), Ok(&kvm));
    reached.add("vCPU round trip", true);

    for _ in 0..changes.int_in_range(1..=3_u8)? {
        forge(changes, &mut kvm)?;
    }
    Model::V3.with_vcpu(|vcpu| {
        if from_kvm(&kvm, tsc, blank).is_ok_and(|forged| vcpu.cpu.restore(&forged).is_ok()) {
            vcpu.cpu.resume(&mut Devices::default(), 20);
            reached.add("forged vCPU ran", true);
        } else {
            reached.add("forged vCPU refused", true);
        }
    });
    Ok(())
}

fn forge(u: &mut Unstructured<'_>, kvm: &mut VcpuState) -> Result<()> {
    let sregs = &mut kvm.sregs;
    match u.int_in_range(0..=3_u8)? {
        0 => {
            let msr = u.choose_index(kvm.msrs.len())?;
            let word = u.choose_iter([
                &mut sregs.cr0,
                &mut sregs.cr3,
                &mut sregs.cr4,
                &mut sregs.efer,
                &mut sregs.gdt.base,
                &mut sregs.idt.base,
                &mut kvm.regs.rip,
                &mut kvm.regs.rflags,
                &mut kvm.debug.dr7,
                &mut kvm.vectors.xcr0,
                &mut kvm.msrs[msr],
            ])?;
            *word = damaged(u, *word)?;
        }
        1 => {
            let segment = u.choose_iter([
                &mut sregs.cs,
                &mut sregs.ss,
                &mut sregs.ds,
                &mut sregs.tr,
                &mut sregs.ldt,
            ])?;
            [
                segment.type_,
                segment.dpl,
                segment.present,
                segment.l,
                segment.db,
            ] = u.arbitrary()?;
            segment.base = damaged(u, segment.base)?;
        }
        2 => {
            let events = &mut kvm.events;
            *u.choose_iter([
                &mut events.interrupt.shadow,
                &mut events.nmi.masked,
                &mut events.exception.pending,
                &mut events.smi.smm,
            ])? = u.arbitrary()?;
        }
        _ => {
            let mut area = vectors::area(kvm);
            // The control words, the XSAVE header or the AVX registers.
            area[u.choose(&[0, 512, 576])? + u.choose_index(32)?] = u.arbitrary()?;
            vectors::take_area(kvm, &area);
        }
    }
    Ok(())
}

fn apics(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let state = crate::apic::enabled_lapic(0).state();
    let around = LapicSurroundings {
        base: state.apic_base,
        ..LapicSurroundings::default()
    };
    let mut kvm = controllers::lapic_to_kvm(&state, 0).expect("no pending events");
    assert_eq!(controllers::lapic_from_kvm(&kvm, &around), state);
    while one_in(u, 2)? {
        kvm.page[u.choose_index(64)?] ^= 1 << u.int_in_range(0..=31_u8)?;
    }
    if let Ok(mut lapic) = LocalApic::restore(
        crate::apic::config(0),
        controllers::lapic_from_kvm(&kvm, &around),
    ) {
        lapic.advance(u.arbitrary::<u32>()?.into());
        lapic.acknowledge();
        reached.add("local APIC restored", true);
    }

    let mut kvm = IoApicRegisters::default();
    (kvm.select, kvm.id, kvm.redirection[u.choose_index(24)?]) = u.arbitrary()?;
    let lines = u.arbitrary::<u16>()?.into();
    let state = controllers::ioapic_from_kvm(&kvm, IoApicVersion::V11, lines);
    assert_eq!(
        controllers::ioapic_from_kvm(
            &controllers::ioapic_to_kvm(&state),
            IoApicVersion::V11,
            lines
        ),
        state
    );
    IoApic::try_from(state).expect("the conversion drops invalid bits");
    Ok(())
}

fn pic(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let mut kvm =
        controllers::pic_to_kvm(&I8259Pair::new().state()).expect("the state after reset");
    let chip = &mut kvm[u.choose_index(2)?];
    [
        chip.irr,
        chip.imr,
        chip.isr,
        chip.priority_add,
        chip.irq_base,
        chip.init_state,
        chip.elcr,
        chip.auto_eoi,
    ] = u.arbitrary()?;
    let lines = u.arbitrary()?;
    if let Ok(state) = controllers::pic_from_kvm(&kvm, lines) {
        let again = controllers::pic_to_kvm(&state).expect("a state from KVM");
        assert_eq!(
            again.map(|chip| (chip.imr, chip.isr, chip.priority_add)),
            kvm.map(|chip| (chip.imr, chip.isr, chip.priority_add & 7))
        );
        reached.add("PIC restored", true);
    }
    Ok(())
}

fn pit(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let mut kvm = controllers::pit_to_kvm(&I8254::new().state()).expect("the state after reset");
    let channel = &mut kvm.channels[u.choose_index(3)?];
    [
        channel.mode,
        channel.rw_mode,
        channel.gate,
        channel.count_latched,
        channel.read_state,
        channel.write_state,
    ] = u.arbitrary::<[u8; 6]>()?.map(|field| field % 8);
    (channel.count, channel.count_load_time) = u.arbitrary()?;
    let now = damaged(u, 1_000_000)?;
    if let Ok(mut pit) = I8254::try_from(controllers::pit_from_kvm(&kvm, u.arbitrary()?, now)) {
        pit.advance(now.saturating_add(u.arbitrary::<u32>()?.into()));
        controllers::pit_to_kvm(&pit.state()).expect("a state from KVM");
        reached.add("PIT restored", true);
    }
    Ok(())
}
