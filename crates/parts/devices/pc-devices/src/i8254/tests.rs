use super::*;
use proptest::prelude::*;

fn write_port(pit: &mut I8254, port: u16, value: u8) {
    pit.write(port, &[value]);
}

fn inb(pit: &mut I8254, port: u16) -> u8 {
    let mut data = [0];
    pit.read(port, &mut data);
    data[0]
}

/// A channel in `mode` with `count` written low byte first.
fn channel(mode: u8, count: u16) -> Channel {
    let mut channel = Channel::new();
    channel.set_control(0x30 | mode << 1);
    for byte in count.to_le_bytes() {
        channel.write(byte);
    }
    channel
}

/// Applies `pulses` CLK pulses, and returns the level of OUT after each one: `-` for high and `_`
/// for low, as in the data sheet's figures.
fn waveform(channel: &mut Channel, pulses: usize) -> String {
    (0..pulses)
        .map(|_| {
            channel.pulse();
            if channel.output() { '-' } else { '_' }
        })
        .collect()
}

// The figures of the 82C54 data sheet use counts of 3, 4 and 5.
#[test]
fn mode_0_output_goes_high_n_plus_1_pulses_after_count_is_written() {
    assert_eq!(waveform(&mut channel(0, 4), 7), "____---");
}

#[test]
fn mode_0_counts_only_while_gate_is_high() {
    let mut channel = channel(0, 3);
    assert_eq!(waveform(&mut channel, 2), "__");
    channel.set_gate(false);
    assert_eq!(waveform(&mut channel, 3), "___");
    channel.set_gate(true);
    assert_eq!(waveform(&mut channel, 3), "_--");
}

#[test]
fn mode_0_first_byte_of_a_new_count_stops_counting() {
    let mut channel = channel(0, 2);
    assert_eq!(waveform(&mut channel, 3), "__-");
    channel.write(2);
    assert!(!channel.output());
    assert_eq!(waveform(&mut channel, 3), "___");
    channel.write(0);
    assert_eq!(waveform(&mut channel, 4), "__--");
}

#[test]
fn mode_1_is_low_for_n_pulses_after_each_trigger() {
    let mut channel = channel(1, 3);
    channel.set_gate(false);
    assert_eq!(waveform(&mut channel, 2), "--");
    channel.set_gate(true);
    assert_eq!(waveform(&mut channel, 2), "__");
    channel.set_gate(false);
    channel.set_gate(true);
    assert_eq!(waveform(&mut channel, 5), "___--", "retriggered");
}

#[test]
fn mode_2_is_low_for_the_last_pulse_of_each_period() {
    assert_eq!(waveform(&mut channel(2, 3), 9), "--_--_--_");
}

#[test]
fn mode_2_takes_a_new_count_at_the_end_of_the_period() {
    let mut channel = channel(2, 4);
    assert_eq!(waveform(&mut channel, 2), "--");
    channel.write(5);
    channel.write(0);
    assert_eq!(waveform(&mut channel, 8), "-_----_-");
}

#[test]
fn partial_count_write_is_not_loaded() {
    let mut channel = channel(2, 3);
    assert_eq!(waveform(&mut channel, 2), "--");
    channel.write(5);
    assert_eq!(waveform(&mut channel, 5), "_--_-");
    channel.write(0);
    assert_eq!(waveform(&mut channel, 7), "-_----_");
}

#[test]
fn mode_2_gate_forces_high_and_reloads() {
    let mut channel = channel(2, 3);
    assert_eq!(waveform(&mut channel, 3), "--_");
    channel.set_gate(false);
    assert!(channel.output());
    assert_eq!(waveform(&mut channel, 3), "---");
    channel.set_gate(true);
    assert_eq!(waveform(&mut channel, 4), "--_-");
}

#[test]
fn mode_3_is_a_square_wave_with_longer_high_half_for_odd_counts() {
    assert_eq!(waveform(&mut channel(3, 4), 9), "--__--__-");
    assert_eq!(waveform(&mut channel(3, 5), 11), "---__---__-");
}

#[test]
fn mode_4_strobes_once_n_plus_1_pulses_after_count_is_written() {
    assert_eq!(waveform(&mut channel(4, 3), 8), "---_----");
}

#[test]
fn mode_5_strobes_after_a_trigger() {
    let mut channel = channel(5, 3);
    assert_eq!(waveform(&mut channel, 5), "-----");
    channel.set_gate(false);
    channel.set_gate(true);
    assert_eq!(waveform(&mut channel, 6), "---_--");
}

#[test]
fn count_of_zero_means_maximum_count() {
    let mut binary = channel(0, 0);
    binary.advance(65_536);
    assert!(!binary.output());
    binary.advance(1);
    assert!(binary.output());
    let mut bcd = Channel::new();
    bcd.set_control(0x31);
    bcd.write(0);
    bcd.write(0);
    bcd.advance(10_000);
    assert!(!bcd.output());
    bcd.advance(1);
    assert!(bcd.output());
}

#[test]
fn maximum_count_keeps_its_period_across_reload() {
    for (mode, changes) in [(2, [1, 65_536, 65_537]), (3, [1, 32_769, 65_537])] {
        let mut channel = channel(mode, 0);
        let mut pulses = 0;
        for change in changes {
            channel.advance(change - pulses);
            pulses = change;
            assert_eq!(channel.output(), change != changes[1], "{pulses}");
        }
    }
}

#[test]
fn bcd_counts_in_decimal() {
    let mut pit = I8254::new();
    for (port, value) in [(0x43, 0x31), (0x40, 0x00), (0x40, 0x10)] {
        write_port(&mut pit, port, value);
    }
    pit.advance(tick_to_ns(2));
    write_port(&mut pit, 0x43, 0x00);
    assert_eq!((inb(&mut pit, 0x40), inb(&mut pit, 0x40)), (0x99, 0x09));
}

#[test]
fn a_latched_count_is_unchanged_until_read() {
    let mut pit = I8254::new();
    for (port, value) in [(0x43, 0x34), (0x40, 0x00), (0x40, 0x80)] {
        write_port(&mut pit, port, value);
    }
    pit.advance(tick_to_ns(1 + 0x10));
    write_port(&mut pit, 0x43, 0x00);
    pit.advance(tick_to_ns(0x200));
    write_port(&mut pit, 0x43, 0x00);
    assert_eq!(inb(&mut pit, 0x40), 0xf0);
    assert_eq!(inb(&mut pit, 0x40), 0x7f);
    assert_eq!(
        (inb(&mut pit, 0x40), inb(&mut pit, 0x40)),
        (0x01, 0x7e),
        "live again"
    );
}

#[test]
fn read_back_latches_status_before_count() {
    let mut pit = I8254::new();
    write_port(&mut pit, 0x43, 0x34);
    write_port(&mut pit, 0x43, 0xe2);
    assert_eq!(
        inb(&mut pit, 0x40),
        0x80 | 0x40 | 0x34,
        "OUT high, null count"
    );
    write_port(&mut pit, 0x40, 0x00);
    write_port(&mut pit, 0x40, 0x10);
    pit.advance(tick_to_ns(1));
    write_port(&mut pit, 0x43, 0xc2);
    assert_eq!(inb(&mut pit, 0x40), 0xb4);
    assert_eq!((inb(&mut pit, 0x40), inb(&mut pit, 0x40)), (0x00, 0x10));
}

#[test]
fn single_byte_modes_read_and_write_one_byte() {
    let mut pit = I8254::new();
    write_port(&mut pit, 0x43, 0x64);
    write_port(&mut pit, 0x41, 0x12);
    pit.advance(tick_to_ns(1));
    assert_eq!(inb(&mut pit, 0x41), 0x12, "the high byte alone");
    pit.advance(tick_to_ns(2));
    assert_eq!(inb(&mut pit, 0x41), 0x11);
    write_port(&mut pit, 0x43, 0x54);
    write_port(&mut pit, 0x41, 0x12);
    pit.advance(tick_to_ns(3));
    assert_eq!((inb(&mut pit, 0x41), inb(&mut pit, 0x41)), (0x12, 0x12));
}

#[test]
fn port_61_gates_channel_2_and_shows_its_output() {
    let mut pit = I8254::new();
    // Linux's calibration: gate on, speaker off, mode 0, wait for OUT2.
    write_port(&mut pit, 0x61, 0x01);
    for (port, value) in [(0x43, 0xb0), (0x42, 0xff), (0x42, 0xff)] {
        write_port(&mut pit, port, value);
    }
    assert_eq!(inb(&mut pit, 0x61) & 0x2f, 0x01);
    pit.advance(tick_to_ns(0xffff));
    assert_eq!(inb(&mut pit, 0x61) & 0x20, 0);
    pit.advance(tick_to_ns(0x1_0000));
    assert_eq!(inb(&mut pit, 0x61) & 0x20, 0x20);
    assert!(!pit.speaker());
    write_port(&mut pit, 0x61, 0x03);
    assert!(pit.speaker());
}

#[test]
fn speaker_tones_are_recorded() {
    let mut pit = I8254::new();
    let beep = |pit: &mut I8254, count: u16| {
        let [low, high] = count.to_le_bytes();
        for (port, value) in [(0x43, 0xb6), (0x42, low), (0x42, high), (0x61, 3)] {
            write_port(pit, port, value);
        }
    };
    beep(&mut pit, 1193);
    pit.listen();
    pit.advance(1_000_000);
    // Use the divisor that programs commonly use for 440 Hz.
    beep(&mut pit, 2712);
    pit.advance(5_000_000);
    write_port(&mut pit, 0x61, 0);
    let tones: Vec<_> = pit
        .take_tones()
        .iter()
        .map(|tone| (tone.at / 1_000_000, tone.hertz))
        .collect();
    // The times and frequencies are rounded, because the timer counts in pulses of 0.8 us.
    assert_eq!(tones, [(0, 439), (4, 0)]);
    assert!(pit.take_tones().is_empty());
}

#[test]
fn the_refresh_bit_toggles_every_15_microseconds() {
    let mut pit = I8254::new();
    let mut toggles = 0;
    let mut last = 0;
    for us in 0..1000 {
        pit.advance(us * 1000);
        let bit = inb(&mut pit, 0x61) & 0x10;
        toggles += u32::from(bit != last);
        last = bit;
    }
    assert_eq!(toggles, 66, "1 ms at 15.085 us");
}

#[test]
fn next_deadline_reports_every_irq_0_edge() {
    let mut pit = I8254::new();
    // Program a count of 11932, which gives 100 Hz, as Linux does for HZ=100.
    for (port, value) in [(0x43, 0x34), (0x40, 0x9c), (0x40, 0x2e)] {
        write_port(&mut pit, port, value);
    }
    let mut edges = 0;
    while let Some(deadline) = pit.next_deadline().filter(|&at| at <= 1_000_000_000) {
        let before = pit.irq();
        pit.advance(deadline);
        assert_ne!(before, pit.irq(), "a deadline is a change of level");
        edges += u32::from(pit.irq());
    }
    assert_eq!(edges, 99);
    assert_eq!(pit.interrupts(), 99);
}

#[test]
fn time_is_monotonic_and_never_overflows() {
    let mut pit = I8254::new();
    for (port, value) in [(0x43, 0x36), (0x40, 0x01), (0x40, 0x00)] {
        write_port(&mut pit, port, value);
    }
    pit.advance(u64::MAX);
    pit.advance(5);
    assert!(pit.next_deadline().is_some());
}

#[derive(Clone, Debug)]
enum Step {
    Control(u8),
    Write(u8),
    Gate(bool),
    Pass(u64),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        1 => (0x10u8..0x40).prop_map(Step::Control),
        3 => any::<u8>().prop_map(Step::Write),
        2 => (0u8..12).prop_map(Step::Write),
        2 => any::<bool>().prop_map(Step::Gate),
        3 => (0u64..40).prop_map(Step::Pass),
        2 => (0u64..200_000).prop_map(Step::Pass),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::cases(200)))]

    /// Jumping over many pulses has the same result as single pulses.
    #[test]
    fn bulk_advance_matches_single_ticks(steps in prop::collection::vec(step(), 1..40)) {
        let mut fast = Channel::new();
        let mut slow = Channel::new();
        for step in steps {
            match step {
                Step::Control(value) => { fast.set_control(value); slow.set_control(value); }
                Step::Write(value) => { fast.write(value); slow.write(value); }
                Step::Gate(level) => { fast.set_gate(level); slow.set_gate(level); }
                Step::Pass(pulses) => {
                    fast.advance(pulses);
                    (0..pulses).for_each(|_| slow.pulse());
                }
            }
            prop_assert_eq!(fast.state(), slow.state());
        }
    }

    /// OUT does not change before the time that `ticks_to_output_change` reports.
    #[test]
    fn output_changes_at_reported_deadline(steps in prop::collection::vec(step(), 1..20)) {
        let mut channel = Channel::new();
        for step in steps {
            match step {
                Step::Control(value) => channel.set_control(value),
                Step::Write(value) => channel.write(value),
                Step::Gate(level) => channel.set_gate(level),
                Step::Pass(pulses) => channel.advance(pulses),
            }
            let announced = channel.ticks_to_output_change();
            let mut ahead = channel.clone();
            let found = (1..=140_000).find(|_| { ahead.pulse(); ahead.output() != channel.output() });
            prop_assert_eq!(announced, found);
        }
    }
}

#[test]
fn restore_rejects_invalid_state() {
    let mut state = I8254::new().state();
    state.channels[0].initial = 0;
    assert_eq!(I8254::try_from(state.clone()).unwrap_err().field, "initial");
    state = I8254::new().state();
    state.port_61 = 1;
    assert_eq!(I8254::try_from(state).unwrap_err().field, "port_61");
}
