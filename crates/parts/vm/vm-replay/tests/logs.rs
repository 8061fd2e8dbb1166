//! Recorded runs are replayed correctly.

use std::iter;

use proptest::prelude::*;
use vm_replay::{Difference, Ending, Event, Header, OpenError, Pos, Recorder, Replayer};

use crate::common::{HEADER, each_kind, record};

#[test]
fn all_event_kinds_round_trip() {
    let events = each_kind();
    let mut replayer = Replayer::new(record(&events)).unwrap();
    assert_eq!(*replayer.header(), HEADER);
    assert_eq!(
        replayer.ending(),
        (events.last().unwrap().0, Ending::Complete)
    );
    for event in events {
        assert_eq!(replayer.peek(), Some(event.0));
        assert_eq!(replayer.play(), Some(event));
    }
    assert_eq!((replayer.peek(), replayer.play()), (None, None));
    assert_eq!(replayer.diverged(), None);
}

#[test]
fn version_1_0_log_can_be_replayed() {
    let mut log = record(&each_kind());
    assert_eq!(log[8..12], [1, 0, 2, 0]);
    log[10] = 0;
    let checksum = twox_hash::XxHash3_64::oneshot(&log[..72]);
    log[72..80].copy_from_slice(&checksum.to_le_bytes());
    let mut replayer = Replayer::new(log).unwrap();
    for event in each_kind() {
        assert_eq!(replayer.play(), Some(event));
    }
}

#[test]
fn check_events_round_trip() {
    let check = (Pos::at(5, 10), Event::Check(77));
    let mut replayer = Replayer::new(record(std::slice::from_ref(&check))).unwrap();
    assert_eq!(replayer.play(), Some(check));
}

#[test]
fn idle_run_logs_nothing() {
    let mut recorder = Recorder::new(&HEADER);
    let header = recorder.take().len();
    // Simulate ten seconds at 500 million instructions per second, with a digest every 80 ms and a
    // network poll every millisecond.
    let mut length = 0;
    let mut now = 0;
    for ticks in (0..5_000_000_000_u64).step_by(500_000) {
        now = 2 * ticks;
        let answer = recorder.look(0, now, Some(now + 1_000_000), iter::empty());
        assert_eq!(answer, Some(now + 1_000_000));
        if ticks % 40_000_000 == 0 {
            recorder.record(Pos::at(ticks, now), &Event::Digest(ticks));
        }
        if ticks % 500_000_000 == 0 {
            length += recorder.take().len();
        }
    }
    recorder.record(Pos::at(5_000_000_000, now), &Event::End);
    length += recorder.take().len();
    // For comparison, a budget of 0.01 bytes per 1000 instructions would allow 50,000 bytes.
    assert!(length < 2_500, "{length} bytes after the header's {header}");
}

#[test]
fn unchanged_network_deadline_is_not_relogged() {
    let mut recorder = Recorder::new(&HEADER);
    for now in 0..1_000 {
        assert_eq!(
            recorder.look(0, now, Some(5_000), iter::empty()),
            Some(5_000)
        );
    }
    assert_eq!(recorder.mark().events, 2);
    assert_eq!(recorder.mark().calls, 1_000);
    let mut replayer = Replayer::new(recorder.take()).unwrap();
    for now in 0..1_000 {
        assert_eq!(replayer.look(0, now).deadline, Some(5_000));
    }
    assert_eq!(replayer.mark(), recorder.mark());
}

#[cfg(feature = "serde")]
#[test]
fn log_position_mark_round_trips_through_json() {
    let mut recorder = Recorder::new(&HEADER);
    recorder.look(3, 10, Some(20), iter::empty());
    let saved = serde_json::to_string(recorder.mark()).unwrap();
    let mark: vm_replay::Mark = serde_json::from_str(&saved).unwrap();
    assert_eq!(&mark, recorder.mark());
}

#[test]
fn forged_marks_are_handled_safely() {
    let mut replayer = Replayer::new(record(&each_kind())).unwrap();
    let mut mark = replayer.mark().clone();
    mark.calls = u64::MAX;
    replayer.go_to(&mark).unwrap();
    assert_eq!(replayer.look(0, 5).deadline, None);
    mark.events = 8;
    assert_eq!(replayer.go_to(&mark), Err(Ending::Complete));
    mark.events = 7;
    replayer.go_to(&mark).unwrap();
    assert_eq!(replayer.ending().1, Ending::Complete);
}

#[test]
fn header_differences_are_listed() {
    let other = Header {
        seed: 8,
        family: 25,
        ..HEADER
    };
    assert_eq!(HEADER.differences(&HEADER), []);
    assert_eq!(
        HEADER.differences(&other),
        [Difference::Seed, Difference::Processor]
    );
}

#[test]
fn non_log_files_are_rejected() {
    let mut log = record(&[]);
    assert_eq!(Replayer::new(&log[..79]).unwrap_err(), OpenError::NotALog);
    log[8] = 2;
    assert_eq!(
        Replayer::new(&log).unwrap_err(),
        OpenError::Version { found: 2, known: 1 }
    );
    log[8] = 1;
    log[20] ^= 1;
    assert_eq!(Replayer::new(&log).unwrap_err(), OpenError::Damaged);
    log[0] = 0;
    assert_eq!(Replayer::new(&log).unwrap_err(), OpenError::NotALog);
}

#[test]
#[should_panic(expected = "a run goes forwards")]
fn recorder_position_is_monotonic() {
    let mut recorder = Recorder::new(&HEADER);
    recorder.record(Pos::at(5, 10), &Event::Button);
    recorder.record(Pos::at(4, 8), &Event::Button);
}

/// A step of a test: events at increasing positions.
#[derive(Clone, Debug)]
enum Step {
    Event(u8, Vec<u8>),
    Look {
        wire: u32,
        deadline: Option<u64>,
        frames: Vec<Vec<u8>>,
    },
    Take,
}

fn step() -> impl Strategy<Value = (u16, u32, u16, Step)> {
    let bytes = || prop::collection::vec(any::<u8>(), 0..200);
    let deadline = prop::option::of(0_u64..3_000);
    let frames = prop::collection::vec(bytes(), 0..3);
    let look = (0_u32..2, deadline, frames);
    let look = look.prop_map(|(wire, deadline, frames)| Step::Look {
        wire,
        deadline,
        frames,
    });
    let event = (0_u8..6, bytes()).prop_map(|(kind, bytes)| Step::Event(kind, bytes));
    let step = prop_oneof![4 => event, 4 => look, 1 => Just(Step::Take)];
    (any::<u16>(), 0_u32..2, 0_u16..50, step)
}

fn event(kind: u8, bytes: &[u8]) -> Event<'_> {
    match kind {
        0 => Event::Input { port: 3, bytes },
        1 => Event::Button,
        2 => Event::Idle {
            until: bytes.len() as u64,
        },
        3 => Event::Output { hash: 9 },
        4 => Event::Digest(10),
        _ => Event::Reached,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    /// Replay must return each event at its recorded position, and each poll's recorded result. The
    /// same holds when starting from a mark in the middle, and after going live there.
    #[test]
    fn replay_returns_each_event_at_its_recorded_position(
        steps in prop::collection::vec(step(), 0..60), middle in 0_usize..60
    ) {
        let mut recorder = Recorder::new(&HEADER);
        let (mut log, mut pos, mut answers, mut marks) = (Vec::new(), Pos::default(), Vec::new(), Vec::new());
        for (ticks, faults, idle, step) in &steps {
            marks.push(recorder.mark().clone());
            pos.faults = if *ticks == 0 { pos.faults + faults } else { *faults };
            pos.ticks += u64::from(*ticks);
            pos.ns += 2 * u64::from(*ticks) + u64::from(*idle);
            answers.push(match step {
                Step::Event(kind, bytes) => {
                    recorder.record(pos, &event(*kind, bytes));
                    None
                }
                Step::Look { wire, deadline, frames } => {
                    let frames = frames.iter().map(Vec::as_slice);
                    recorder.look(*wire, pos.ns, *deadline, frames)
                }
                Step::Take => {
                    log.extend(recorder.take());
                    None
                }
            });
            steps_pos_check(pos)?;
        }
        marks.push(recorder.mark().clone());
        log.extend(recorder.take());
        let middle = middle.min(steps.len());
        let mut replayer = Replayer::new(log.as_slice()).unwrap();
        play(&mut replayer, &steps, &answers, 0)?;
        prop_assert_eq!(replayer.mark(), &marks[steps.len()]);
        replayer.go_to(&marks[middle]).unwrap();
        let mut live = replayer.go_live();
        prop_assert_eq!(live.mark(), &marks[middle]);
        play(&mut replayer, &steps, &answers, middle)?;
        live.record(Pos::at(u64::MAX, 0), &Event::End);
        let live = Replayer::new(live.take()).unwrap();
        prop_assert_eq!(live.ending(), (Pos::at(u64::MAX, 0), Ending::Complete));
    }
}

fn steps_pos_check(pos: Pos) -> Result<(), TestCaseError> {
    prop_assert!(pos.ticks < u64::MAX / 4);
    Ok(())
}

fn play(
    replayer: &mut Replayer<&[u8]>,
    steps: &[(u16, u32, u16, Step)],
    answers: &[Option<u64>],
    from: usize,
) -> Result<(), TestCaseError> {
    let mut ns = 0;
    for (index, ((ticks, _, idle, step), answer)) in steps.iter().zip(answers).enumerate() {
        ns += 2 * u64::from(*ticks) + u64::from(*idle);
        if index < from {
            continue;
        }
        match step {
            Step::Event(kind, bytes) => {
                let (pos, played) = replayer.play().unwrap();
                prop_assert_eq!((pos.ns, played), (ns, event(*kind, bytes)));
            }
            Step::Look { wire, frames, .. } => {
                let look = replayer.look(*wire, ns);
                prop_assert_eq!(look.deadline, *answer);
                prop_assert!(look.frames.eq(frames.iter().map(Vec::as_slice)));
            }
            Step::Take => {}
        }
    }
    prop_assert_eq!(replayer.peek(), None);
    prop_assert_eq!(replayer.diverged(), None);
    Ok(())
}
