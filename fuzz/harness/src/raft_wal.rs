//! A durable log whose disk holds anything.

use arbitrary::{Result, Unstructured};
use raft_log::wal::{Fault, Memory, Storage, Wal};
use raft_log::{
    Entry, Membership, Options, Payload, PersistentState, Position, Raft, Snapshot, Write,
};

use crate::Reached;
use crate::damage::one_in;

const GOALS: &[&str] = &["log compared", "damage found", "log reopened"];

const CHANGES_MAX: usize = 4;
const SEGMENT_BYTES: u64 = 4096;

/// Hostile bytes instead of a log, or in one: recovery ends, a server starts from what it says, and
/// what is written after it is there when the log is opened again.
pub fn raft_wal(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, play)
}

fn play(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let has_faults = u.arbitrary()?;
    let (mut disk, model) = written(u, has_faults)?;
    if has_faults {
        for _ in 0..u.int_in_range(0..=CHANGES_MAX)? {
            change(u, &mut disk)?;
        }
    }
    let Ok((mut wal, recovery)) = Wal::open(disk, SEGMENT_BYTES) else {
        assert!(has_faults, "an undamaged log opens");
        return Ok(());
    };
    if !has_faults {
        let boot = &recovery.boot;
        assert_eq!(
            (boot.hard_state, &boot.snapshot),
            (model.hard_state, &model.snapshot)
        );
        assert!(
            boot.entries
                .iter()
                .filter(|entry| entry.at.index > boot.snapshot.last().index)
                .eq(&model.entries)
        );
        assert!(recovery.is_intact() && recovery.missing().is_none());
        reached.add("log compared", true);
    }
    reached.add("damage found", !recovery.is_intact());
    // Checksums that are right over a log that is wrong are refused, not fatal.
    let _refused = Raft::new(Options::new(1, 1), &recovery.boot, 0).is_err();
    let last = recovery.boot.entries.last().map(|entry| entry.at);
    let last = last.unwrap_or_else(|| recovery.boot.snapshot.last());
    let (Some(term), Some(index)) = (
        recovery.boot.hard_state.term.max(last.term).checked_add(1),
        last.index.checked_add(1),
    ) else {
        return Ok(());
    };
    let entry = Entry {
        at: Position { term, index },
        payload: Payload::Empty,
    };
    let write = Write {
        entries: [entry.clone()].into(),
        ..Write::default()
    };
    wal.append(write).expect("a log just opened");
    wal.sync().expect("a good disk");
    let disk = wal.into_storage();
    let (_, again) = Wal::open(disk, SEGMENT_BYTES).expect("a log just opened");
    assert_eq!(again.boot.entries.last(), Some(&entry));
    assert_eq!(again.boot.snapshot, recovery.boot.snapshot);
    reached.add("log reopened", true);
    Ok(())
}

/// The disk of a log after a crash, and the state that was synced.
fn written(u: &mut Unstructured<'_>, has_faults: bool) -> Result<(Memory, PersistentState)> {
    let mut model = PersistentState::bootstrap(Membership::of([1, 2, 3]));
    model.hard_state.term = 1;
    let mut wal = Wal::create(Memory::default(), SEGMENT_BYTES, &model).expect("a good disk");
    for _ in 0..u.int_in_range(0..=16_u8)? {
        if has_faults && one_in(u, 8)? {
            let faults = [
                Fault::Misdirected(u.int_in_range(0..=5000)?),
                Fault::Lost,
                Fault::Failed,
                Fault::NoSpace,
            ];
            wal.storage_mut()
                .fail(u.int_in_range(0..=3)?, *u.choose(&faults)?);
        }
        let result = wal
            .append(next_write(u, &mut model)?)
            .and_then(|()| wal.sync());
        assert!(has_faults || result.is_ok(), "{result:?}");
    }
    let mut disk = wal.into_storage();
    disk.heal();
    disk.crash(u.arbitrary::<u8>()?.into());
    Ok((disk, model))
}

/// A vote, a snapshot or an entry, which is also applied to `model`.
fn next_write(u: &mut Unstructured<'_>, model: &mut PersistentState) -> Result<Write> {
    let mut write = Write::default();
    let kind = u.int_in_range(0..=11_u8)?;
    if kind <= 1 {
        model.hard_state.term += 1;
        model.hard_state.voted_for = Some(2);
        write.hard_state = Some(model.hard_state);
        if kind == 0 {
            return Ok(write);
        }
        // The new leader overwrites entries.
        model
            .entries
            .truncate(u.int_in_range(0..=model.entries.len())?);
    }
    let last = model
        .entries
        .last()
        .map_or_else(|| model.snapshot.last(), |entry| entry.at);
    let next = Position {
        term: model.hard_state.term,
        index: last.index + 1,
    };
    let membership = model.snapshot.membership().clone();
    let payload = match kind {
        2..=4 => {
            write.discard_log = kind == 2 || model.entries.is_empty();
            model.snapshot = Snapshot::new(
                if write.discard_log { next } else { last },
                membership,
                [kind; 40].into(),
            );
            model.entries.clear();
            write.snapshot = Some(model.snapshot.clone());
            return Ok(write);
        }
        5 => Payload::Membership(membership),
        _ => Payload::Command(vec![kind; u.int_in_range(0..=1000)?].into()),
    };
    write.entries.extend([Entry { at: next, payload }]);
    model.entries.extend(write.entries.clone());
    Ok(write)
}

fn change(u: &mut Unstructured<'_>, disk: &mut Memory) -> Result<()> {
    let name = u.choose_iter(disk.list().expect("a healed disk"))?;
    let at =
        u.int_in_range(0..=disk.len(&name).expect("a listed file"))? >> u.int_in_range(0..=2_u8)?;
    match u.int_in_range(0..=7_u8)? {
        0 => disk.put(&name, u.arbitrary()?),
        1 => disk.remove(&name).expect("a listed file"),
        2 => disk.lose_sector(&name, at),
        _ => disk.flip(&name, at * 8 + u.int_in_range(0..=7)?),
    }
    Ok(())
}
