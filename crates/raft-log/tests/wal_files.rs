//! Tests the WAL on a real file system.
use std::fs;
use std::path::Path;
use std::process::Command;

use durable_files::FileLock;
use raft_log::wal::{Damage, Files, Recovery, Storage, StorageError, Wal, WalError};
use raft_log::{Entry, Membership, Payload, PersistentState, Position, Write};

const FIRST_POSITION: Position = Position { term: 1, index: 1 };

#[test]
fn directory_persists_log_and_detects_corruption() {
    let directory = tempfile::tempdir().expect("a directory");
    let entry = create_log(directory.path());
    let files = || Files::new(directory.path());
    let (_, recovery) = Wal::open(files(), 1 << 16).expect("a log");
    assert!(recovery.is_intact());
    assert_eq!(recovery.boot.entries, [entry]);

    flip_command(directory.path());
    let (_, recovery) = Wal::open(files(), 1 << 16).expect("a log");
    assert!(recovery.boot.entries.is_empty());
    assert_eq!(recovery.boot.hard_state.floor, FIRST_POSITION);
    assert!(recovery.damage.contains(&Damage::Corrupt {
        sequence: 2,
        at: FIRST_POSITION
    }));
    assert_eq!(
        Wal::create(files(), 1 << 16, &PersistentState::joining()).map(|_| ()),
        Err(WalError::Exists)
    );
}

#[test]
fn unrelated_files_are_preserved() {
    let directory = tempfile::tempdir().expect("a directory");
    fs::write(directory.path().join("notes.log"), "not ours").expect("a file");
    let files = Files::new(directory.path());
    assert_eq!(Recovery::read(&files), Err(WalError::Empty));
    Wal::create(files, 1 << 16, &PersistentState::joining()).expect("no log yet");
    assert!(directory.path().join("notes.log").exists());
}

/// Takes the lock as another process does, through a descriptor of its own.
fn lock_as_other_process(directory: &Path) -> std::io::Result<FileLock> {
    FileLock::try_acquire(&directory.join("raft-log.lock"))
}

#[test]
fn second_process_can_read_the_log_but_not_write_it() {
    let directory = tempfile::tempdir().unwrap();
    let entry = create_log(directory.path());
    let files = || Files::new(directory.path());
    let other = lock_as_other_process(directory.path()).unwrap();
    let error = Wal::open(files(), 1 << 16).unwrap_err();
    assert_eq!(error, StorageError::IN_USE.into());
    assert!(error.to_string().contains("another writer"), "{error}");
    let created = Wal::create(files(), 1 << 16, &PersistentState::joining());
    assert_eq!(created.unwrap_err(), error);
    assert_eq!(Recovery::read(&files()).unwrap().boot.entries, [entry]);
    assert_eq!(files().list().unwrap().len(), 2, "one segment, and no lock");

    drop(other);
    let _wal = Wal::open(files(), 1 << 16).unwrap();
    lock_as_other_process(directory.path()).unwrap_err();
}

#[test]
fn reopening_in_one_process_ends_the_older_wal() {
    let directory = tempfile::tempdir().unwrap();
    let (files, boot) = (|| Files::new(directory.path()), PersistentState::joining());
    let commit = |wal: &mut Wal<Files>| wal.append(Write::default()).and_then(|()| wal.sync());
    let mut old = Wal::create(files(), 1 << 16, &boot).unwrap();
    let refused = Wal::create(files(), 1 << 16, &boot);
    assert_eq!(refused.unwrap_err(), WalError::Exists);
    commit(&mut old).unwrap();

    let (mut new, _) = Wal::open(files(), 1 << 16).unwrap();
    assert_eq!(commit(&mut old), Err(StorageError::IN_USE.into()));
    drop(old);
    commit(&mut new).unwrap();
    let (mut new, _) = Wal::open(new.into_storage(), 1 << 16).unwrap();
    commit(&mut new).unwrap();
    lock_as_other_process(directory.path()).unwrap_err();
    drop(new);
    lock_as_other_process(directory.path()).unwrap();
}

#[cfg(unix)]
#[test]
fn writer_stops_when_its_lock_file_is_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let files = Files::new(directory.path());
    let mut wal = Wal::create(files, 1 << 16, &PersistentState::joining()).unwrap();
    let mut commit = || wal.append(Write::default()).and_then(|()| wal.sync());
    commit().unwrap();
    fs::remove_file(directory.path().join("raft-log.lock")).unwrap();
    assert_eq!(commit(), Err(StorageError::IN_USE.into()));
}

#[test]
fn inspect_reports_lost_data() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().to_str().expect("a name");
    assert_eq!(inspect(&["inspect", path]).0, Some(2));
    assert_eq!(inspect(&["inspect", "/no/such/directory"]).0, Some(2));
    assert_eq!(inspect(&["inspect"]).0, Some(2));
    assert_eq!(inspect(&["repair", path]).0, Some(2));
    create_log(directory.path());
    let (code, text) = inspect(&["inspect", path]);
    assert_eq!(code, Some(0));
    assert!(text.contains("everything acknowledged is there"), "{text}");
    flip_command(directory.path());
    let (code, text) = inspect(&["inspect", path]);
    assert_eq!(code, Some(1));
    assert!(
        text.contains("lost: record 2 is corrupt (entry 1 of term 1)"),
        "{text}"
    );
    assert!(
        text.contains("to come back from the others: entries 1 to 1"),
        "{text}"
    );
}

fn inspect(arguments: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_raft-wal"))
        .args(arguments)
        .output();
    let output = output.expect("a command that starts");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    (output.status.code(), text)
}

/// Creates a log with one entry.
fn create_log(directory: &Path) -> Entry {
    let persisted = PersistentState::bootstrap(Membership::of([1, 2, 3]));
    let mut wal = Wal::create(Files::new(directory), 1 << 16, &persisted).expect("a new directory");
    let entry = Entry {
        at: FIRST_POSITION,
        payload: Payload::Command(b"hello".as_slice().into()),
    };
    let write = Write {
        ticket: 1,
        entries: [entry.clone()].into(),
        ..Write::default()
    };
    wal.append(write).expect("a write");
    assert_eq!(wal.sync(), Ok(Some(1)));
    entry
}

fn flip_command(directory: &Path) {
    let path = directory.join("0000000000000000.log");
    let mut bytes = fs::read(&path).expect("a segment");
    let hello = bytes.windows(5).position(|window| window == b"hello");
    bytes[hello.expect("the command")] ^= 1;
    fs::write(&path, bytes).expect("a segment");
}

#[cfg(unix)]
#[test]
fn only_the_owner_can_read_the_log() {
    use std::os::unix::fs::PermissionsExt;

    let directory = tempfile::tempdir().expect("a directory");
    create_log(directory.path());
    let names = Files::new(directory.path()).list().expect("a listing");
    assert!(!names.is_empty());
    for name in names {
        let file = directory.path().join(&name).metadata().expect("a file");
        assert_eq!(file.permissions().mode() & 0o777, 0o600, "{name}");
    }
}
