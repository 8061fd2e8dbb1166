//! Mapped owners, with a server that lacks `CAP_CHOWN`.

use std::fs;
use std::os::unix::fs::MetadataExt;

use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
use virtio_9p::{Folder, Owner};

use crate::client::Field::{Long, Name, Word};
use crate::client::{Client, OPNOTSUPP, ROOT, host_file_mode, u32_at, u64_at};

const SHOWN: Owner = Owner { uid: 70, gid: 71 };
const UNCHANGED: u32 = u32::MAX;

/// Replaces the client's server with a new one that maps owners.
fn restart(client: &mut Client) {
    // Drop this thread's capabilities. They are per thread, so other tests are not affected.
    let mut sets = capabilities(None).unwrap();
    sets.effective = CapabilitySet::empty();
    set_capabilities(None, sets).unwrap();
    let metadata = client.folder.path().metadata().unwrap();
    let (uid, gid) = (metadata.uid(), metadata.gid());
    let server = Folder::open(client.folder.path(), false).unwrap();
    client.server = server.with_mapped_owners(Owner { uid, gid }, SHOWN);
    client.attach(ROOT, b"").unwrap();
}

fn owner(client: &mut Client, name: &str) -> (u32, u32) {
    let fid = client.fid(name);
    let reply = client.getattr(fid).unwrap();
    (u32_at(&reply, 25), u32_at(&reply, 29))
}

fn chown(client: &mut Client, name: &str, uid: u32, gid: u32) {
    let fid = client.fid(name);
    client.setattr(fid, [6, 0, uid, gid], 0, [0; 4]).unwrap();
}

#[test]
fn chown_works_for_every_file_type() {
    let mut client = Client::new();
    restart(&mut client);
    client.create(ROOT, b"read-only", 0o444).unwrap();
    client.create(ROOT, b"unreadable", 0).unwrap();
    client.mkdir(ROOT, b"directory", 0o700).unwrap();
    client.symlink(ROOT, b"link", b"nowhere").unwrap();
    for name in ["read-only", "unreadable", "directory", "link"] {
        let mode = host_file_mode(client.path(name));
        assert_eq!(owner(&mut client, name), (0, 71), "the creator of {name}");
        chown(&mut client, name, 999, UNCHANGED);
        chown(&mut client, name, UNCHANGED, 54_321);
        assert_eq!(owner(&mut client, name), (999, 54_321), "{name}");
        chown(&mut client, name, 70, 71);
        assert_eq!(owner(&mut client, name), (70, 71), "{name}");
        assert_eq!(host_file_mode(client.path(name)), mode, "{name}");
    }
}

#[test]
fn guest_file_owner_survives_server_restart_rename_and_chmod() {
    let mut client = Client::new();
    let flags = rustix::fs::XattrFlags::empty();
    let probe = rustix::fs::setxattr(client.folder.path(), "user.test", b"1", flags);
    test_support::require!("xattr", probe);
    restart(&mut client);
    fs::write(client.path("old"), "").unwrap();
    assert_eq!(owner(&mut client, "old"), (70, 71));
    chown(&mut client, "old", 999, 998);
    fs::rename(client.path("old"), client.path("new")).unwrap();
    restart(&mut client);
    assert_eq!(owner(&mut client, "new"), (999, 998));
    let fid = client.fid("new");
    client.setattr(fid, [1, 0, 0, 0], 0, [0; 4]).unwrap();
    assert_eq!(owner(&mut client, "new"), (999, 998));
}

#[test]
fn guest_cannot_list_or_write_the_owner_xattr() {
    let mut client = Client::new();
    restart(&mut client);
    let fid = client.create(ROOT, b"file", 0o644).unwrap();
    let names = client.call(30, &[Word(fid), Word(900), Name(b"")]).unwrap();
    assert_eq!(u64_at(&names, 0), 0);
    let fields = [Word(fid), Name(b"user.virtio-9p.owner"), Long(3), Word(0)];
    assert_eq!(client.call(32, &fields), Err(OPNOTSUPP));
}
