//! Tests the `Storage` contract, and recovery from corrupt files.
use std::fmt::Debug;
use std::fs;

use chandy_lamport::manifest::{File, Part, Task};
use chandy_lamport::recovery::SkipReason;
use chandy_lamport::{Directory, Manifest, Schedule, SnapshotId, Storage, recover};

#[cfg(feature = "s3")]
#[path = "../../parts/internal/blocking-store/tests/s3_server/mod.rs"]
mod s3_server;

#[cfg(feature = "object-store")]
mod objects {
    use std::sync::Arc;

    use chandy_lamport::storage::ObjectStorage;
    use chandy_lamport::{Manifest, Schedule, SnapshotId, Storage, recover, savepoint};
    use object_store::local::LocalFileSystem;
    use object_store::memory::InMemory;

    #[cfg(feature = "s3")]
    #[test]
    fn object_stores_may_limit_requests_and_rights() {
        use super::s3_server::{Fault, Operation, Server};

        let server = Server::start();
        server.limit_rights_to("job/");
        let at = |url| ObjectStorage::at(url, server.variables()).unwrap();
        super::check_put_read_delete(&mut at("s3://bucket/job/a"));
        super::check_corrupt_snapshots_are_skipped(&mut at("s3://bucket/job/b"));

        let (mut storage, state) = (at("s3://bucket/job"), b"123456789".repeat(1 << 20));
        storage.put("state", &state).unwrap();
        assert!(storage.read("state").unwrap().unwrap() == state);
        // A file that exists but is denied must not look missing, or recovery would skip it.
        server.fail(Operation::Get, "state", 1, Fault::Status(403));
        storage.read("state").unwrap_err();
        server.fail(Operation::Delete, "state", 1, Fault::Status(403));
        storage.delete("state").unwrap_err();
        server.fail(Operation::UploadPart, "next", 1, Fault::Status(400));
        storage.put("next", &state).unwrap_err();
        assert_eq!(storage.names().unwrap(), ["state"]);
        assert_eq!(server.open_uploads(), 0);
    }

    #[test]
    fn object_stores_stop_a_job_that_another_has_replaced() {
        let mut first = ObjectStorage::new(Arc::new(InMemory::new()), "job".into());
        let mut second = first.clone();
        let first_lock = first.lock_for_job().unwrap();
        first.put("state", b"first").unwrap();
        let _second_lock = second.lock_for_job().unwrap();
        second.put("state", b"second").unwrap();
        for result in [first.put("state", b"late"), first.clone().delete("state")] {
            let error = result.unwrap_err().to_string();
            assert!(error.contains("another job has taken over"), "{error}");
        }
        assert_eq!(second.read("state").unwrap().unwrap(), b"second");
        assert_eq!(second.names().unwrap(), ["state"]);
        drop(first_lock);
        first.put("savepoint", b"").unwrap();
    }

    #[test]
    fn object_stores_keep_a_late_write_from_the_files_of_the_next_job() {
        let mut job = ObjectStorage::new(Arc::new(InMemory::new()), "job".into());
        let mut operator = job.clone();
        let mut network = job.clone();
        let name = |id| Manifest::name(SnapshotId(id));
        let bytes = |id, key_groups| {
            let parts = Vec::new();
            let manifest = Manifest {
                id,
                key_groups,
                parts,
            };
            manifest.to_bytes()
        };
        let _lock = job.lock_for_job().unwrap();
        job.put(&name(1), &bytes(1, 1)).unwrap();
        savepoint::create(&mut operator, "old").unwrap();
        assert!(savepoint::restore(&mut operator, "misspelt").is_err());

        // The job has sent the manifest of snapshot 2, which arrives only after the restore.
        job.put(&name(2), &bytes(2, 2)).unwrap();
        network.delete(&name(2)).unwrap();
        savepoint::restore(&mut operator, "old").unwrap();
        network.put(&name(2), &bytes(2, 2)).unwrap();

        let recovered = recover(&operator, &Schedule::every(1)).unwrap();
        assert_eq!(recovered.manifest.unwrap().key_groups, 1);
        assert_eq!(operator.names().unwrap().len(), 4);
    }

    #[test]
    fn object_stores_satisfy_storage_contract() {
        for check in [
            super::check_put_read_delete,
            super::check_foreign_files_are_preserved,
            super::check_corrupt_snapshots_are_skipped,
        ] {
            check(&mut ObjectStorage::new(
                Arc::new(InMemory::new()),
                "jobs/first".into(),
            ));
            let directory = tempfile::tempdir().unwrap();
            let store = LocalFileSystem::new_with_prefix(directory.path()).expect("a directory");
            check(&mut ObjectStorage::new(
                Arc::new(store.with_fsync(true)),
                "job".into(),
            ));
        }
    }
}

/// Writes a snapshot that has one task and one state file.
fn write<S: Storage<Error: Debug>>(storage: &mut S, id: u64) -> Manifest {
    let (name, bytes) = (format!("state-0.0-{id}"), id.to_le_bytes());
    storage.put(&name, &bytes).unwrap();
    let part = Part {
        state: vec![File::of(name, SnapshotId(id), &bytes)],
        ..Part::default()
    };
    let task = Task {
        operator: 0,
        subtask: 0,
    };
    let manifest = Manifest {
        id,
        key_groups: 1,
        parts: vec![(task, part)],
    };
    let name = Manifest::name(SnapshotId(id));
    storage.put(&name, &manifest.to_bytes()).unwrap();
    manifest
}

/// Cleanup after recovery deletes only the job's own older snapshots.
fn check_foreign_files_are_preserved<S: Storage<Error: Debug>>(storage: &mut S) {
    let foreign = [
        "input.csv",
        "notes-2026.txt",
        "x-4611686018427387903",
        "state-0.0-1.bak",
    ];
    for name in foreign {
        storage.put(name, b"theirs").unwrap();
    }
    let clean = |storage: &mut S| {
        let recovered = recover(storage, &Schedule::every(1)).unwrap();
        let names = storage.names().unwrap();
        for name in recovered.obsolete_files(&names) {
            storage.delete(name).unwrap();
        }
        recovered
    };
    // Without a manifest, this file may belong to another job and must not be deleted.
    storage.put("state-0.0-1", b"half").unwrap();
    assert_eq!(clean(storage).manifest, None);
    assert_eq!(
        storage.read("state-0.0-1").unwrap().as_deref(),
        Some(&b"half"[..])
    );
    let last = clean(storage).last.0;
    assert!(last < 1 << 61, "there are numbers left after {last}");
    for id in [last + 1, last + 2] {
        write(storage, id);
    }
    storage.put("state-7.0-1", b"another job's").unwrap();
    assert_eq!(
        clean(storage).manifest.map(|found| found.id),
        Some(last + 2)
    );
    let mut names = storage.names().unwrap();
    names.sort_unstable();
    let own = [
        Manifest::name(SnapshotId(last + 2)),
        format!("state-0.0-{}", last + 2),
        "state-7.0-1".into(),
    ];
    let mut expected: Vec<_> = foreign.map(str::to_owned).into_iter().chain(own).collect();
    expected.sort_unstable();
    assert_eq!(names, expected);
}

fn check_put_read_delete<S: Storage<Error: Debug>>(storage: &mut S) {
    assert!(storage.names().unwrap().is_empty());
    assert_eq!(storage.read("state-1").unwrap(), None);
    storage.put("state-1", b"one").unwrap();
    storage.put("state-1", b"two").unwrap();
    let read = storage.read("state-1").unwrap();
    assert_eq!(read.as_deref(), Some(&b"two"[..]));
    assert_eq!(storage.names().unwrap(), ["state-1"]);
    storage.delete("state-1").unwrap();
    storage.delete("state-1").unwrap();
    assert!(storage.names().unwrap().is_empty());
}

/// Damages three snapshots with a truncated manifest, a missing file and a corrupt file. Recovery
/// must skip all three and find the newest valid snapshot.
fn check_corrupt_snapshots_are_skipped<S: Storage<Error: Debug>>(storage: &mut S) {
    let written: Vec<_> = (1..=4).map(|id| write(storage, id)).collect();
    let newest = Manifest::name(SnapshotId(4));
    let bytes = storage.read(&newest).unwrap().unwrap();
    storage.put(&newest, &bytes[..bytes.len() - 1]).unwrap();
    storage.delete("state-0.0-3").unwrap();
    storage.put("state-0.0-2", b"12345678").unwrap();
    let recovered = recover(storage, &Schedule::every(1)).unwrap();
    assert_eq!(recovered.manifest.as_ref(), written.first());
    assert_eq!(recovered.last, SnapshotId(4));
    let skipped: Vec<_> = recovered
        .skipped
        .iter()
        .map(|(id, reason)| (id.0, reason))
        .collect();
    assert!(
        matches!(
            skipped[..],
            [
                (4, SkipReason::Manifest(_)),
                (3, SkipReason::Missing(_)),
                (2, SkipReason::Damaged(_))
            ]
        ),
        "{skipped:?}"
    );
}

#[test]
fn directory_satisfies_storage_contract() {
    for check in [
        check_put_read_delete,
        check_foreign_files_are_preserved,
        check_corrupt_snapshots_are_skipped,
    ] {
        let directory = tempfile::tempdir().unwrap();
        let foreign = directory.path().join("lost+found/deep");
        fs::create_dir_all(&foreign).unwrap();
        check(&mut Directory::open(directory.path()).unwrap());
        assert!(foreign.exists());
    }
}

/// A job on another host of an NFS server holds only the lock on the file.
#[test]
fn job_on_another_host_excludes_and_is_excluded() {
    let directory = tempfile::tempdir().unwrap();
    let storage = Directory::open(directory.path()).unwrap();
    let other_host = || durable_files::FileLock::try_acquire(&directory.path().join(".job.lock"));
    let lock = storage.lock_for_job().unwrap();
    other_host().unwrap_err();
    assert!(storage.names().unwrap().is_empty());
    drop(lock);
    let _held = other_host().unwrap();
    let error = storage.lock_for_job().unwrap_err().to_string();
    assert!(error.contains("in use by another job"), "{error}");
}

#[test]
fn missing_directory_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let storage = Directory::open(&directory.path().join("gone")).unwrap();
    fs::remove_dir(directory.path().join("gone")).unwrap();
    assert!(recover(&storage, &Schedule::every(1)).is_err());
}

#[test]
fn unusable_file_is_not_reported_as_missing() {
    let directory = tempfile::tempdir().unwrap();
    let mut storage = Directory::open(directory.path()).unwrap();
    fs::create_dir(directory.path().join("a")).unwrap();
    assert!(storage.is_lasting());
    storage.read("a").unwrap_err();
    storage.delete("a").unwrap_err();
}

#[cfg(unix)]
#[test]
fn only_the_owner_can_read_snapshots() {
    use std::os::unix::fs::PermissionsExt;

    let parent = tempfile::tempdir().unwrap();
    let path = parent.path().join("snapshots");
    Directory::open(&path)
        .unwrap()
        .put("state", b"secret")
        .unwrap();
    let mode = |path: &std::path::Path| path.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&path), 0o700);
    assert_eq!(mode(&path.join("state")), 0o600);
}
