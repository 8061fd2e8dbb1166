//! Damages a stopped server's log, to show its repair.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use raft_log::wal::{Files, Kind, Recovery, State};
use raft_node::DataDir;

/// Length of a record's header.
const HEADER_BYTES: u64 = 160;

/// Flips a bit in the middle of the log. Returns the number of the damaged record.
pub(crate) fn flip_a_bit(data: &Path) -> Result<u64> {
    let dir = data.join("log");
    ensure!(dir.is_dir(), "{} has no log", data.display());
    let _lock = DataDir::open(data)?;
    let recovery = Recovery::read(&Files::new(&dir))?;
    ensure!(recovery.is_intact(), "the log is already corrupt");
    let snapshot_last = recovery.boot.snapshot.last().index;
    let segments = recovery.segments.iter().flat_map(|segment| {
        let records = segment.records.iter();
        records.map(|record| (segment.number, record))
    });
    // Each commit has two records, and only the first has its commands.
    let entries = segments.filter(|(_, record)| {
        record.kind == Some(Kind::Command)
            && record.state == State::Intact
            && record.at.index > snapshot_last
            && !record.at.index.is_multiple_of(2)
    });
    let entries: Vec<_> = entries.collect();
    let (segment, record) = entries.get(entries.len() / 2).context("the log is empty")?;
    let offset = record.offset + HEADER_BYTES + record.length / 2;
    let name = dir.join(format!("{segment:016x}.log"));
    let file = File::options().read(true).write(true).open(name)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset)?;
    file.write_all_at(&[byte[0] ^ 0x10], offset)?;
    file.sync_all()?;
    let recovery = Recovery::read(&Files::new(&dir))?;
    ensure!(!recovery.is_intact(), "the flipped bit was not detected");
    Ok(record.at.index)
}
