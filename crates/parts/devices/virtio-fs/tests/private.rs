//! Tests a private directory with streams of changes, encoded as the README describes.

mod disk;
mod guest;
mod model;
mod neighbours;
mod seeds;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use virtio_fs::WriteBackError;

use guest::{DIRECTORY, FILE, Guest, record};

fn entry(name: &str, mode: u32, size: usize) -> Vec<u8> {
    guest::Entry::new(name, mode, size).encode()
}

fn file(name: &str) -> Vec<u8> {
    [entry(name, FILE | 0o644, 3), record(2, 0, b"new")].concat()
}

fn directory(name: &str, entries: &[u8]) -> Vec<u8> {
    let entry = entry(name, DIRECTORY | 0o755, 0);
    [&entry, entries, &record(3, 0, b"")].concat()
}

/// Sends `stream` in writes of `step` bytes, and applies it.
fn write_back(path: &Path, stream: &[u8], step: usize) -> Vec<WriteBackError> {
    let mut guest = Guest::start(path);
    assert_eq!(guest.ask(9, 1, &[0o755], b"direct\0"), Err(30), "MKDIR");
    guest.send(stream, step);
    guest.server.apply_changes(&mut || {})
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
        matches!(
            errors[..],
            [WriteBackError::Conflict(..), WriteBackError::Left(_)]
        ),
        "{errors:?}"
    );
    fs::remove_dir(outside.path()).unwrap();
}
