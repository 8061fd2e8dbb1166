//! The files of a node of raft-node, damaged with and without repairing their checksums.

use std::collections::BTreeMap;
use std::{fs, mem};

use arbitrary::{Result, Unstructured};
use raft_log::Payload;
use raft_log::wal::{Memory, Storage, Wal};
use raft_node::host::{Request, Response};
use raft_node::internal::frame;
use raft_node::{SnapshotReader, SnapshotWriter, backup};
use twox_hash::XxHash3_64;

use crate::Reached;
use crate::damage::{damage_bytes, one_in};
use crate::raft_node_cluster::{
    Engine, GROUP, Node, ROUNDS_PER_TIMEOUT, SEGMENT_BYTES, add, damage_encoded, frame_of, query,
    varint,
};
use crate::raft_node_disk::LOG;

const GOALS: &[&str] = &[
    "backup refused",
    "changed backup served",
    "snapshot refused",
    "snapshot read",
    "changed checkpoint served",
    "damaged disk served",
    "log refused",
    "changed log served",
];

/// The key of the header among an engine's records. The others are buckets of sessions.
const HEADER_KEY: u16 = 256;

/// The input chooses the requests that a single node has served, and how to damage its backup, a
/// snapshot's contents, its engine's checkpoint, or its disk. Nothing may panic, loop or allocate
/// without bound. Unless a checksum was repaired, a node that answers must have the right state.
pub fn raft_node_files(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, play)
}

fn play(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let kind = u.int_in_range(0..=4_u8)?;
    if kind == 0 {
        return read_snapshot(u, reached);
    }
    let engine = *u.choose(&Engine::ALL[usize::from(kind == 2)..])?;
    let mut node = Node::new(1, true, engine);
    node.create_group(&[1], None);
    node.run_round();
    let mut sum = 0;
    for _ in 0..u.int_in_range(1..=6_u8)? {
        let amount = u.int_in_range(1..=200)?;
        request(&mut node, add(amount)).expect("an intact node");
        sum += amount;
        if one_in(u, 3)? {
            request(&mut node, Request::snapshot()).expect("an intact node");
        }
    }
    let repairs = !one_in(u, 4)?;
    match kind {
        1 => {
            let backup = damaged_backup(u, &mut node, repairs)?;
            node = Node::new(2, true, engine);
            let imported = backup::import(node.disk.clone(), GROUP, 1, 0, &mut &backup[..]);
            let Ok(imported) = imported else {
                reached.add("backup refused", true);
                return Ok(());
            };
            node.create_group(&[2], Some(imported));
            let answer = serve(&mut node);
            assert!(repairs || answer == Some(sum), "{answer:?}");
            reached.add("changed backup served", repairs && answer.is_some());
        }
        2 => {
            damage_checkpoint(u, &node, repairs)?;
            node.restart();
            let answer = serve(&mut node);
            assert!(repairs || answer.is_none_or(|it| it == sum), "{answer:?}");
            reached.add("changed checkpoint served", repairs && answer.is_some());
        }
        3 => {
            // A damaged last commit looks like a torn write, and may be dropped.
            request(&mut node, add(0)).expect("an intact node");
            damage_file(u, &node)?;
            node.restart();
            let answer = serve(&mut node);
            assert!(answer.is_none_or(|it| it == sum), "{answer:?}");
            reached.add("damaged disk served", answer.is_some());
        }
        _ => {
            rewrite_log(u, &mut node.disk.lock().areas[LOG])?;
            node.restart();
            reached.add("log refused", node.host.is_none());
            reached.add("changed log served", serve(&mut node).is_some());
        }
    }
    Ok(())
}

fn request(node: &mut Node, request: Request) -> Option<Response> {
    node.responses.clear();
    node.submit(request);
    (0..3 * ROUNDS_PER_TIMEOUT).find_map(|_| {
        node.run_round();
        node.responses.pop()
    })
}

/// Returns the node's state if it answers. Then it writes all of its files, and reads them again.
fn serve(node: &mut Node) -> Option<u64> {
    node.run_round();
    let answer = request(node, query()).and_then(|response| response.value().ok());
    request(node, add(1));
    request(node, Request::snapshot());
    node.restart();
    request(node, query());
    answer
}

/// Damages a checkpoint or a header, which ends with the checksum of its other bytes.
fn damage_sealed(u: &mut Unstructured<'_>, bytes: &mut Vec<u8>) -> Result<()> {
    bytes.truncate(bytes.len() - 8);
    damage_encoded(u, bytes)?;
    seal(bytes);
    Ok(())
}

fn seal(bytes: &mut Vec<u8>) {
    bytes.extend(XxHash3_64::oneshot(bytes).to_le_bytes());
}

fn damaged_backup(u: &mut Unstructured<'_>, node: &mut Node, repairs: bool) -> Result<Vec<u8>> {
    let snapshot = request(node, Request::snapshot()).and_then(|response| response.snapshot);
    let (snapshot, mut backup) = (snapshot.expect("an intact node"), Vec::new());
    snapshot.write_backup(&mut backup).expect("an intact file");
    if !repairs {
        damage_encoded(u, &mut backup)?;
        return Ok(backup);
    }
    // The magic number is followed by a frame with the position, and one with the only block.
    let frames = backup.split_off(8);
    let (position, length) = frame::first(&frames).ok().flatten().expect("a frame");
    let block = frame::decode(&frames[length + frame::HEADER_BYTES..]);
    let (mut position, (number, mut block)): (_, (u64, Vec<u8>)) =
        (position.to_vec(), block.expect("a block"));
    match u.int_in_range(0..=3_u8)? {
        0 => damage_encoded(u, &mut position)?,
        1 => damage_encoded(u, &mut block)?,
        _ => {
            let mut rest = &block[..];
            let pair = SnapshotReader::new(&mut rest).read_pair();
            let (key, mut checkpoint) = pair.ok().flatten().expect("a checkpoint");
            damage_sealed(u, &mut checkpoint)?;
            let mut changed = Vec::new();
            let written = SnapshotWriter::new(&mut changed).write_pair(&key, &checkpoint);
            written.expect("a vector");
            block = [&changed, rest].concat();
        }
    }
    backup.extend(frame_of(&position));
    frame::push(&(number, block), &mut backup).expect("a short block");
    Ok(backup)
}

fn damage_checkpoint(u: &mut Unstructured<'_>, node: &Node, repairs: bool) -> Result<()> {
    let engine = &mut *node.committed.lock().expect("no panic");
    let (key, record) = u.choose_iter(&mut engine.records)?;
    if !repairs {
        return damage_encoded(u, record);
    } else if *key == HEADER_KEY {
        return damage_sealed(u, record);
    }
    // The header has the hash of each bucket.
    let old = varint(XxHash3_64::oneshot(record));
    damage_encoded(u, record)?;
    let new = varint(XxHash3_64::oneshot(record));
    let header = engine.records.get_mut(&HEADER_KEY).expect("a header");
    if let Some(at) = header.windows(old.len()).position(|bytes| bytes == old) {
        header.splice(at..at + old.len(), new);
        header.truncate(header.len() - 8);
        seal(header);
    }
    Ok(())
}

fn damage_file(u: &mut Unstructured<'_>, node: &Node) -> Result<()> {
    let areas = &mut node.disk.lock().areas;
    let files = u.choose_iter(areas)?;
    let name = u.choose_iter(files.list().expect("a good disk"))?;
    let length = files.len(&name).expect("a listed file");
    let mut bytes = vec![0; usize::try_from(length).expect("a short file")];
    files.read(&name, 0, &mut bytes).expect("a listed file");
    // A segment is mostly zeros.
    let used = bytes.iter().enumerate().filter(|(_, byte)| **byte != 0);
    let at = *u.choose(&used.map(|(at, _)| at).chain([0]).collect::<Vec<_>>())?;
    match (u.int_in_range(0..=7_u8)?, bytes.get_mut(at)) {
        (0..=4, Some(byte)) => *byte ^= u.int_in_range(1..=255)?,
        (5, _) => bytes.truncate(at),
        (6, _) => bytes.iter_mut().skip(at).take(512).for_each(|it| *it = 0),
        _ => {
            files.remove(&name).expect("a listed file");
            return Ok(());
        }
    }
    files.put(&name, &bytes);
    Ok(())
}

/// Writes the log again with one damaged commit, so that all checksums are right.
fn rewrite_log(u: &mut Unstructured<'_>, log: &mut Memory) -> Result<()> {
    let opened = Wal::open(mem::take(log), SEGMENT_BYTES);
    let mut state = opened.expect("an intact log").1.boot;
    // Each commit is two entries, of which the node reads the first.
    let first_copies = state.entries.iter_mut().filter(|it| it.at.index % 2 == 1);
    let entry = u.choose_iter(first_copies.collect::<Vec<_>>())?;
    if let Payload::Command(commit) = &mut entry.payload {
        let mut bytes = commit.to_vec();
        damage_encoded(u, &mut bytes)?;
        *commit = bytes.into();
    }
    let wal = Wal::create(Memory::default(), SEGMENT_BYTES, &state);
    *log = wal.expect("a good disk").into_storage();
    Ok(())
}

/// Reads a value, a pair and a directory from a damaged stream.
fn read_snapshot(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    type Value = BTreeMap<String, (Option<i64>, Vec<u16>)>;
    let root = tempfile::tempdir().expect("a temporary directory");
    let (saved, loaded) = (root.path().join("saved"), root.path().join("loaded"));
    // With one entry in each directory, the stream does not depend on the file system's order.
    fs::create_dir_all(saved.join("tables")).expect("a good disk");
    fs::write(saved.join("tables/1"), b"rows").expect("a good disk");
    let value = Value::from([("key".to_owned(), (Some(-1), vec![1, 300]))]);
    let mut bytes = Vec::new();
    let mut output = SnapshotWriter::new(&mut bytes);
    output.write(&value).expect("a vector");
    output.write_pair(b"key", b"value").expect("a vector");
    output.write_directory(&saved).expect("a good disk");
    let intact = bytes.clone();
    for _ in 0..4 {
        damage_bytes(u, &mut bytes)?;
    }
    let mut rest = &bytes[..];
    let mut input = SnapshotReader::new(&mut rest);
    let read = input.read::<Value>().and_then(|value| {
        while input.read_pair()?.is_some() {}
        input.read_directory(&loaded).map(|()| value)
    });
    assert!(bytes != intact || read.as_ref().is_ok_and(|it| *it == value));
    let entries = fs::read_dir(root.path()).expect("a good disk");
    let mut paths = entries.map(|entry| entry.expect("a good disk").path());
    assert!(paths.all(|path| path == saved || path == loaded));
    reached.add("snapshot read", read.is_ok());
    reached.add("snapshot refused", read.is_err());
    Ok(())
}
