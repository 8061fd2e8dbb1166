use std::time::Duration;

use proptest::prelude::{any, prop_assert, prop_assert_eq, proptest};
use virtual_lan::{Arrival, Lan, Link};

const BROADCAST: [u8; 6] = [0xff; 6];

pub(crate) fn frame(to: [u8; 6], from: u8, text: &[u8]) -> Vec<u8> {
    [&to, &address(from), text].concat()
}

pub(crate) fn address(port: u8) -> [u8; 6] {
    [2, 0, 0, 0, 0, port]
}

pub(crate) fn send_frame(lan: &mut Lan, from: usize, now: u64, frame: &[u8]) -> Vec<Arrival> {
    let mut arrivals = Vec::new();
    lan.send(from, now, frame, |arrival| arrivals.push(arrival))
        .unwrap();
    arrivals
}

fn ports(arrivals: &[Arrival]) -> Vec<usize> {
    arrivals.iter().map(|arrival| arrival.port).collect()
}

#[test]
fn switch_learns_mac_addresses() {
    let mut lan = Lan::new(4, Link::default(), 0);
    assert_eq!(
        ports(&send_frame(&mut lan, 2, 0, &frame(address(1), 2, b""))),
        [0, 1, 3]
    );
    assert_eq!(
        ports(&send_frame(&mut lan, 1, 0, &frame(address(2), 1, b""))),
        [2]
    );
    assert_eq!(
        ports(&send_frame(&mut lan, 2, 0, &frame(address(1), 2, b""))),
        [1]
    );
    // The frame is not sent back to its own port.
    assert!(send_frame(&mut lan, 2, 0, &frame(address(2), 9, b"")).is_empty());
    // When the address is seen on another port, the switch learns the new port.
    send_frame(&mut lan, 3, 0, &frame(BROADCAST, 1, b""));
    assert_eq!(
        ports(&send_frame(&mut lan, 2, 0, &frame(address(1), 2, b""))),
        [3]
    );
    assert!(send_frame(&mut lan, 0, 0, &[1; 11]).is_empty());
    assert_eq!(lan.counters().malformed, 1);
    let error = lan
        .send(4, 0, &frame(BROADCAST, 1, b""), |_| ())
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        "there is no port 4: the switch has 4 ports, starting at 0"
    );
}

/// A guest that spoofs addresses cannot grow the MAC table without bound.
#[test]
fn mac_table_overflow_causes_flooding() {
    let mut lan = Lan::new(3, Link::default(), 0);
    send_frame(&mut lan, 0, 0, &frame(BROADCAST, 7, b""));
    for suffix in 0..5_000u16 {
        let [high, low] = suffix.to_be_bytes();
        let source = [2, 9, 9, 9, high, low];
        send_frame(&mut lan, 1, 0, &[BROADCAST, source].concat());
    }
    assert_eq!(
        send_frame(&mut lan, 2, 0, &frame(address(7), 3, b"")).len(),
        2
    );
}

#[test]
fn rate_limit_queues_frames() {
    let link = Link::new(Duration::from_millis(1)).rate(1_000_000);
    let mut lan = Lan::new(2, link, 0);
    let long = frame(address(1), 0, &[0; 988]);
    let at = |arrivals: Vec<Arrival>| arrivals[0].at;
    assert_eq!(at(send_frame(&mut lan, 0, 0, &long)), 2_000_000);
    assert_eq!(at(send_frame(&mut lan, 0, 500_000, &long)), 3_000_000);
    assert_eq!(at(send_frame(&mut lan, 0, 9_000_000, &long)), 11_000_000);
    // The other direction is idle.
    assert_eq!(
        at(send_frame(&mut lan, 1, 0, &frame(address(0), 1, b""))),
        1_012_000
    );
}

/// The tolerance is four standard deviations of the binomial distribution.
#[test]
fn error_rates_match_configuration() {
    const FRAMES: u64 = 100_000;
    let link = Link::default().loss(100_000).copies(20_000).damage(5_000);
    let mut lan = Lan::new(2, link, 42);
    let plain = frame(address(1), 0, b"text");
    let mut arrived = 0;
    for now in 0..FRAMES {
        arrived += send_frame(&mut lan, 0, now, &plain).len() as u64;
    }
    let counters = lan.counters();
    assert_eq!((counters.frames, counters.cut), (FRAMES, 0));
    assert_eq!(arrived, FRAMES - counters.lost + counters.copied);
    let kept = FRAMES - counters.lost;
    for (observed, trials, probability) in [
        (counters.lost, FRAMES, 0.1),
        (counters.copied, kept, 0.02),
        (counters.damaged, kept, 0.005),
    ] {
        let trials = u32::try_from(trials).unwrap();
        let (mean, observed) = (
            f64::from(trials) * probability,
            f64::from(u32::try_from(observed).unwrap()),
        );
        let deviation = (mean * (1.0 - probability)).sqrt();
        assert!(
            (observed - mean).abs() < 4.0 * deviation,
            "{observed} of {trials}: {probability}"
        );
    }
}

#[test]
fn corruption_flips_exactly_one_bit() {
    let mut lan = Lan::new(2, Link::default().damage(1_000_000), 1);
    let original = frame(address(1), 0, b"text");
    for now in 0..200 {
        let arrived = send_frame(&mut lan, 0, now, &original).remove(0).frame;
        let differ = original.iter().zip(&arrived);
        let bits: u32 = differ.map(|(a, b)| (a ^ b).count_ones()).sum();
        assert_eq!((bits, arrived.len()), (1, original.len()));
    }
}

proptest! {
    /// No frame may arrive sooner than the lookahead, because VMs run in parallel for that long
    /// without exchanging frames.
    #[test]
    fn arrivals_respect_lookahead_and_order(
        seed: u64,
        delay in 1..1_000u64,
        jitter in 0..10_000u64,
        times in proptest::collection::vec(0..100u64, 1..50),
        reorders: bool,
    ) {
        let mut link = Link::new(Duration::from_nanos(delay)).jitter(Duration::from_nanos(jitter));
        if reorders {
            link = link.reordering();
        }
        let mut lan = Lan::new(2, link.copies(100_000), seed);
        prop_assert_eq!(lan.lookahead(), delay);
        let (mut now, mut latest) = (0, 0);
        for elapsed in times {
            now += elapsed;
            for arrival in send_frame(&mut lan, 0, now, &frame(address(1), 0, b"")) {
                prop_assert!(arrival.at >= now + delay && arrival.at <= latest.max(now + delay + jitter));
                prop_assert!(reorders || arrival.at >= latest);
                latest = latest.max(arrival.at);
            }
        }
    }

    /// The serialized form must hold all state that affects later frames.
    #[test]
    fn deserialized_switch_behaves_identically(seed: u64, before in any::<[u8; 8]>(), after in any::<[u8; 8]>()) {
        let link = Link::default().loss(300_000).jitter(Duration::from_millis(1));
        let mut lan = Lan::new(3, link, seed);
        let send = |lan: &mut Lan, ports: [u8; 8]| -> Vec<_> {
            let ports = ports.into_iter().enumerate();
            ports.flat_map(|(now, port)| {
                send_frame(lan, usize::from(port % 3), now as u64, &frame(address(port / 3 % 3), port % 3, &[port]))
            }).collect()
        };
        send(&mut lan, before);
        let text = serde_json::to_string(&lan).unwrap();
        let forged = text.replace("\"ports\":", "\"ports\":1");
        assert!(lan.is_sound());
        assert!(!serde_json::from_str::<Lan>(&forged).unwrap().is_sound());
        let mut copy: Lan = serde_json::from_str(&text).unwrap();
        prop_assert_eq!(send(&mut lan, after), send(&mut copy, after));
        prop_assert_eq!(lan, copy);
    }
}
