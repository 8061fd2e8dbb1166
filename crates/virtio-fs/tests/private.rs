//! Tests a private directory with streams of changes, encoded as the README describes.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;

use virtio_fs::{Directory, Request, Server, WriteBackError};

const FILE: u64 = 0o100_644;
const DIRECTORY: u64 = 0o040_755;

fn record(kind: u64, argument: u64, body: &[u8]) -> Vec<u8> {
    [
        [kind, body.len() as u64, argument]
            .map(u64::to_le_bytes)
            .as_flattened(),
        body,
    ]
    .concat()
}

fn entry(name: &str, mode: u64, size: u64) -> Vec<u8> {
    let mut stat = [0; 18];
    (stat[2], stat[3], stat[6]) = (1, mode, size);
    record(
        1,
        0,
        &[
            stat.map(u64::to_le_bytes).as_flattened(),
            name.as_bytes(),
            &[0, 0],
        ]
        .concat(),
    )
}

fn file(name: &str) -> Vec<u8> {
    [entry(name, FILE, 3), record(2, 0, b"new")].concat()
}

fn directory(name: &str, entries: &[u8]) -> Vec<u8> {
    [&entry(name, DIRECTORY, 0), entries, &record(3, 0, b"")].concat()
}

/// Sends `stream` in writes of `step` bytes, and applies it.
fn write_back(path: &Path, stream: &[u8], step: usize) -> Vec<WriteBackError> {
    let owner = path
        .metadata()
        .map(|root| (root.uid(), root.gid()))
        .unwrap();
    let server = Directory::open(path, false)
        .unwrap()
        .with_mapped_owners(owner, (0, 0));
    let mut server = server.into_private().unwrap();
    let mut ask = |opcode, node, words: &[u64], bytes: &[u8]| {
        let words = words.iter().flat_map(|word| word.to_le_bytes());
        let (arguments, mut reply) = (Vec::from_iter(words.chain(bytes.to_vec())), Vec::new());
        server
            .handle(Request::new(opcode, node, &arguments), &mut reply)
            .map(|()| reply)
    };
    assert_eq!(ask(9, 1, &[0o755], b"direct\0"), Err(30), "MKDIR");
    ask(22, 1, &[0], b"system.virtio-fs.write-back\0").unwrap();
    let found = ask(1, 1, &[], b".virtio-fs-changes\0").unwrap();
    let channel = u64::from_le_bytes(*found.first_chunk().unwrap());
    for (offset, part) in (0..).step_by(step).zip(stream.chunks(step)) {
        let _ = ask(16, channel, &[0, offset, part.len() as u64, 0, 0], part);
    }
    server.apply_changes(&mut || {})
}

#[test]
fn records_may_be_split_anywhere() {
    let stream = directory("root", &directory("d", &file("a")));
    for step in [1, 7, 24, 1000] {
        let top = tempfile::tempdir().unwrap();
        assert!(write_back(top.path(), &stream, step).is_empty());
        assert_eq!(fs::read(top.path().join("d/a")).unwrap(), b"new");
    }
}

#[test]
fn unfinished_or_invalid_stream_changes_nothing() {
    let top = tempfile::tempdir().unwrap();
    let share = top.path().join("share");
    fs::create_dir(&share).unwrap();
    let whole = directory("root", &file("a"));
    for length in 0..whole.len() {
        let errors = write_back(&share, &whole[..length], 100);
        assert!(
            matches!(errors[..], [WriteBackError::Incomplete]),
            "{errors:?}"
        );
    }
    for invalid in [
        file("../a"),
        directory("..", &file("a")),
        file("a"),
        record(2, u64::MAX, b"beyond the end"),
        record(1, 0, b"short"),
        record(1, 0, &vec![0; 2 << 20]),
        record(4, u64::MAX, b""),
        record(9, 0, b""),
        entry("deep", DIRECTORY, 0).repeat(1000),
    ] {
        let errors = write_back(
            &share,
            &directory("root", &[file("a"), invalid].concat()),
            4096,
        );
        assert!(
            matches!(errors[..], [WriteBackError::NotStored(..)]),
            "{errors:?}"
        );
    }
    fs::remove_dir(share).unwrap();
    fs::remove_dir(top.path()).unwrap();
}

#[test]
fn symbolic_link_is_not_followed() {
    let [share, outside] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    symlink(outside.path(), share.path().join("d")).unwrap();
    let errors = write_back(
        share.path(),
        &directory("root", &directory("d", &file("a"))),
        4096,
    );
    assert!(
        matches!(errors[..], [WriteBackError::Conflict(..)]),
        "{errors:?}"
    );
    fs::remove_dir(outside.path()).unwrap();
}
