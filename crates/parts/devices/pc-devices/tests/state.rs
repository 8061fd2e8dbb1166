//! A saved state can be converted to text and back, and the restored device behaves like the
//! original.
#![cfg(feature = "serde")]

use std::fmt::Debug;

use pc_devices::{AcpiPm, Button, I8042, I8254, I8259Pair, Mc146818, TimerWidth};
use serde_json::{from_str, to_string};

/// Serializes a state to JSON and back, and checks that it is unchanged.
fn serde_round_trip<S>(state: &S) -> S
where
    S: serde::Serialize + serde::de::DeserializeOwned + PartialEq + Debug,
{
    let read = from_str(&to_string(state).unwrap()).unwrap();
    assert_eq!(&read, state);
    read
}

#[test]
fn pic_state_keeps_irr_and_isr() {
    let mut pic = I8259Pair::new();
    for (port, value) in [(0x20, 0x11), (0x21, 0x30), (0x21, 0x04), (0x21, 0x01)] {
        pic.write(port, &[value]);
    }
    pic.set_line(4, true);
    assert_eq!(pic.acknowledge(), 0x34);
    pic.set_line(3, true);

    let mut restored = I8259Pair::try_from(serde_round_trip(&pic.state())).unwrap();
    assert!(
        restored.intr(),
        "IRQ 3 is more urgent than IRQ 4 in service"
    );
    assert_eq!(restored.acknowledge(), 0x33);
}

#[test]
fn pit_state_round_trip_keeps_counter_phase() {
    let mut pit = I8254::new();
    for (port, value) in [(0x43, 0x34), (0x40, 0x9c), (0x40, 0x2e)] {
        pit.write(port, &[value]);
    }
    pit.advance(7_000_000);

    let mut restored = I8254::try_from(serde_round_trip(&pit.state())).unwrap();
    assert_eq!(restored.next_deadline(), pit.next_deadline());
    restored.advance(500_000_000);
    pit.advance(500_000_000);
    assert_eq!(restored.state(), pit.state());
}

#[test]
fn rtc_state_round_trip_keeps_time_and_cmos() {
    let mut rtc = Mc146818::new(951_827_696);
    rtc.write(0x70, &[0x40]);
    rtc.write(0x71, &[0xa5]);
    rtc.advance(1_500_000_000);

    let mut restored = Mc146818::try_from(serde_round_trip(&rtc.state())).unwrap();
    let mut value = [0];
    restored.read(0x71, &mut value);
    assert_eq!(value, [0xa5]);
    restored.advance(2_500_000_000);
    rtc.advance(2_500_000_000);
    let state = restored.state();
    rtc.read(0x71, &mut value);
    assert_eq!(state, rtc.state());
}

#[test]
fn i8042_state_keeps_output_queue() {
    let mut kbc = I8042::new();
    kbc.write(0x64, &[0xaa]);
    kbc.advance(1_000_000);

    let mut restored = I8042::try_from(serde_round_trip(&kbc.state())).unwrap();
    restored.advance(2_000_000);
    let mut value = [0];
    restored.read(0x60, &mut value);
    assert_eq!(value, [0x55], "self-test passed");
}

#[test]
fn acpi_pm_state_round_trip_keeps_button_status() {
    let mut pm = AcpiPm::new(0x600, TimerWidth::Bits24);
    pm.write(0x602, &[0x00, 0x01]);
    pm.write(0x604, &[0x01, 0x00]);
    pm.press(Button::Power);
    assert!(pm.sci());

    let restored = AcpiPm::try_from(serde_round_trip(&pm.state())).unwrap();
    assert!(restored.sci());
}
