//! Each handle keeps its state, although the server replaces its descriptor.

use std::fs;

use virtio_fs::Directory;

use crate::directory::{Share, read_u64_at, recreate};

const ROOT: u64 = 1;
const NAMES: &[u8] = b"01234";

/// A listing in progress.
struct Reader {
    node: u64,
    handle: u64,
    offset: u64,
    digits: Vec<u8>,
}

impl Reader {
    fn open(share: &mut Share, node: u64) -> Self {
        let handle = read_u64_at(&share.ask(27, node, &[0], "").unwrap(), 0);
        Self {
            node,
            handle,
            offset: 0,
            digits: Vec::new(),
        }
    }

    /// Uses only `count` entries of a reply, as Linux does for a small buffer.
    fn advance(&mut self, share: &mut Share, count: usize) -> bool {
        let reply = share
            .ask(28, self.node, &[self.handle, self.offset, 4096], "")
            .unwrap();
        // Each entry takes 32 bytes, because no name is longer than eight bytes.
        for entry in reply.chunks(32).take(count) {
            self.offset = read_u64_at(entry, 8);
            self.digits
                .extend(Some(entry[24]).filter(u8::is_ascii_digit));
        }
        !reply.is_empty()
    }

    fn finish_and_rewind(&mut self, share: &mut Share) {
        while self.advance(share, usize::MAX) {}
        self.digits.sort_unstable();
        assert_eq!(std::mem::take(&mut self.digits), NAMES);
        self.offset = 0;
    }
}

fn share_with_directory() -> (Share, u64) {
    let mut share = Share::new(false);
    fs::create_dir(share.path.join("d")).unwrap();
    for &name in NAMES {
        fs::write(share.path.join(format!("d/{}", char::from(name))), "").unwrap();
    }
    let node = share.find("d");
    (share, node)
}

#[test]
fn listings_are_right_beside_host_changes_and_eviction() {
    let (mut share, node) = share_with_directory();
    let mut readers = [(); 4].map(|()| Reader::open(&mut share, node));
    let mut moving = share.path.join("a");
    for round in 0..test_support::sized(5_000, 100_000) / readers.len() {
        for (number, reader) in readers.iter_mut().enumerate() {
            reader.advance(&mut share, (round + number) % 10);
        }
        let next = share.path.join(format!("d/n{round}"));
        fs::rename(std::mem::replace(&mut moving, next), &moving).unwrap();
        for (number, reader) in readers.iter_mut().enumerate() {
            if round % 7 == number {
                share.server.evict_all_descriptors();
            }
            reader.finish_and_rewind(&mut share);
        }
    }
}

#[test]
fn listing_continues_and_rewinds_after_a_restore() {
    for count in 0..8 {
        let (mut share, node) = share_with_directory();
        let mut reader = Reader::open(&mut share, node);
        reader.advance(&mut share, count);
        let state = share.server.state().unwrap();
        share.server.restore(&state).unwrap();
        reader.finish_and_rewind(&mut share);
        reader.finish_and_rewind(&mut share);
        assert_eq!(share.server.warnings(), [""; 0]);
    }
}

#[test]
fn open_directory_survives_a_rename_by_the_host() {
    let (mut share, node) = share_with_directory();
    let mut reader = Reader::open(&mut share, node);
    fs::rename(share.path.join("d"), share.path.join("e")).unwrap();
    share.server.evict_all_descriptors();
    reader.finish_and_rewind(&mut share);
    share.ask(1, node, &[], "0").unwrap();
}

#[test]
fn evicted_handle_never_reaches_a_new_file_with_its_name() {
    let mut share = Share::new(false);
    let (node, path) = (share.find("a"), share.path.join("a"));
    let handle = share.open(node, 2).unwrap();
    share.server.evict_all_descriptors();
    recreate(&path, || {
        fs::remove_file(&path).and_then(|()| fs::write(&path, "new"))
    });
    assert_ne!(share.find("a"), node);
    assert_eq!(
        share.ask(16, node, &[handle, 0, 1, 0, 0], "x"),
        Err(116),
        "ESTALE"
    );
    assert!(share.server.warnings()[0].contains("ulimit"));
}

#[test]
fn evicted_handles_survive_chmod_and_unlink() {
    let mut share = Share::new(false);
    (share.server, share.evicts) = (Directory::open(&share.path, false).unwrap(), true);
    let node = share.find("a");
    let [writer, reader] = [1, 0].map(|flags| share.open(node, flags).unwrap());
    share
        .ask(4, node, &[1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0], "")
        .unwrap();
    share.ask(10, ROOT, &[], "a").unwrap();
    share.ask(16, node, &[writer, 0, 1, 0, 0], "O").unwrap();
    share.ask(18, node, &[writer], "").unwrap();
    assert_eq!(share.ask(15, node, &[reader, 0, 9], "").unwrap(), b"Old");
}

#[test]
fn mapping_of_an_evicted_handle_follows_the_host() {
    let mut share = Share::new(false);
    share.evicts = true;
    let node = share.find("a");
    let handle = share.open(node, 0).unwrap();
    share.ask(15, node, &[handle, 0, 4096], "").unwrap();
    fs::write(share.path.join("a"), "longer").unwrap();
    share.now = 1_000_000_000;
    let alias = share
        .ask(22, ROOT, &[999], "system.virtio-fs.poll")
        .unwrap();
    assert_eq!(share.find(str::from_utf8(&alias).unwrap()), node);
}
