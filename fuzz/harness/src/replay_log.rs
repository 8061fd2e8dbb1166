//! Logs of runs: any bytes, and sound ones that were cut or changed.

use arbitrary::{Result, Unstructured};
use vm_replay::{Event, Header, Pos, Recorder, Replayer};

use crate::Reached;

const GOALS: &[&str] = &["event replayed", "damage detected"];

/// Plays `data` as a log, then one that a recorder made and `data` changes.
pub fn replay_log(data: &[u8]) -> Reached {
    replay_all(data);
    Reached::collect(GOALS, data, change)
}

fn change(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let mut recorder = Recorder::new(&Header {
        ns_per_tick: u.arbitrary()?,
        ..Header::default()
    });
    let (mut pos, mut log) = (Pos::default(), Vec::new());
    for _ in 0..u.int_in_range(0..=12)? {
        pos.ticks = pos
            .ticks
            .saturating_add(u.arbitrary::<u64>()? >> u.int_in_range(0..=63)?);
        pos.ns = pos.ns.saturating_add(u.arbitrary::<u32>()?.into());
        let length = u.int_in_range(0..=20)?.min(u.len());
        let bytes = u.bytes(length)?;
        match u.int_in_range(0..=5)? {
            0 => recorder.record(pos, &Event::Input { port: 0, bytes }),
            1 => recorder.record(
                pos,
                &Event::Idle {
                    until: u.arbitrary()?,
                },
            ),
            2 => recorder.record(pos, &Event::Digest(u.arbitrary()?)),
            3 => log.extend(recorder.take()),
            _ => {
                let frames = bytes.chunks(16);
                recorder.look(u.int_in_range(0..=2)?, pos.ns, u.arbitrary()?, frames);
            }
        }
    }
    log.extend(recorder.take());
    let events = recorder.mark().events;
    assert_eq!(replay_all(&log), events, "what was recorded is played");
    reached.add("event replayed", events);
    follow(u, &log)?;
    let length = u.int_in_range(0..=log.len())?;
    assert!(replay_all(&log[..length]) <= events);
    let at = u.choose_index(log.len())?;
    log[at] ^= u.int_in_range(1..=255)?;
    let replayed = replay_all(&log);
    assert!(replayed <= events);
    reached.add("damage detected", replayed < events);
    follow(u, &log)
}

/// Checks that a backup, which streams the log and discards replayed parts, sees the same events as
/// a replay of the complete log.
fn follow(u: &mut Unstructured<'_>, log: &[u8]) -> Result<()> {
    let Ok(mut whole) = Replayer::new(log) else {
        return Ok(());
    };
    let header = whole.header().clone();
    let mut backup = Replayer::joining(&header, whole.mark());
    // The backup receives the header separately.
    let mut rest = &log[Recorder::new(&header).take().len()..];
    loop {
        while let Some((pos, event)) = backup.play() {
            assert_eq!(whole.play(), Some((pos, event)));
        }
        if u.arbitrary()? {
            backup.forget();
        }
        let live = backup.take_over();
        assert_eq!(live.mark(), backup.mark());
        if rest.is_empty() {
            assert_eq!(whole.peek(), None, "the backup lacks an event");
            return Ok(());
        }
        let part = u.int_in_range(1..=rest.len())?;
        backup.push(&rest[..part]);
        rest = &rest[part..];
    }
}

/// Replays the whole log, polling the network as often as possible. Returns the number of events.
fn replay_all(log: &[u8]) -> u64 {
    let Ok(mut replayer) = Replayer::new(log) else {
        return 0;
    };
    let mut copy = replayer.clone();
    let (end, _) = replayer.ending();
    let mut last = Pos::default();
    while let Some((pos, _)) = replayer.play() {
        assert!(pos >= last && pos <= end);
        last = pos;
    }
    // Poll the network by call index; a forged log may have polls anywhere.
    for call in 0..200 {
        let look = replayer.look(0, call);
        assert!(look.deadline.is_none_or(|deadline| deadline >= call));
        assert_eq!(look.frames.len(), look.frames.count());
    }
    let mark = replayer.mark().clone();
    if copy.go_to(&mark).is_ok() {
        let live = copy.go_live();
        assert_eq!(live.mark(), &mark);
    }
    mark.events
}
