//! Files and directories, created and read by either side.

use std::fs;
use std::os::unix::fs::MetadataExt;

use crate::client::Field::{Long, Name, Word};
use crate::client::{BADF, Client, Entry, INVAL, PROTO, ROOT, host_file_mode, u32_at, u64_at};

#[test]
fn host_and_guest_see_each_others_writes() {
    let mut client = Client::new();
    fs::write(client.path("of the host"), "Grüße").unwrap();
    let fid = client.fid("of the host");
    assert_eq!(client.read(fid, 0, 100), Err(BADF), "not open yet");
    client.lopen(fid, 0).unwrap();
    assert_eq!(client.read(fid, 0, 100).unwrap(), "Grüße".as_bytes());
    assert_eq!(client.read(fid, 5, 1).unwrap(), [0x9f]);
    assert!(client.read(fid, 100, 1).unwrap().is_empty());

    let fid = client.create(ROOT, b"of the guest", 0o640).unwrap();
    assert_eq!(client.write(fid, 0, b"0123456789"), Ok(10));
    assert_eq!(client.write(fid, 3, b"abc"), Ok(3));
    assert_eq!(client.read(fid, 2, 5).unwrap(), b"2abc6");
    client.call(50, &[Word(fid), Word(0)]).unwrap();
    client.call(50, &[Word(fid), Word(1)]).unwrap();
    client.clunk(fid).unwrap();
    assert_eq!(client.clunk(fid), Err(BADF));
    assert_eq!(
        fs::read(client.path("of the guest")).unwrap(),
        b"012abc6789"
    );
    assert_eq!(host_file_mode(client.path("of the guest")), 0o640);
}

#[test]
fn messages_respect_msize() {
    let mut client = Client::new();
    fs::write(client.path("long"), vec![7; 20_000]).unwrap();
    let fid = client.fid("long");
    client.lopen(fid, 0).unwrap();
    assert_eq!(client.read(fid, 0, u32::MAX).unwrap().len(), 8192 - 11);
    assert_eq!(client.version(u32::MAX), 512 * 1024);
    assert_eq!(
        client.read(fid, 0, 1),
        Err(BADF),
        "a new session has no fids"
    );
    assert_eq!(
        client.call(100, &[Word(100), Name(b"9P2000.L")]),
        Err(INVAL)
    );
    let other = client.call(100, &[Word(8192), Name(b"9P2000.u")]).unwrap();
    assert_eq!(other[4..], *b"\x07\x00unknown");
}

#[test]
fn ten_thousand_entries_are_listed_once_each() {
    let mut client = Client::new();
    for index in 0..10_000 {
        fs::write(client.path(&format!("{index:05}")), "").unwrap();
    }
    let (fid, _) = client.walk(ROOT, &[]).unwrap();
    client.lopen(fid, 0o200_000).unwrap();
    let entries = client.list(fid);
    assert_eq!(entries.len(), 10_000);
    for (index, Entry(name, _, kind)) in entries.iter().enumerate() {
        assert_eq!(
            (name.as_slice(), *kind),
            (format!("{index:05}").as_bytes(), 8)
        );
    }
    // Lists the directory again from the start, after changes.
    fs::remove_file(client.path("00000")).unwrap();
    assert_eq!(client.list(fid).len(), 9_999);
    assert_eq!(
        client.call(40, &[Word(fid), Long(0), Word(10)]),
        Err(INVAL),
        "no room for one"
    );
}

#[test]
fn readdir_inode_numbers_match_files() {
    let mut client = Client::new();
    fs::create_dir(client.path("folder")).unwrap();
    fs::write(client.path("file"), "").unwrap();
    std::os::unix::fs::symlink("file", client.path("link")).unwrap();
    let (fid, _) = client.walk(ROOT, &[]).unwrap();
    client.lopen(fid, 0).unwrap();
    let inode = |name: &str| fs::symlink_metadata(client.path(name)).unwrap().ino();
    let expected = [
        Entry(b"file".into(), inode("file"), 8),
        Entry(b"folder".into(), inode("folder"), 4),
        Entry(b"link".into(), inode("link"), 10),
    ];
    assert_eq!(client.list(fid), expected);
    for Entry(name, inode, _) in expected {
        let (fid, _) = client.walk(ROOT, &[&name]).unwrap();
        assert_eq!(u64_at(&client.getattr(fid).unwrap(), 13), inode);
    }
}

#[test]
fn unlinked_file_stays_open() {
    let mut client = Client::new();
    let fid = client.create(ROOT, b"file", 0o600).unwrap();
    client.write(fid, 0, b"still here").unwrap();
    client.unlink(ROOT, b"file", 0).unwrap();
    assert!(!client.path("file").exists());
    assert_eq!(client.read(fid, 0, 100).unwrap(), b"still here");
    assert_eq!(u64_at(&client.getattr(fid).unwrap(), 33), 0, "no links");
}

#[test]
fn create_opens_existing_host_file() {
    let mut client = Client::new();
    fs::write(client.path("file"), "of the host").unwrap();
    let fid = client.create(ROOT, b"file", 0o600).unwrap();
    assert_eq!(client.read(fid, 0, 100).unwrap(), b"of the host");
    let (fid, _) = client.walk(ROOT, &[]).unwrap();
    let exclusive = [Word(fid), Name(b"file"), Word(0o202), Word(0o600), Word(0)];
    assert_eq!(client.call(14, &exclusive), Err(17));
}

#[test]
fn locks_are_local_to_guest() {
    let mut client = Client::new();
    let fid = client.create(ROOT, b"file", 0o600).unwrap();
    let kind = crate::client::Field::Byte;
    let lock = [
        Word(fid),
        kind(1),
        Word(0),
        Long(5),
        Long(6),
        Word(7),
        Name(b"me"),
    ];
    assert_eq!(client.call(52, &lock), Ok(vec![0]));
    let query = [Word(fid), kind(1), Long(5), Long(6), Word(7), Name(b"me")];
    let reply = client.call(54, &query).unwrap();
    assert_eq!((reply[0], u64_at(&reply, 1), u64_at(&reply, 9)), (2, 5, 6));
    assert_eq!((u32_at(&reply, 17), &reply[21..]), (7, &b"\x02\x00me"[..]));
}

#[test]
fn malformed_message_is_an_error() {
    let mut client = Client::new();
    assert_eq!(client.call(24, &[Word(0)]), Err(PROTO), "too short");
    assert_eq!(client.call(110, &[Word(0)]), Err(PROTO));
    let long = [Word(0), Long(0), Word(u32::MAX)];
    assert_eq!(
        client.call(118, &long),
        Err(PROTO),
        "data that is not there"
    );
    for kind in [0, 6, 98, 102, 124, 254, 255] {
        assert_eq!(
            client.call(kind, &[]),
            Err(crate::client::OPNOTSUPP),
            "{kind}"
        );
    }
}
