//! Private shares whose write-back was killed, once in each phase of its journal.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use virtio_fs::Directory;

use crate::archive::{Unpacked, unpack};

/// The contents of files, by their paths.
type Files = BTreeMap<String, String>;

#[test]
fn killed_among_its_removals() {
    assert_nothing_is_lost(&recover("removing"), "removing");
}

#[test]
fn killed_among_its_additions() {
    assert_nothing_is_lost(&recover("adding"), "adding");
}

#[test]
fn killed_after_its_commit_point() {
    let data = recover("committed");
    assert_eq!(read_files(&data.path("committed")), after_the_run());
}

fn before_the_run() -> Files {
    files([
        ("edited", "the host's text\n"),
        ("gone", "removed by the guest\n"),
        ("gone too", "also removed by the guest\n"),
        ("untouched", "nobody changes this\n"),
    ])
}

fn written_by_the_guest() -> Files {
    files([
        ("edited", "the guest's longer text\n"),
        ("new/inner", "in a new directory\n"),
        ("report", "a new file\n"),
    ])
}

fn after_the_run() -> Files {
    let mut files = before_the_run();
    files.retain(|path, _| !path.starts_with("gone"));
    files.extend(written_by_the_guest());
    files
}

fn files<const N: usize>(files: [(&str, &str); N]) -> Files {
    let owned = files.map(|(path, text)| (path.into(), text.into()));
    owned.into()
}

fn recover(share: &str) -> Unpacked {
    let data = unpack("d621f630/write-backs.tar.xz", &[share]);
    let directory = Directory::open(data.path(share), false).unwrap();
    let warnings = directory.finish_write_backs().unwrap();
    let is_reported = warnings.iter().any(|text| text.contains("interrupted"));
    assert!(is_reported, "{warnings:?}");
    let mut leftovers = data.names(share);
    leftovers.retain(|name| name.starts_with(".write-back"));
    assert!(leftovers.is_empty(), "{leftovers:?}");
    data
}

/// The manual promises that the share gets all of the guest's changes, or none and keeps them.
fn assert_nothing_is_lost(data: &Unpacked, share: &str) {
    let share = data.path(share);
    let mut found = read_files(&share);
    if found == after_the_run() {
        return;
    }
    found.retain(|path, _| !path.starts_with("guest-changes-1/"));
    assert_eq!(found, before_the_run());
    let kept = read_files(&share.join("guest-changes-1/files"));
    assert_eq!(kept, written_by_the_guest());
}

fn read_files(directory: &Path) -> Files {
    let mut files = Files::new();
    for entry in fs::read_dir(directory).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        if entry.file_type().unwrap().is_dir() {
            for (path, text) in read_files(&entry.path()) {
                files.insert(format!("{name}/{path}"), text);
            }
        } else {
            files.insert(name, fs::read_to_string(entry.path()).unwrap());
        }
    }
    files
}
