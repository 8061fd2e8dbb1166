//! Creating and syncing directories.

use std::fs;
use std::path::Path;

use durable_files::{create_dir_all, sync_parent};

#[test]
fn create_dir_all_creates_missing_parents() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("a/b/c");
    create_dir_all(&dir).unwrap();
    fs::write(dir.join("file"), "kept").unwrap();
    create_dir_all(&dir).unwrap();
    assert_eq!(fs::read(dir.join("file")).unwrap(), b"kept");
    create_dir_all(&dir.join("file")).unwrap_err();
}

#[test]
fn sync_parent_accepts_a_file_name_without_directory() {
    sync_parent(Path::new("Cargo.toml")).unwrap();
}

#[cfg(unix)]
#[test]
fn missing_directory_is_not_reported_as_synced() {
    let root = tempfile::tempdir().unwrap();
    let error = durable_files::sync_dir(&root.path().join("gone")).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::NotFound);
}

/// Syncs a procfs directory, on which `fsync` fails with `EINVAL`.
#[cfg(target_os = "linux")]
#[test]
fn file_system_without_directory_sync_is_accepted() {
    durable_files::sync_dir(Path::new("/proc/self")).unwrap();
}
