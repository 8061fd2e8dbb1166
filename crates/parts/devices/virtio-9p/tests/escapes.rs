//! Tests that attempts to escape from the shared directory fail.

use std::fs;
use std::os::unix::fs::symlink;

use tempfile::TempDir;
use virtio_9p::{Folder, FolderError};

use crate::client::Field::{Name, Word};
use crate::client::{ACCES, Client, INVAL, NOENT, NOTDIR, ROOT};

/// Creates a shared directory, and a secret file next to it that the guest must not reach.
fn share_with_secret_outside() -> (TempDir, Client) {
    let outside = tempfile::tempdir().unwrap();
    fs::write(outside.path().join("secret"), "secret").unwrap();
    let share = tempfile::tempdir_in(outside.path()).unwrap();
    fs::create_dir(share.path().join("inner")).unwrap();
    (outside, Client::open(share, false))
}

#[test]
fn path_traversal_is_rejected() {
    let (outside, mut client) = share_with_secret_outside();
    let absolute = outside.path().join("secret");
    let absolute = absolute.to_str().unwrap().as_bytes();
    let inner = client.fid("inner");
    let names: [&[u8]; 9] = [
        b"..",
        b".",
        b"",
        b"/",
        b"../secret",
        absolute,
        b"inner/../../secret",
        b"secret\0",
        b"inner/x",
    ];
    for name in names {
        let refused = Err(INVAL);
        for folder in [ROOT, inner] {
            assert_eq!(client.walk(folder, &[name]).map(|_| ()), refused);
            assert_eq!(client.create(folder, name, 0o600).map(|_| ()), refused);
            assert_eq!(client.mkdir(folder, name, 0o700).map(|_| ()), refused);
            assert_eq!(client.symlink(folder, name, b"x").map(|_| ()), refused);
            assert_eq!(client.unlink(folder, name, 0).map(|_| ()), refused);
            assert_eq!(client.unlink(folder, name, 0x200).map(|_| ()), refused);
            let moved = client.rename((folder, name), (folder, b"x"));
            assert_eq!(moved.map(|_| ()), refused);
            let moved = client.rename((ROOT, b"inner"), (folder, name));
            assert_eq!(moved.map(|_| ()), refused);
            let linked = client.call(70, &[Word(folder), Word(folder), Name(name)]);
            assert_eq!(linked.map(|_| ()), refused);
        }
    }
    // The walk stops halfway.
    let (_, qids) = client
        .walk(ROOT, &[b"inner", b"..", b"..", b"secret"])
        .unwrap();
    assert_eq!(qids[..2], [1, 0]);
    assert_eq!(fs::read(outside.path().join("secret")).unwrap(), b"secret");
}

#[test]
fn server_never_follows_symlinks() {
    let (outside, mut client) = share_with_secret_outside();
    symlink(outside.path(), client.path("out")).unwrap();
    symlink("../secret", client.path("inner/secret")).unwrap();
    symlink("/proc/self/root", client.path("magic")).unwrap();
    assert_eq!(
        client.walk(ROOT, &[b"magic", b"etc"]).unwrap().1[..2],
        [1, 0]
    );
    let out = client.fid("out");
    assert_eq!(client.walk(out, &[b"secret"]), Err(NOTDIR));
    assert_eq!(client.lopen(out, 0), Err(ACCES));
    assert_eq!(client.create(out, b"new", 0o600), Err(NOTDIR));
    assert_eq!(client.mkdir(out, b"new", 0o700), Err(NOTDIR));
    assert_eq!(client.unlink(out, b"secret", 0), Err(NOTDIR));
    let link = client.fid("inner/secret");
    assert_eq!(client.lopen(link, 1), Err(ACCES));
    let truncated = client.setattr(link, [8, 0, 0, 0], 0, [0; 4]);
    assert_eq!(truncated, Err(ACCES));
    // Change the link's mode and times, which must not affect the link's target.
    let _ = client.setattr(link, [1, 0o777, 0, 0], 0, [0; 4]);
    client
        .setattr(link, [0x1b0, 0, 0, 0], 0, [1, 0, 1, 0])
        .unwrap();
    let inner = client.fid("inner");
    assert_eq!(client.create(inner, b"secret", 0o600), Err(ACCES));
    let secret = fs::metadata(outside.path().join("secret")).unwrap();
    assert_eq!(secret.len(), 6);
    assert_ne!(
        crate::client::host_file_mode(outside.path().join("secret")),
        0o777
    );
    assert!(secret.modified().unwrap().elapsed().unwrap().as_secs() < 1000);
}

#[test]
fn subdirectory_can_be_attached() {
    let (_outside, mut client) = share_with_secret_outside();
    fs::write(client.path("inner/file"), "").unwrap();
    client.attach(100, b"/inner/").unwrap();
    client.walk(100, &[b"file"]).unwrap();
    assert_eq!(client.attach(101, b"/inner/../.."), Err(INVAL));
    assert_eq!(client.attach(101, b"/missing"), Err(NOENT));
    assert_eq!(client.attach(100, b""), Err(crate::client::BADF), "in use");
}

#[test]
fn non_directory_share_is_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("file");
    fs::write(&file, "").unwrap();
    let missing = Folder::open(folder.path().join("x"), false).unwrap_err();
    assert!(matches!(missing, FolderError::Missing { .. }), "{missing}");
    let error = Folder::open(&file, false).unwrap_err();
    assert_eq!(error.to_string(), format!("{file:?} is not a folder"));
    assert!(matches!(error, FolderError::NotAFolder { .. }));
}
