//! A read-only directory: every message of the protocol, grouped by its effect.

use std::fs;

use crate::client::Field::{self, Byte, Data, Long, Name, Short, Word};
use crate::client::{Client, ROFS, ROOT, message};
use virtio_9p::Server;

fn share() -> Client {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("file"), "as it was").unwrap();
    fs::create_dir(folder.path().join("folder")).unwrap();
    Client::open(folder, true)
}

#[test]
fn read_requests_succeed_on_read_only_share() {
    let mut client = share();
    let fid = client.fid("file");
    // Open the file with every flag that a read-only share permits.
    client.lopen(fid, 0o7_566_700 & !0o1000).unwrap();
    assert_eq!(client.read(fid, 0, 100).unwrap(), b"as it was");
    client.getattr(fid).unwrap();
    client.call(8, &[Word(fid)]).unwrap();
    client.call(50, &[Word(fid), Word(0)]).unwrap();
    let lock = [
        Word(fid),
        Byte(0),
        Word(0),
        Long(0),
        Long(0),
        Word(0),
        Name(b""),
    ];
    client.call(52, &lock).unwrap();
    let (fid, _) = client.walk(ROOT, &[]).unwrap();
    client.lopen(fid, 0).unwrap();
    assert_eq!(client.list(fid).len(), 2);
    client.clunk(fid).unwrap();
}

#[test]
fn every_message_that_changes_something_is_refused() {
    let mut client = share();
    let file = client.fid("file");
    let folder = client.fid("folder");
    for flags in [1, 2, 3, 0o1000, 0o1001, 1 << 31] {
        assert_eq!(client.lopen(file, flags), Err(ROFS), "{flags:o}");
    }
    let mut refused: Vec<(u8, Vec<Field<'_>>)> = vec![
        (
            14,
            vec![Word(folder), Name(b"x"), Word(0), Word(0o600), Word(0)],
        ),
        (16, vec![Word(folder), Name(b"x"), Name(b"y"), Word(0)]),
        (
            18,
            vec![
                Word(folder),
                Name(b"x"),
                Word(0o100_600),
                Word(0),
                Word(0),
                Word(0),
            ],
        ),
        (20, vec![Word(file), Word(folder), Name(b"x")]),
        (32, vec![Word(file), Name(b"user.x"), Long(1), Word(0)]),
        (70, vec![Word(folder), Word(file), Name(b"x")]),
        (72, vec![Word(folder), Name(b"x"), Word(0o700), Word(0)]),
        (
            74,
            vec![Word(ROOT), Name(b"file"), Word(folder), Name(b"x")],
        ),
        (76, vec![Word(ROOT), Name(b"file"), Word(0)]),
        (76, vec![Word(ROOT), Name(b"folder"), Word(0x200)]),
        (118, vec![Word(file), Long(0), Data(b"x")]),
        (122, vec![Word(file)]),
    ];
    for valid in [1, 2, 4, 8, 16, 32, 64, 0x1ff] {
        let mut fields = vec![Word(folder), Word(valid), Word(0), Word(0), Word(0)];
        fields.extend([0; 5].map(Long));
        refused.push((26, fields));
    }
    for (kind, fields) in refused {
        assert_eq!(client.call(kind, &fields), Err(ROFS), "{kind}");
    }
    assert_eq!(fs::read(client.path("file")).unwrap(), b"as it was");
    assert_eq!(fs::read_dir(client.folder.path()).unwrap().count(), 2);
}

/// Only requests that are known to be read-only are allowed.
#[test]
fn unknown_messages_are_refused() {
    let mut client = share();
    let reads = [
        8, 12, 22, 24, 30, 40, 50, 52, 54, 100, 104, 108, 110, 116, 120, 122,
    ];
    for kind in (0..=255).filter(|kind| !reads.contains(kind)) {
        let mut reply = Vec::new();
        let request = message(kind, &[Word(77), Short(0)]);
        client.server.handle(&request, &mut reply);
        assert_eq!((reply[4], reply[7]), (7, 30), "{kind}");
    }
}

#[test]
fn opening_a_changed_file_under_loose_cache_is_reported_as_an_error() {
    for written in ["file", "replacement"] {
        let mut client = Client::new();
        client.server = client.server.with_loose_cache();
        fs::write(client.path("file"), "old").unwrap();
        let fid = client.fid("file");
        client.getattr(fid).unwrap();
        assert_eq!(client.server.changed_file(), None);
        fs::write(client.path(written), "newer").unwrap();
        fs::rename(client.path(written), client.path("file")).unwrap();
        assert!(client.server.changed_file().unwrap().ends_with("file"));
        client.server.finish().unwrap();
        client.lopen(fid, 0).unwrap();
        client.server.finish().unwrap_err();
    }
}
