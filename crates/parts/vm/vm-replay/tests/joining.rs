//! Tests of machines that join in the middle of a run, and of discarding replayed parts of the log.

use std::iter;

use proptest::prelude::*;
use vm_replay::{Backup, Ending, Event, Outbox, Pos, Primary, Progress, Recorder, Replayer};

use crate::common::{HEADER, each_kind, record};
use crate::machine::Machine;

/// The test's choices for one instruction: an optional key press, and whether to take the log after
/// the instruction.
type Turn = (Option<u8>, bool);

/// Runs a machine and records it. Returns each part of the log with the machine's position at that
/// time.
fn run(
    machine: &mut Machine,
    recorder: &mut Recorder,
    turns: &[Turn],
) -> Vec<(Vec<u8>, Pos, Machine)> {
    let mut parts = Vec::new();
    for &(key, is_taken) in turns {
        if let Some(key) = key {
            let bytes = &[key];
            recorder.record(machine.pos(), &Event::Input { port: 0, bytes });
            machine.take(bytes);
        }
        machine.step(|now| {
            // A network whose deadline changes from time to time.
            let deadline = (now % 3 > 0).then_some(now + 100);
            (recorder.look(0, now, deadline, iter::empty()), Vec::new())
        });
        if is_taken {
            parts.push((recorder.take(), machine.pos(), machine.clone()));
        }
    }
    parts
}

fn follow(machine: &mut Machine, replayer: &mut Replayer<Vec<u8>>, to: Pos) {
    loop {
        while replayer.peek() == Some(machine.pos()) {
            match replayer.play().unwrap().1 {
                Event::Input { bytes, .. } => machine.take(bytes),
                event => panic!("nobody recorded {event:?}"),
            }
        }
        if machine.pos() == to {
            return;
        }
        machine.step(|now| (replayer.look(0, now).deadline, Vec::new()));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// A machine that is copied in the middle of a run reaches the same state as the original. It
    /// then takes over, and a third machine replays its log.
    #[test]
    fn backup_joining_mid_run_reaches_primary_state(
        before in prop::collection::vec(any::<Turn>(), 0..60),
        after in prop::collection::vec(any::<Turn>(), 1..200),
        later in prop::collection::vec(any::<Turn>(), 1..60),
    ) {
        let mut first = Machine::default();
        let mut recorder = Recorder::new(&HEADER);
        run(&mut first, &mut recorder, &before);
        let _ = recorder.take();
        let mut second = first.clone();
        let mut replayer = Replayer::joining(&HEADER, recorder.mark());
        for (bytes, pos, expected) in run(&mut first, &mut recorder, &after) {
            replayer.push(&bytes);
            replayer.forget();
            follow(&mut second, &mut replayer, pos);
            prop_assert_eq!(&second, &expected);
            prop_assert_eq!(replayer.diverged(), None);
        }
        let mut recorder = replayer.take_over();
        let mut third = second.clone();
        let mut replayer = Replayer::joining(&HEADER, recorder.mark());
        for (bytes, pos, expected) in run(&mut second, &mut recorder, &later) {
            replayer.push(&bytes);
            follow(&mut third, &mut replayer, pos);
            prop_assert_eq!(&third, &expected);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    /// Data from a connection may be changed, truncated or reordered: the machine replays the
    /// intact part and stops there.
    #[test]
    fn modified_log_parts_are_not_replayed(
        turns in prop::collection::vec(any::<Turn>(), 1..100),
        wrong in any::<prop::sample::Index>(),
        at in any::<prop::sample::Index>(),
        bit in 0_u8..8,
        forgets in any::<bool>(),
    ) {
        let mut recorder = Recorder::new(&HEADER);
        let _ = recorder.take();
        let mut replayer = Replayer::joining(&HEADER, recorder.mark());
        let mut parts = run(&mut Machine::default(), &mut recorder, &turns);
        parts.retain(|(bytes, ..)| !bytes.is_empty());
        prop_assume!(!parts.is_empty());
        let wrong = wrong.index(parts.len());
        let bytes = &mut parts[wrong].0;
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        let mut second = Machine::default();
        for (number, (bytes, pos, expected)) in parts.iter().enumerate() {
            replayer.push(bytes);
            if forgets {
                replayer.forget();
            }
            if number >= wrong {
                // After damage, no more events are returned, however much data follows.
                prop_assert_eq!(replayer.play(), None);
                continue;
            }
            follow(&mut second, &mut replayer, *pos);
            prop_assert_eq!(&second, expected);
        }
    }
}

#[test]
fn cannot_seek_into_discarded_log() {
    let mut replayer = Replayer::new(record(&each_kind())).unwrap();
    let start = replayer.mark().clone();
    for _ in 0..6 {
        replayer.play().unwrap();
    }
    let middle = replayer.mark().clone();
    replayer.forget();
    assert_eq!(replayer.go_to(&start), Err(Ending::Forgotten(6)));
    assert_eq!(replayer.go_to(&middle), Ok(()));
    assert_eq!(replayer.play().unwrap().1, Event::End);
    // After going live, the recorder still returns the part of the log that was not discarded, so
    // another machine can join from it.
    let mut rest = Replayer::joining(&HEADER, &middle);
    rest.push(&replayer.go_live().take());
    assert_eq!(rest.play().unwrap().1, Event::End);
}

#[test]
fn output_is_held_then_released_once() {
    let (mut primary, mut sent) = (Primary::new(100), Outbox::default());
    let (mut backup, mut kept) = (Backup::new(), Outbox::default());
    for events in 1..=3 {
        let pos = Pos::at(events, events);
        primary.sent(pos);
        sent.put(events, events);
        kept.put(events, events);
        if events < 3 {
            let log = Progress { events, pos };
            primary.acknowledged(backup.received(log).unwrap());
        }
    }
    let left: Vec<_> = iter::from_fn(|| sent.take(&primary)).collect();
    assert_eq!((left, sent.len(), sent.left()), (vec![1, 2], 1, 2));
    backup.left(sent.left());
    kept.forget(&backup);
    assert_eq!(kept.len(), 1);
    // A machine that has taken over releases the output that it has kept.
    assert_eq!(kept.take(&Primary::alone()), Some(3));
    assert!(kept.is_empty());
}

#[test]
fn replayer_tolerates_out_of_range_join_position() {
    let mut recorder = Recorder::new(&HEADER);
    let mut mark = recorder.mark().clone();
    mark.events = u64::MAX;
    mark.calls = u64::MAX;
    recorder.record(Pos::at(5, 10), &Event::Button);
    let sound = recorder.take();
    let mut replayer = Replayer::joining(&HEADER, &mark);
    replayer.push(&sound[80..]);
    assert_eq!(replayer.ending().1, Ending::Damaged(80));
    assert_eq!(replayer.play(), None);
    assert_eq!(replayer.look(0, 5).deadline, None);
    let mut recorder = replayer.take_over();
    recorder.record(Pos::at(5, 10), &Event::Button);
    replayer.push(&recorder.take());
    replayer.forget();
    assert_eq!(replayer.play(), None);
}
