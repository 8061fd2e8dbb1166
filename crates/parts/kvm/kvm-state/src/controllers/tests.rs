use apic::{IoApic, LocalApic, LocalApicConfig, Pending};
use kvm_bindings::kvm_pit_state2;
use pc_devices::I8254;

use super::*;

/// VM time in nanoseconds.
const THEN: u64 = 7_000_000_000;

fn config() -> LocalApicConfig {
    LocalApicConfig {
        id: 0,
        bootstrap: true,
        x2apic: true,
        virtual_wire: true,
        timer_hz: 1_000_000_000,
        tsc_hz: 1_000_000_000,
        physical_address_bits: 40,
    }
}

/// An enabled APIC with `timer` as its LVT entry, counting down from `count` since [`THEN`] with
/// divisor 8.
fn lapic(timer: u32, count: u32) -> LocalApic {
    let mut lapic = LocalApic::new(config());
    lapic.advance(THEN);
    for (offset, value) in [(0xf0, 0x1ff), (0x80, 0x20), (0x3e0, 2), (0x320, timer)] {
        assert_eq!(lapic.write(offset, &u32::to_le_bytes(value)), None);
    }
    assert_eq!(lapic.write(0x380, &count.to_le_bytes()), None);
    lapic
}

fn lapic_surroundings(lapic: &LapicState) -> LapicSurroundings {
    LapicSurroundings {
        base: lapic.apic_base,
        now: lapic.now,
        tsc_offset: lapic.tsc_offset,
        nmi: lapic.nmi,
        intr: lapic.lint[0],
    }
}

#[test]
fn lapic_round_trips() {
    let mut lapic = lapic(0x2_00ec, 1_000);
    lapic.set_lint(0, true);
    let mut state = lapic.state();
    (state.irr[7], state.isr[2], state.tmr[2]) = (1 << 12, 1 << 3, 1 << 3);
    (state.icr, state.nmi) = (0x0100_0000_0000_00fd, true);
    let kvm = lapic_to_kvm(&state, THEN).unwrap();
    assert_eq!((kvm.page[0x27], kvm.page[0x12]), (1 << 12, 1 << 3));
    assert_eq!((kvm.page[0x38], kvm.page[0x39]), (1_000, 1_000));
    let back = lapic_from_kvm(&kvm, &lapic_surroundings(&state));
    assert_eq!(back, state);
    let mut back = LocalApic::restore(config(), back).unwrap();
    assert_eq!(back.acknowledge(), Some(Pending::External));
}

#[test]
fn lapic_timer_keeps_remaining_count() {
    // The timer starts at 1,000 counts of 8 ns each. After 2,000 ns, 250 counts have passed.
    let mut lapic = lapic(0xec, 1_000);
    lapic.advance(THEN + 2_000);
    let state = lapic.state();
    let kvm = lapic_to_kvm(&state, THEN + 2_000).unwrap();
    assert_eq!((kvm.page[0x38], kvm.page[0x39]), (1_000, 750));
    let now = THEN + 50_000;
    let later = LapicSurroundings {
        now,
        ..lapic_surroundings(&state)
    };
    let back = LocalApic::restore(config(), lapic_from_kvm(&kvm, &later)).unwrap();
    assert_eq!(back.next_deadline(), Some(now + 6_000));
}

#[test]
fn expired_timer_refires_only_when_converted_from_kvm() {
    let mut lapic = lapic(0xec, 1_000);
    lapic.advance(THEN + 8_000);
    let kvm = lapic_to_kvm(&lapic.state(), THEN + 8_000).unwrap();
    assert_eq!((kvm.page[0x38], kvm.page[0x39]), (0, 0));
    let mut ended = kvm;
    ended.page[0x38] = 1_000;
    let around = lapic_surroundings(&lapic.state());
    let back = LocalApic::restore(config(), lapic_from_kvm(&ended, &around)).unwrap();
    assert_eq!(back.next_deadline(), Some(around.now));
}

#[test]
fn tsc_deadline_is_preserved() {
    let mut lapic = lapic(0x4_00ec, 0);
    lapic.write_msr(0x6e0, THEN + 70_000).unwrap();
    let kvm = lapic_to_kvm(&lapic.state(), THEN).unwrap();
    assert_eq!(kvm.tsc_deadline, THEN + 70_000);
    // The guest's TSC offset is 1,000.
    let around = LapicSurroundings {
        tsc_offset: 1_000,
        ..lapic_surroundings(&lapic.state())
    };
    let back = LocalApic::restore(config(), lapic_from_kvm(&kvm, &around)).unwrap();
    assert_eq!(back.next_deadline(), Some(THEN + 69_000));
}

#[test]
fn error_names_unsupported_lapic_state() {
    let mut state = lapic(0xec, 0).state();
    state.svr |= 1 << 12;
    let error = lapic_to_kvm(&state, THEN).unwrap_err().to_string();
    assert!(error.contains("suppression of EOI broadcasts"), "{error}");
}

#[test]
fn ioapic_round_trips() {
    let mut ioapic = IoApic::new(1, IoApicVersion::V20);
    let mut set = |register: u8, value: u32| {
        ioapic.write(0, &[register]);
        ioapic.write(0x10, &value.to_le_bytes());
    };
    // Pin 2 is edge-triggered, 11 level-triggered, and 10 level-triggered but masked.
    for (pin, entry) in [(2, 0x30), (11, 0x8031), (10, 0x1_8032)] {
        set(0x10 + 2 * pin, entry);
    }
    // Raise IRQ 0, which is wired to pin 2, and IRQs 10 and 11.
    for pin in [2, 10, 11] {
        ioapic.set_line(pin, true);
    }
    ioapic.send_pending(|_| true);
    let state = ioapic.state();
    let kvm = ioapic_to_kvm(&state);
    assert_eq!(kvm.irr, 1 << 10 | 1 << 11);
    assert_eq!(kvm.redirection[11], 0xc031, "remote IRR is set");
    let lines = 1 | 1 << 10 | 1 << 11;
    assert_eq!(ioapic_from_kvm(&kvm, IoApicVersion::V20, lines), state);
}

#[test]
fn pic_round_trips() {
    let mut pair = I8259Pair::new();
    for (port, value) in [
        (0x20, 0x11),
        (0x21, 0x30),
        (0x21, 4),
        (0x21, 1),
        (0xa0, 0x11),
        (0xa1, 0x38),
        (0xa1, 2),
        (0xa1, 1),
        (0x21, 0xe0),
        (0xa1, 0x0f),
        (0x4d1, 0x0a),
    ] {
        pair.write(port, &[value]);
    }
    pair.set_line(4, true);
    assert_eq!(pair.acknowledge(), 0x34);
    pair.set_line(11, true);
    pair.set_line(12, true);
    let state = pair.state();
    let kvm = pic_to_kvm(&state).unwrap();
    assert_eq!((kvm[0].isr, kvm[0].irq_base), (1 << 4, 0x30));
    assert_eq!((kvm[1].irr, kvm[1].last_irr), (0x18, 0x18));
    assert_eq!((kvm[1].elcr, kvm[1].priority_add), (0x0a, 0));
    let lines = 1 << 4 | 1 << 11 | 1 << 12;
    // The edge latch of a level-triggered line is lost, which has no effect.
    let mut expected = state;
    expected.slave.edges = 1 << 4;
    assert_eq!(pic_from_kvm(&kvm, lines).unwrap(), expected);
}

/// A PIT that was programmed with `writes` and has then run for `ns` nanoseconds.
fn pit(writes: &[(u16, u8)], ns: u64) -> I8254 {
    let mut timer = I8254::new();
    for &(port, value) in writes {
        timer.write(port, &[value]);
    }
    timer.advance(ns);
    timer
}

#[test]
fn periodic_pit_phase_follows_load_time() {
    let writes = [(0x43, 0x34), (0x40, 0x34), (0x40, 0x12), (0x61, 3)];
    let timer = pit(&writes, 0);
    let kvm = pit_to_kvm(&timer.state()).unwrap();
    let first = kvm.channels[0];
    assert_eq!((first.count, first.mode, first.rw_mode), (0x1234, 2, 3));
    assert_eq!((kvm.flags, kvm.channels[2].gate), (2, 1));
    let mut loaded = kvm;
    for channel in &mut loaded.channels {
        channel.count_load_time = 1_000;
    }
    let ns = 2_500_000;
    let back = pit_from_kvm(&loaded, 1_000 + 2_500_000, ns);
    assert_eq!(back, pit(&writes, ns).state());
}

#[test]
fn one_shot_pit_keeps_remaining_count() {
    // Load a count of 1,000, and run for 88 us. That is 105 pulses of 88/105 us each.
    let timer = pit(&[(0x43, 0x30), (0x40, 0xe8), (0x40, 3)], 88_000);
    let kvm = pit_to_kvm(&timer.state()).unwrap();
    // The first pulse loads the count.
    assert_eq!((kvm.channels[0].count, kvm.channels[0].mode), (896, 0));
}

#[test]
fn unprogrammed_pit_round_trips() {
    let state = I8254::new().state();
    let kvm = pit_to_kvm(&state).unwrap();
    assert!(kvm.channels.iter().all(|channel| channel.mode == 0xff));
    assert_eq!(pit_from_kvm(&kvm, 99, 0), state);
    assert_ne!(kvm, kvm_pit_state2::default());
}
