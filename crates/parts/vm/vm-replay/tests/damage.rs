//! Truncated or corrupt logs: they are replayed as far as they are intact.

use vm_replay::{Ending, Event, Pos, Replayer};

use crate::common::{HEADER, each_kind};

/// Returns a log with three blocks, and the offsets at which the header and each block end.
fn log() -> (Vec<u8>, Vec<usize>) {
    let mut recorder = vm_replay::Recorder::new(&HEADER);
    let mut log = recorder.take();
    let mut ends = vec![log.len()];
    for events in each_kind().chunks(3) {
        for (pos, event) in events {
            recorder.record(*pos, event);
        }
        log.extend(recorder.take());
        ends.push(log.len());
    }
    (log, ends)
}

fn events(log: &[u8]) -> (Vec<(Pos, Event<'static>)>, Ending) {
    let mut replayer = Replayer::new(log).unwrap();
    let mut expected = each_kind().into_iter();
    let mut events = Vec::new();
    while let Some(played) = replayer.play() {
        let expected = expected.next().unwrap();
        assert_eq!(played, expected);
        events.push(expected);
    }
    (events, replayer.ending().1)
}

#[test]
fn truncated_log_replays_to_last_complete_block() {
    let (log, ends) = log();
    for length in ends[0]..=log.len() {
        let (events, ending) = events(&log[..length]);
        let blocks = ends.iter().filter(|&&end| end <= length).count() - 1;
        assert_eq!(events.len(), [0, 3, 6, 7][blocks], "{length} bytes");
        let replayer = Replayer::new(&log[..length]).unwrap();
        let rest = ends.iter().rfind(|&&end| end <= length).copied();
        assert_eq!(replayer.unreadable(), rest.filter(|&end| end < length));
        let whole = length == log.len();
        assert_eq!(ending, if whole { Ending::Complete } else { Ending::Cut });
    }
}

#[test]
fn corrupt_byte_ends_replay_at_its_block() {
    let (mut log, ends) = log();
    for at in 0..log.len() {
        log[at] ^= 1 << (at % 8);
        if at < ends[0] {
            assert!(Replayer::new(&log).is_err(), "byte {at}");
        } else {
            let (events, ending) = events(&log);
            let block = ends.iter().filter(|&&end| end <= at).count() - 1;
            assert_eq!(events.len(), 3 * block, "byte {at}");
            assert!(ending == Ending::Cut || ending == Ending::Damaged(ends[block]));
        }
        log[at] ^= 1 << (at % 8);
    }
}

#[test]
fn zeroed_or_missing_blocks_end_log() {
    let (log, ends) = log();
    let mut zeros = log[..ends[1]].to_vec();
    zeros.extend([0; 100]);
    assert_eq!(events(&zeros).1, Ending::Damaged(ends[1]));
    let mut missing = log.clone();
    missing.drain(ends[1]..ends[2]);
    let (events, ending) = events(&missing);
    assert_eq!((events.len(), ending), (3, Ending::Damaged(ends[1])));
}

#[test]
fn replay_resumes_when_log_grows() {
    let (log, ends) = log();
    let mut replayer = Replayer::new(log[..ends[0]].to_vec()).unwrap();
    let mut played = 0;
    for byte in &log[ends[0]..] {
        while replayer.play().is_some() {
            played += 1;
        }
        replayer.push(&[*byte]);
    }
    while replayer.play().is_some() {
        played += 1;
    }
    assert_eq!(played, 7);
    assert_eq!(replayer.ending().1, Ending::Complete);
}
