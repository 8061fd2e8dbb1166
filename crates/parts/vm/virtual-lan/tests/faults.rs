use std::collections::BTreeSet;

use proptest::prelude::{Just, Strategy, any, prop_assert_eq, prop_oneof, proptest};
use virtual_lan::{Effect, Fault, Lan, Link, Links};

use crate::links::{address, frame, send_frame};

const SECOND: u64 = 1_000_000_000;

fn lan(faults: &str) -> Lan {
    let mut lan = Lan::new(4, Link::default(), 3);
    for port in 0..4 {
        send_frame(
            &mut lan,
            port,
            0,
            &frame([0xff; 6], u8::try_from(port).unwrap(), b""),
        );
    }
    for fault in Fault::parse_all(faults).unwrap() {
        lan.add_fault(fault).unwrap();
    }
    lan
}

/// The arrival time of a frame that is sent at `now` from one port to another.
fn arrival_time(lan: &mut Lan, from: u8, to: u8, now: u64) -> Option<u64> {
    let arrivals = send_frame(lan, from.into(), now, &frame(address(to), from, b""));
    arrivals.first().map(|arrival| arrival.at)
}

#[test]
fn cut_partitions_network_for_its_duration() {
    let mut lan = lan("cut 0,3 @12+8; cut 1>2 @1+1");
    for (from, to) in [(0, 1), (1, 0), (3, 2)] {
        assert!(arrival_time(&mut lan, from, to, 12 * SECOND - 1).is_some());
        assert!(arrival_time(&mut lan, from, to, 12 * SECOND).is_none());
        assert!(arrival_time(&mut lan, from, to, 20 * SECOND - 1).is_none());
        assert!(arrival_time(&mut lan, from, to, 20 * SECOND).is_some());
    }
    assert!(arrival_time(&mut lan, 0, 3, 20 * SECOND).is_some());
    assert!(arrival_time(&mut lan, 1, 2, SECOND).is_none());
    assert!(arrival_time(&mut lan, 2, 1, SECOND).is_some());
    assert_eq!(lan.counters().cut, 7);
}

#[test]
fn hold_and_delay_postpone_delivery() {
    let mut lan = lan("hold 1 @3.5+0.5; delay 50ms 0>2 @0+9");
    let (hold_end, latency) = (4 * SECOND, 100_000);
    assert_eq!(
        arrival_time(&mut lan, 0, 1, 7 * SECOND / 2),
        Some(hold_end + latency)
    );
    assert_eq!(
        arrival_time(&mut lan, 0, 1, hold_end - 1),
        Some(hold_end + latency)
    );
    assert_eq!(
        arrival_time(&mut lan, 0, 1, hold_end),
        Some(hold_end + latency)
    );
    assert_eq!(lan.counters().held, 2);
    assert_eq!(
        arrival_time(&mut lan, 0, 2, SECOND),
        Some(SECOND + 50_100_000)
    );
}

/// Removing one fault must not change what happens to other frames. Shrinking a fault schedule
/// relies on that.
#[test]
fn removing_fault_does_not_affect_other_frames() {
    let arrivals = |faults: &str| {
        let mut lan = lan(faults);
        let pairs = [(0, 1), (2, 3)];
        pairs.map(|(from, to)| {
            let times = (0..2_000).map(|now| arrival_time(&mut lan, from, to, now * 1_000_000));
            times.collect::<Vec<_>>()
        })
    };
    let [first, second] = arrivals("lose 30% 0>1 @0+2; lose 30% 2>3 @0.5+1; cut 0 @1+0.1");
    let [alone, _] = arrivals("lose 30% 0>1 @0+2");
    assert_eq!(arrivals("lose 30% 2>3 @0.5+1")[1], second);
    // No frame arrives during the cut. Every other frame has the same outcome with and without the
    // other faults.
    for (now, (with, without)) in first.iter().zip(&alone).enumerate() {
        assert!(with == without || (1_000..1_100).contains(&now) && with.is_none());
    }
    assert!(first != alone && alone.contains(&None));
}

#[test]
fn parser_accepts_variants_and_explains_errors() {
    let faults = Fault::parse_all("  CUT 0, 3 @ 12 + 8 ;\r\nhold 1 @500ms+20us\n").unwrap();
    assert_eq!(faults[0], "cut 0,3 @12+8".parse().unwrap());
    assert_eq!(faults[0], "cut n0,N3 @12+8".parse().unwrap());
    assert_eq!(faults[1].during, 500_000_000..500_020_000);
    for (text, reason) in [
        ("cut 0", "expected a start time"),
        ("cut 0 @12", "expected a duration"),
        ("cut 0 @-1+8", "times are seconds"),
        ("cut 0 @1e3+8", "times are seconds"),
        ("cut @12+8", "ports are numbers"),
        ("cut a @12+8", "ports are numbers"),
        ("lose 0 @12+8", "expected a percentage"),
        ("lose 101% 0 @12+8", "expected a percentage"),
        ("delay 50 0 @12+8", "expected a delay"),
        ("kill 0 @12+8", "expected cut"),
    ] {
        let error = text.parse::<Fault>().unwrap_err().to_string();
        assert!(error.contains(reason) && error.contains(text), "{error}");
    }
    let error = Lan::new(2, Link::default(), 0).add_fault("cut 0>2 @1+1".parse().unwrap());
    assert_eq!(
        error.unwrap_err().to_string(),
        "there is no port 2: the switch has 2 ports, starting at 0"
    );
}

fn ports() -> impl Strategy<Value = BTreeSet<usize>> {
    proptest::collection::btree_set(0..20usize, 1..4)
}

proptest! {
    #[test]
    fn fault_round_trips_through_text(
        effect in prop_oneof![
            Just(Effect::Cut),
            Just(Effect::Hold),
            (0..=1_000_000u32).prop_map(Effect::Lose),
            any::<u64>().prop_map(Effect::Delay),
        ],
        links in prop_oneof![
            ports().prop_map(Links::Around),
            (ports(), ports()).prop_map(|(first, second)| Links::From(first, second)),
        ],
        start in 0..=u64::MAX / 2,
        length in 0..=u64::MAX / 2,
    ) {
        let fault = Fault { effect, links, during: start..start + length };
        prop_assert_eq!(fault.to_string().parse::<Fault>().unwrap(), fault);
    }
}
