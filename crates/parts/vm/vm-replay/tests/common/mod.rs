//! A header and sample events that the tests share.

use vm_replay::{Event, Header, Pos, Recorder};

pub(crate) const HEADER: Header = Header {
    configuration: *b"one disk, 4 cpus",
    seed: 7,
    time_of_day: 946_684_800,
    ns_per_tick: 2,
    vendor: *b"GenuineIntel",
    family: 6,
};

/// One event of each kind.
pub(crate) fn each_kind() -> Vec<(Pos, Event<'static>)> {
    let pos = |ticks, faults, ns| Pos { ticks, faults, ns };
    vec![
        (pos(0, 0, 0), Event::Reached),
        (
            pos(0, 2, 0),
            Event::Input {
                port: 1,
                bytes: b"ls\n",
            },
        ),
        (pos(0, 2, 500), Event::Idle { until: 70_500 }),
        (pos(0, 2, 70_500), Event::Button),
        (pos(1_000, 0, 72_500), Event::Digest(0x1234_5678_9abc_def0)),
        (pos(1_000, 1, 72_400), Event::Output { hash: u64::MAX }),
        (pos(u64::MAX, u32::MAX, u64::MAX), Event::End),
    ]
}

pub(crate) fn record(events: &[(Pos, Event<'_>)]) -> Vec<u8> {
    let mut recorder = Recorder::new(&HEADER);
    for (pos, event) in events {
        recorder.record(*pos, event);
    }
    recorder.take()
}
