//! Owner, mode, size, times, and extended attributes.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::time::{Duration, SystemTime};

use crate::client::Field::{Long, Name, Word};
use crate::client::{Client, INVAL, OPNOTSUPP, ROOT, host_file_mode, u32_at, u64_at};

#[test]
fn attributes_match_host() {
    let mut client = Client::new();
    fs::write(client.path("file"), vec![1; 5000]).unwrap();
    let fid = client.fid("file");
    let reply = client.getattr(fid).unwrap();
    let metadata = fs::metadata(client.path("file")).unwrap();
    assert_eq!(reply.len(), 153);
    let words = [21, 25, 29].map(|at| u32_at(&reply, at));
    assert_eq!(words, [metadata.mode(), metadata.uid(), metadata.gid()]);
    let longs = [33, 41, 49, 57, 65].map(|at| u64_at(&reply, at));
    let expected = [1, 0, 5000, metadata.blksize(), metadata.blocks()];
    assert_eq!(longs, expected);
    let times = [73, 81, 89, 97, 105, 113].map(|at| u64_at(&reply, at).cast_signed());
    let [atime, mtime, ctime] = [metadata.atime(), metadata.mtime(), metadata.ctime()];
    assert_eq!([times[0], times[2], times[4]], [atime, mtime, ctime]);
    assert_eq!(times[3], metadata.mtime_nsec());
}

#[test]
fn mode_size_and_times_are_set() {
    let mut client = Client::new();
    let fid = client.create(ROOT, b"file", 0o400).unwrap();
    client.write(fid, 0, b"0123456789").unwrap();
    client.setattr(fid, [8, 0, 0, 0], 4, [0; 4]).unwrap();
    assert_eq!(fs::read(client.path("file")).unwrap(), b"0123");
    client.setattr(fid, [1, 0o6751, 0, 0], 0, [0; 4]).unwrap();
    assert_eq!(
        host_file_mode(client.path("file")),
        0o751,
        "no set-user-ID from a guest"
    );
    let other = client.fid("file");
    client
        .setattr(other, [8, 0, 0, 0], 1 << 20, [0; 4])
        .unwrap();
    // Sets both times to given values, then the second to now.
    client
        .setattr(fid, [0x1b0, 0, 0, 0], 0, [1000, 5, 2000, 6])
        .unwrap();
    let metadata = fs::metadata(client.path("file")).unwrap();
    assert_eq!(metadata.len(), 1 << 20);
    let times = [
        metadata.atime(),
        metadata.atime_nsec(),
        metadata.mtime(),
        metadata.mtime_nsec(),
    ];
    assert_eq!(times, [1000, 5, 2000, 6]);
    client.setattr(fid, [0x20, 0, 0, 0], 0, [0; 4]).unwrap();
    let metadata = fs::metadata(client.path("file")).unwrap();
    assert_eq!(metadata.atime(), 1000);
    let age = SystemTime::now().duration_since(metadata.modified().unwrap());
    assert!(age.unwrap_or_default() < Duration::from_secs(1000));
    let folder = client.setattr(ROOT, [8, 0, 0, 0], 0, [0; 4]);
    assert_eq!(folder, Err(21), "EISDIR");
    assert_eq!(
        client.setattr(fid, [0x1b0, 0, 0, 0], 0, [0, u64::MAX, 0, 0]),
        Err(INVAL)
    );
}

#[test]
fn new_files_belong_to_creator_if_permitted() {
    let mut client = Client::new();
    let ours = fs::metadata(client.folder.path()).unwrap().uid();
    let attach = [Word(9), Word(u32::MAX), Name(b""), Name(b""), Word(1234)];
    client.call(104, &attach).unwrap();
    let fields = [Word(9), Name(b"theirs"), Word(0o700), Word(4321)];
    client.call(72, &fields).unwrap();
    let metadata = fs::metadata(client.path("theirs")).unwrap();
    let expected = if ours == 0 {
        (1234, 4321)
    } else {
        (ours, metadata.gid())
    };
    assert_eq!((metadata.uid(), metadata.gid()), expected);
    let fid = client.fid("theirs");
    let given = client.setattr(fid, [6, 0, 5, 6], 0, [0; 4]);
    let metadata = fs::metadata(client.path("theirs")).unwrap();
    if ours == 0 {
        assert_eq!((metadata.uid(), metadata.gid()), (5, 6));
    } else {
        assert_eq!(given, Err(1), "EPERM");
    }
}

#[test]
fn user_xattrs_are_set_listed_and_removed() {
    let mut client = Client::new();
    let fid = client.create(ROOT, b"file", 0o600).unwrap();
    let mut set = |name: &[u8], value: &[u8], length: u64| {
        let (new, _) = client.walk(fid, &[]).unwrap();
        client.call(32, &[Word(new), Name(name), Long(length), Word(0)])?;
        if !value.is_empty() {
            client.write(new, 0, value)?;
        }
        client.clunk(new)
    };
    test_support::require!("xattr", set(b"user.colour", b"green", 5) != Err(OPNOTSUPP));
    set(b"user.shape", b"round", 5).unwrap();
    assert_eq!(
        set(b"user.shape", b"ro", 5),
        Err(INVAL),
        "not all of it came"
    );
    assert_eq!(
        set(b"user.shape", b"rounder", 5),
        Err(INVAL),
        "too much came"
    );
    assert_eq!(set(b"user.shape", b"", 1 << 40), Err(28), "ENOSPC");
    assert_eq!(set(b"security.capability", b"x", 1), Err(OPNOTSUPP));
    set(b"user.shape", b"", 0).unwrap();
    let mut get = |name: &[u8]| {
        let fields = [Word(fid), Word(500), Name(name)];
        let length = u64_at(&client.call(30, &fields)?, 0);
        let value = client.read(500, 0, 1000)?;
        assert_eq!(value.len() as u64, length);
        client.clunk(500)?;
        Ok::<_, u32>(value)
    };
    assert_eq!(get(b"user.colour").unwrap(), b"green");
    assert_eq!(get(b"user.shape"), Err(61), "ENODATA");
    assert_eq!(get(b"").unwrap(), b"user.colour\0");
    assert_eq!(get(b"trusted.x"), Err(OPNOTSUPP));
}

#[test]
fn statfs_describes_file_system() {
    let mut client = Client::new();
    let reply = client.call(8, &[Word(ROOT)]).unwrap();
    assert_eq!(reply.len(), 60);
    assert_eq!(u32_at(&reply, 0), 0x0102_1997);
    let [blocks, free] = [8, 16].map(|at| u64_at(&reply, at));
    assert!(blocks >= free && u32_at(&reply, 4) > 0);
    assert_eq!(u32_at(&reply, 56), 255);
}

/// A sandbox often has only one user. `chown` to another then fails with `EINVAL`, not `EPERM`.
#[test]
#[ignore = "system test"]
fn unknown_uid_can_create_files() {
    const INSIDE: &str = "IN_A_SMALL_USER_NAMESPACE";
    if std::env::var_os(INSIDE).is_some() {
        let mut client = Client::new();
        let file = client.create(ROOT, b"file", 0o640).unwrap();
        client.write(file, 0, b"text").unwrap();
        assert_eq!(fs::read(client.path("file")).unwrap(), b"text");
        assert_eq!(host_file_mode(client.path("file")), 0o640);
        let fields = [Word(ROOT), Name(b"folder"), Word(0o700), Word(0)];
        client.call(72, &fields).unwrap();
        assert!(client.path("folder").is_dir());
        return;
    }
    let alone = ["-U", "--map-user=1000"];
    test_support::require!(program "unshare");
    let probe = Command::new("unshare").args(alone).arg("true").output();
    test_support::require!("user-namespaces", probe.unwrap().status.success());
    let test = "attributes::unknown_uid_can_create_files";
    let output = Command::new("unshare")
        .args(alone)
        .arg(std::env::current_exe().unwrap())
        .args(["--include-ignored", "--exact", test])
        .env(INSIDE, "1")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && text.contains("1 passed"),
        "{text}"
    );
}
