//! Tests the writable server with raw FUSE requests, encoded as defined in `fuse.h`.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use tempfile::TempDir;
use virtio_fs::{Directory, RETRY, ReadOnlyFolder, Request, Server};

const ROOT: u64 = 1;
const O_RDWR: u64 = 2;
const O_APPEND: u64 = 0o2000;
const EINVAL: u16 = 22;
const EROFS: u16 = 30;
const ESTALE: u16 = 116;

/// A shared directory with the file `a`, and a file `secret` beside it.
pub(crate) struct Share {
    pub(crate) server: Directory,
    pub(crate) path: PathBuf,
    /// Whether the server loses its descriptors after each request.
    pub(crate) evicts: bool,
    pub(crate) now: u64,
    _outside: TempDir,
}

pub(crate) fn read_u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(*bytes[at..].first_chunk().unwrap())
}

/// Repeats `replace` until the clock has ticked, so that `path` has a new time of creation. ext4
/// reuses the inode number at once.
pub(crate) fn recreate(path: &Path, replace: impl Fn() -> std::io::Result<()>) {
    let birth = || path.metadata().unwrap().created().ok();
    let old = birth();
    replace().unwrap();
    while old.is_some() && birth() == old {
        replace().unwrap();
    }
}

impl Share {
    pub(crate) fn new(read_only: bool) -> Self {
        let outside = tempfile::tempdir().unwrap();
        let path = outside.path().join("share");
        fs::create_dir(&path).unwrap();
        fs::write(path.join("a"), "old").unwrap();
        fs::write(outside.path().join("secret"), "secret").unwrap();
        let owner = fs::metadata(&path).unwrap();
        let server = Directory::open(&path, read_only).unwrap();
        let server = server.with_mapped_owners((owner.uid(), owner.gid()), (0, 0));
        Self {
            server,
            path,
            evicts: module_path!().ends_with("eviction"),
            now: 0,
            _outside: outside,
        }
    }

    pub(crate) fn ask(
        &mut self,
        opcode: u32,
        node: u64,
        words: &[u64],
        text: &str,
    ) -> Result<Vec<u8>, u16> {
        let words = words.iter().flat_map(|word| word.to_le_bytes());
        let arguments: Vec<_> = words.chain(text.bytes()).chain([0]).collect();
        let (mut request, mut reply) = (Request::new(opcode, node, &arguments), Vec::new());
        request.now = self.now;
        let result = self.server.handle(request, &mut reply);
        if self.evicts {
            self.server.evict_all_descriptors();
        }
        result.map(|()| reply)
    }

    pub(crate) fn find(&mut self, name: &str) -> u64 {
        read_u64_at(&self.ask(1, ROOT, &[], name).unwrap(), 0)
    }

    pub(crate) fn open(&mut self, node: u64, flags: u64) -> Result<u64, u16> {
        self.ask(14, node, &[flags], "")
            .map(|reply| read_u64_at(&reply, 0))
    }

    fn content(&mut self, node: u64) -> Result<String, u16> {
        let handle = self.open(node, 0)?;
        let bytes = self.ask(15, node, &[handle, 0, 99], "")?;
        self.ask(18, node, &[handle], "")?;
        Ok(String::from_utf8(bytes).unwrap())
    }

    fn write(&mut self, handle: u64, is_mapped: bool, flags: u64, text: &str) -> Result<(), u16> {
        let length = text.len() as u64 | u64::from(is_mapped) << 32;
        self.ask(16, 0, &[handle, 0, length, 0, flags], text)
            .map(drop)
    }

    /// Sends SETATTR with the given `mode`, the owner 7:8, and zero for the size and the times. The
    /// bit mask `valid` selects which of these attributes are applied.
    fn set(&mut self, node: u64, valid: u64, mode: u64) -> Result<Vec<u8>, u16> {
        self.ask(
            4,
            node,
            &[valid, 0, 0, 0, 0, 0, 0, 0, mode << 32, 7 << 32, 8],
            "",
        )
    }

    /// Sends SETLKW for a write lock on the first byte.
    fn lock(&mut self, handle: u64) -> Result<(), u16> {
        self.ask(33, 0, &[handle, 1, 0, 0, 1, 0], "").map(drop)
    }

    fn on_host(&self, name: &str) -> String {
        fs::read_to_string(self.path.join(name)).unwrap()
    }

    fn replace_on_host(&self, text: &str) {
        fs::write(self.path.join("new"), text).unwrap();
        fs::rename(self.path.join("new"), self.path.join("a")).unwrap();
    }
}

#[test]
fn appends_go_after_host_data_but_write_back_keeps_its_offset() {
    let mut share = Share::new(false);
    let node = share.find("a");
    let handle = share.open(node, O_RDWR | O_APPEND).unwrap();
    fs::write(share.path.join("a"), "old host").unwrap();
    share.write(handle, false, O_APPEND, " guest").unwrap();
    share.write(handle, true, O_APPEND, "new").unwrap();
    assert_eq!(share.on_host("a"), "new host guest");
    assert!(share.server.may_have_dirty_pages());
    share.ask(18, node, &[handle], "").unwrap();
    assert!(!share.server.may_have_dirty_pages());
}

#[test]
fn only_failed_write_back_is_reported_to_the_host() {
    let mut share = Share::new(false);
    let node = share.find("a");
    let read_only = share.open(node, 0).unwrap();
    for is_mapped in [false, true] {
        assert_eq!(share.write(read_only, is_mapped, 0, "x"), Err(9), "EBADF");
        assert_eq!(share.server.take_write_back_error().is_some(), is_mapped);
    }
}

#[test]
fn cached_lookup_of_an_executable_is_revalidated_on_use() {
    let mut share = Share::new(false);
    // Only a descriptor can keep a file that the host removes.
    share.evicts = false;
    let timeouts = |share: &mut Share| {
        let entry = share.ask(1, ROOT, &[], "a").unwrap();
        [16, 24, 32].map(|at| read_u64_at(&entry, at))
    };
    assert_eq!(timeouts(&mut share), [0; 3]);
    fs::write(share.path.join("a"), [0; 20_000]).unwrap();
    fs::set_permissions(share.path.join("a"), Permissions::from_mode(0o755)).unwrap();
    assert_eq!(timeouts(&mut share), [0; 3]);
    fs::write(share.path.join("a"), b"\x7fELF".repeat(5000)).unwrap();
    assert_eq!(timeouts(&mut share), [0, 0, 1]);
    let node = share.find("a");
    share.replace_on_host("new");
    let results = [node, ROOT, node].map(|id| share.ask(3, id, &[0, 0], "").map(drop));
    assert_eq!(results, [Ok(()), Ok(()), Err(ESTALE)], "fstat, then stat");
}

#[test]
fn directory_recreated_by_host_is_reported_as_stale_instead_of_empty() {
    const OPENDIR: u32 = 27;
    let mut share = Share::new(false);
    let path = share.path.join("d");
    fs::create_dir(&path).unwrap();
    let old = share.find("d");
    share.ask(OPENDIR, old, &[0], "").unwrap();
    recreate(&path, || {
        fs::remove_dir(&path).and_then(|()| fs::create_dir(&path))
    });
    fs::write(path.join("new"), "").unwrap();
    assert_eq!(share.ask(OPENDIR, old, &[0], ""), Err(ESTALE));
    assert_eq!(share.ask(1, old, &[], "new"), Err(ESTALE));
    let new = share.find("d");
    share.ask(1, new, &[], "new").unwrap();
    // If the guest itself removes a directory, such as its working directory, it can still open it
    // as an empty directory, as on a local file system.
    share.ask(10, new, &[], "new").unwrap();
    share.ask(11, ROOT, &[], "d").unwrap();
    share.ask(OPENDIR, new, &[0], "").unwrap();
    fs::remove_dir_all(&share.path).unwrap();
    assert_eq!(share.ask(OPENDIR, ROOT, &[0], ""), Err(ESTALE));
}

#[test]
fn node_id_stays_valid_across_links_renames_and_removal() {
    let mut share = Share::new(false);
    let node = share.find("a");
    fs::hard_link(share.path.join("a"), share.path.join("b")).unwrap();
    assert_eq!(share.find("b"), node);
    share.ask(10, ROOT, &[], "b").unwrap();
    let directory = read_u64_at(&share.ask(9, ROOT, &[0o755], "d").unwrap(), 0);
    share.ask(12, ROOT, &[directory], "a\0c").unwrap();
    share.ask(12, ROOT, &[ROOT], "d\0e").unwrap();
    // Create more directories than the server keeps open, so that it closes older descriptors.
    for number in 0..400 {
        let other = share.ask(9, ROOT, &[0o755], &number.to_string()).unwrap();
        share.ask(3, read_u64_at(&other, 0), &[], "").unwrap();
    }
    share.open(node, 0).unwrap();
    share.ask(10, directory, &[], "c").unwrap();
    assert_eq!(share.content(node).unwrap(), "old");
}

#[test]
fn file_removed_by_host_stays_readable_through_its_node_id() {
    let mut share = Share::new(false);
    // Only a descriptor can keep a file that the host removes.
    share.evicts = false;
    let old = share.find("a");
    fs::remove_file(share.path.join("a")).unwrap();
    fs::write(share.path.join("b"), "new").unwrap();
    assert_ne!(share.find("b"), old);
    assert_eq!(share.content(old).unwrap(), "old");
}

#[test]
fn changes_cannot_escape_the_directory() {
    let mut share = Share::new(false);
    let attributes = |share: &Share| {
        let secret = fs::metadata(share.path.join("../secret")).unwrap();
        (secret.mode(), secret.uid(), secret.nlink(), secret.mtime())
    };
    let before = attributes(&share);
    for (opcode, words, names) in [
        (6, &[][..], "../x\0a"),
        (8, &[0o100_644, 0], "../x"),
        (9, &[0o755], "../x"),
        (10, &[], "../secret"),
        (11, &[], ".."),
        (12, &[ROOT], "a\0../x"),
        (12, &[ROOT], "../secret\0x"),
        (13, &[share.find("a")], "../x"),
        (35, &[O_RDWR, 0], "../x"),
    ] {
        assert_eq!(
            share.ask(opcode, ROOT, words, names),
            Err(EINVAL),
            "{opcode}"
        );
    }
    symlink("../secret", share.path.join("link")).unwrap();
    symlink("..", share.path.join("up")).unwrap();
    let (link, up) = (share.find("link"), share.find("up"));
    assert_eq!(share.ask(10, up, &[], "secret"), Err(20), "ENOTDIR");
    assert_eq!(share.open(link, O_RDWR), Err(EINVAL));
    assert_eq!(share.ask(35, ROOT, &[O_RDWR, 0], "link"), Err(ESTALE));
    share.ask(13, ROOT, &[link], "hard").unwrap();
    for valid in [1, 6, 8, 0x30] {
        let _may_change_the_link = share.set(link, valid, 0o777);
    }
    assert_eq!(attributes(&share), before);
    assert_eq!(share.on_host("../secret"), "secret");
    share.ask(8, ROOT, &[0o020_600, 0], "device").unwrap();
    assert!(share.path.join("device").is_file());
}

#[test]
fn read_only_directory_refuses_changes() {
    let mut share = Share::new(true);
    let node = share.find("a");
    for opcode in [4, 6, 8, 9, 10, 11, 12, 13, 16, 21, 24, 35, 43, 45, 47, 51] {
        assert_eq!(share.ask(opcode, ROOT, &[], "a"), Err(EROFS), "{opcode}");
    }
    for flags in [1, O_RDWR, 0o1000] {
        assert_eq!(share.open(node, flags), Err(EROFS));
    }
    assert_eq!(share.content(node).unwrap(), "old");
}

#[test]
fn guest_can_set_any_owner_and_mode_but_host_file_gets_no_set_id_bits() {
    let mut share = Share::new(false);
    let (node, path) = (share.find("a"), share.path.join("a"));
    fs::set_permissions(&path, Permissions::from_mode(0o4755)).unwrap();
    share.open(node, O_RDWR).unwrap();
    assert_eq!(fs::metadata(&path).unwrap().mode(), 0o100_755);
    share.set(node, 7, 0o6111).unwrap();
    share.ask(2, node, &[1], "").unwrap();
    let entry = share.ask(1, ROOT, &[], "a").unwrap();
    assert_eq!(
        [100, 108].map(|at| read_u64_at(&entry, at)),
        [1 << 32 | 0o106_111, 8 << 32 | 7]
    );
    assert_eq!(fs::metadata(&path).unwrap().mode(), 0o100_111);
}

#[test]
fn flock_waits_for_the_host_until_it_is_interrupted() {
    let mut share = Share::new(false);
    let (node, waiters) = (share.find("a"), share.server.lock_waiters());
    let handle = share.open(node, 0).unwrap();
    let host = File::open(share.path.join("a")).unwrap();
    let mut lock = |opcode| {
        share
            .ask(opcode, node, &[handle, 0, 0, 0, 1, 1], "")
            .map(drop)
    };
    flock(&host, FlockOperation::LockShared).unwrap();
    assert_eq!([lock(32), lock(33)], [Err(11), Err(RETRY)], "EAGAIN");
    waiters.interrupt(waiters.list()[0]);
    assert_eq!([lock(33), lock(33)], [Err(4), Err(RETRY)], "EINTR");
    flock(&host, FlockOperation::Unlock).unwrap();
    assert_eq!((lock(33), waiters.list()), (Ok(()), Vec::new()));
    assert!(flock(&host, FlockOperation::NonBlockingLockShared).is_err());
    share.ask(18, node, &[handle], "").unwrap();
    flock(&host, FlockOperation::NonBlockingLockShared).unwrap();
}

#[test]
fn open_file_becomes_outdated_after_host_write_but_not_after_guest_write() {
    let mut share = Share::new(false);
    let node = share.find("a");
    let write = [share.open(node, O_RDWR).unwrap(), 0, 4, 0, 0];
    share.ask(16, node, &write, "mine").unwrap();
    assert!(share.server.outdated_files().is_empty());
    fs::write(share.path.join("a"), "from the host").unwrap();
    share.ask(16, node, &write, "FROM").unwrap();
    let alias = share.server.outdated_files().remove(0);
    assert_eq!(share.find(&alias), node);
    assert_eq!(
        read_u64_at(&share.ask(14, node, &[0], "").unwrap(), 8) & 2,
        0,
        "KEEP_CACHE"
    );
    assert_eq!(share.ask(1, ROOT, &[], &alias), Err(2), "ENOENT");
}

/// A missing name must be reported as `ENOENT`, because Linux would cache a reply with node ID 0.
#[test]
fn missing_names_are_not_cached() {
    for read_only in [false, true] {
        assert_eq!(
            Share::new(read_only).ask(1, ROOT, &[], "none"),
            Err(2),
            "ENOENT"
        );
    }
}

#[test]
fn write_back_fails_instead_of_overwriting_a_host_change() {
    let mut share = Share::new(false);
    let node = share.find("a");
    let handle = share.open(node, O_RDWR).unwrap();
    share.ask(15, node, &[handle, 0, 4096], "").unwrap();
    for (is_mapped, text) in [(true, "one"), (false, "t"), (true, "two")] {
        share.write(handle, is_mapped, 0, text).unwrap();
    }
    fs::write(share.path.join("a"), "TWO").unwrap();
    assert_eq!(share.write(handle, true, 0, "six"), Err(5), "EIO");
    assert_eq!(share.on_host("a"), "TWO");
    let error = share.server.take_write_back_error().unwrap().to_string();
    assert!(error.contains("the same page of \"a\""), "{error}");
}

#[test]
fn restored_directory_has_its_open_files_and_locks() {
    let mut share = Share::new(false);
    fs::write(share.path.join("b"), "deleted").unwrap();
    let nodes = ["a", "b"].map(|name| share.find(name));
    let [named, deleted] = nodes.map(|node| share.open(node, O_RDWR).unwrap());
    share.ask(10, ROOT, &[], "b").unwrap();
    share.lock(named).unwrap();
    let state = share.server.state().unwrap();
    let path = share.path.clone();
    let refusal = |read_only| {
        Directory::open(&path, read_only)
            .unwrap()
            .restore(&state)
            .unwrap_err()
            .to_string()
    };

    share.server = Directory::open(&path, false).unwrap();
    share.server.restore(&state).unwrap();
    share.write(named, false, O_APPEND, "er").unwrap();
    assert_eq!(
        (share.find("a"), share.on_host("a")),
        (nodes[0], "older".into())
    );
    assert_eq!(share.ask(15, 0, &[deleted, 0, 99], "").unwrap(), b"deleted");
    share.server.state().unwrap();

    assert!(refusal(false).contains("\"a\": another process holds the lock"));
    assert!(refusal(true).contains("Read-only"));
    fs::rename(path.join("a"), path.join("moved")).unwrap();
    assert!(refusal(false).contains("\"a\": it is missing"));
    assert!(
        share
            .server
            .state()
            .unwrap_err()
            .to_string()
            .contains("has moved")
    );
}

#[test]
fn second_guest_waits_for_database_shared_memory_file() {
    let (mut first, mut second) = (Share::new(false), Share::new(false));
    second.server = Directory::open(&first.path, false).unwrap();
    fs::write(first.path.join("db-shm"), "").unwrap();
    let [one, other] = [&mut first, &mut second].map(|share| {
        let node = share.find("db-shm");
        share.open(node, O_RDWR).unwrap()
    });
    first.ask(32, 0, &[one, 1, 128, 128, 0, 0], "").unwrap();
    for _ in 0..1000 {
        assert_eq!(second.lock(other), Err(RETRY));
    }
    assert!(second.server.warnings()[0].contains("db-shm"));
    first.ask(18, 0, &[one], "").unwrap();
    assert_eq!(
        (second.lock(other), second.server.warnings()),
        (Ok(()), Vec::new())
    );
}

#[test]
fn torn_append_is_reported_as_an_error() {
    for (size, host_appends, fails) in [(4094, false, false), (9, true, false), (4094, true, true)]
    {
        let mut share = Share::new(false);
        let (node, path) = (share.find("a"), share.path.join("a"));
        File::create(&path).unwrap().set_len(size).unwrap();
        let handle = share.open(node, O_RDWR | O_APPEND).unwrap();
        for offset in [size, size + 2] {
            share
                .ask(16, node, &[handle, offset, 2, 0, O_APPEND], "ab")
                .unwrap();
            if host_appends {
                fs::write(&path, share.on_host("a") + "host").unwrap();
            }
        }
        assert_eq!(share.server.take_write_back_error().is_some(), fails);
    }
}

#[test]
fn torn_append_from_a_mapped_file_is_reported_as_an_error() {
    let mut share = Share::new(false);
    fs::write(share.path.join("log"), [0; 4094]).unwrap();
    let (mapped, log) = (share.find("a"), share.find("log"));
    let source = share.open(mapped, 0).unwrap();
    let handle = share.open(log, O_RDWR | O_APPEND).unwrap();
    let write_at = |offset| [handle, offset, 2, 0, O_APPEND];
    share.ask(16, log, &write_at(4094), "ab").unwrap();
    share.ask(15, mapped, &[source, 0, 4096], "").unwrap();
    fs::write(share.path.join("log"), share.on_host("log") + "host").unwrap();
    share.ask(16, log, &write_at(4096), "cd").unwrap();
    let error = share.server.take_write_back_error().unwrap().to_string();
    assert!(error.contains("may have split an append"), "{error}");
}

#[test]
fn unresponsive_agent_is_reported_and_lock_is_granted_anyway() {
    let mut share = Share::new(false);
    share.server = share.server.with_refresh_agent();
    let node = share.find("a");
    let handle = share.open(node, O_RDWR).unwrap();
    share.ask(15, node, &[handle, 0, 4096], "").unwrap();
    assert!((0..10_000).any(|_| share.lock(handle).is_ok()));
    let error = share.server.take_write_back_error().unwrap().to_string();
    assert!(error.contains("agent did not respond"), "{error}");
}

#[test]
fn restore_accepts_a_copy_of_an_open_file_but_no_other_file() {
    let mut share = Share::new(false);
    let (node, path) = (share.find("a"), share.path.join("a"));
    share.open(node, O_RDWR).unwrap();
    let mtime = fs::metadata(&path).unwrap().modified().unwrap();
    let state = share.server.state().unwrap();
    share.replace_on_host("another");
    let error = share.server.restore(&state).unwrap_err().to_string();
    assert!(error.contains("\"a\": it was replaced"), "{error}");
    share.replace_on_host("old");
    File::open(&path).unwrap().set_modified(mtime).unwrap();
    share.server.restore(&state).unwrap();
}

#[test]
fn directory_lock_excludes_the_host_also_after_a_restore() {
    let mut share = Share::new(false);
    let host = File::open(&share.path).unwrap();
    let take = || flock(&host, FlockOperation::NonBlockingLockShared);
    let handle = read_u64_at(&share.ask(27, ROOT, &[0], "").unwrap(), 0);
    let lock = |is_late| [handle, 0x76f0 << 32, 2 | u64::from(is_late) << 8];
    share.ask(39, ROOT, &lock(false), "").unwrap();
    let state = share.server.state().unwrap();
    share.server = Directory::open(&share.path, false).unwrap();
    share.server.restore(&state).unwrap();
    assert!(take().is_err());
    share.ask(29, ROOT, &[handle], "").unwrap();
    take().unwrap();
    for is_late in [false, true] {
        assert_eq!(share.ask(39, ROOT, &lock(is_late), ""), Err(11), "EAGAIN");
        assert_eq!(share.server.take_write_back_error().is_some(), is_late);
    }
}

#[test]
fn sqlite_lock_refreshes_files_in_other_shares_but_not_its_database() {
    let (mut share, mut other) = (Share::new(false), Share::new(false));
    share.server = share.server.with_refresh_agent();
    other.server = other.server.with_guest(share.server.guest());
    let read = |share: &mut Share| {
        let node = share.find("a");
        let handle = share.open(node, O_RDWR).unwrap();
        share.ask(3, node, &[1, handle], "").unwrap();
        share.ask(15, node, &[handle, 0, 4096], "").unwrap();
        handle
    };
    let lock = [read(&mut share), 1, 1 << 30, 1 << 30, 1, 0];
    share.ask(32, 0, &lock, "").unwrap();
    read(&mut other);
    assert_eq!(share.ask(32, 0, &lock, ""), Err(RETRY));
    let alias = other
        .ask(22, ROOT, &[999], "system.virtio-fs.poll")
        .unwrap();
    let node = other.find(str::from_utf8(&alias).unwrap());
    let refresh = other.open(node, 0).unwrap();
    other.ask(18, node, &[refresh], "").unwrap();
    share.ask(32, 0, &lock, "").unwrap();
}

#[test]
fn only_first_host_change_in_a_static_directory_delays_replies() {
    let (mut share, top) = (Share::new(false), tempfile::tempdir().unwrap());
    fs::create_dir(top.path().join("etc")).unwrap();
    let mut root = ReadOnlyFolder::open(&top)
        .unwrap()
        .with_static_trees(&["etc"])
        .with_guest(share.server.guest());
    let look_up = |server: &mut dyn Server, node, name: &[u8], seconds: u64| {
        let (mut request, mut reply) = (Request::new(1, node, name), Vec::new());
        request.now = seconds * 1_000_000_000;
        server
            .handle(request, &mut reply)
            .map(|()| read_u64_at(&reply, 0))
    };
    let etc = look_up(&mut root, ROOT, b"etc\0", 0).unwrap();
    assert_eq!(
        look_up(&mut root, etc, b"x\0", 0),
        Ok(0),
        "cached as missing"
    );
    fs::write(top.path().join("etc/x"), "").unwrap();
    assert_eq!(look_up(&mut share.server, ROOT, b"a\0", 5), Err(RETRY));
    assert_eq!(look_up(&mut root, etc, b"y\0", 6), Err(2), "not cached");
    fs::write(top.path().join("etc/y"), "").unwrap();
    look_up(&mut share.server, ROOT, b"a\0", 6).unwrap();
}

#[test]
fn changed_attributes_wait_for_an_earlier_change_in_a_static_directory() {
    let (mut share, top) = (Share::new(false), tempfile::tempdir().unwrap());
    fs::create_dir(top.path().join("etc")).unwrap();
    let mut root = ReadOnlyFolder::open(&top)
        .unwrap()
        .with_static_trees(&["etc"])
        .with_guest(share.server.guest());
    let mut parent = ROOT;
    for name in [&b"etc\0"[..], b"x\0"] {
        let mut reply = Vec::new();
        root.handle(Request::new(1, parent, name), &mut reply)
            .unwrap();
        parent = read_u64_at(&reply, 0);
    }
    let node = share.find("a");
    fs::write(top.path().join("etc/x"), "").unwrap();
    share.ask(3, node, &[0, 0], "").unwrap();
    fs::write(share.path.join("a"), "of another length").unwrap();
    assert_eq!(share.ask(3, node, &[0, 0], ""), Err(RETRY));
}

#[test]
fn static_tree_detects_writes_without_inotify_modify_event() {
    let top = tempfile::tempdir().unwrap();
    let path = |name| top.path().join(name);
    fs::create_dir(path("etc")).unwrap();
    let writer = File::create(path("etc/mapped")).unwrap();
    fs::write(path("elsewhere"), "").unwrap();
    fs::hard_link(path("elsewhere"), path("etc/linked")).unwrap();
    let mut root = ReadOnlyFolder::open(&top)
        .unwrap()
        .with_static_trees(&["etc"]);
    // Returns the node ID, and the number of seconds for which its attributes may be cached.
    let mut look_up = |node, name: &[u8]| {
        let mut reply = Vec::new();
        let result = root.handle(Request::new(1, node, name), &mut reply);
        result.map(|()| (read_u64_at(&reply, 0), reply[24]))
    };
    let (etc, _) = look_up(ROOT, b"etc\0").unwrap();
    assert_eq!(look_up(etc, b"linked\0").unwrap().1, 0);
    assert_eq!(look_up(etc, b"mapped\0").unwrap().1, 5);
    drop(writer);
    assert_eq!(look_up(etc, b"mapped\0"), Err(RETRY));
}

#[test]
fn write_back_is_still_checked_after_truncate_punch_and_copy() {
    for opcode in [4, 43, 47] {
        for host_writes in [false, true] {
            let mut share = Share::new(false);
            let (node, path) = (share.find("a"), share.path.join("a"));
            fs::write(&path, [b'o'; 8192]).unwrap();
            let handle = share.open(node, O_RDWR).unwrap();
            share.ask(15, node, &[handle, 0, 8192], "").unwrap();
            let words: &[u64] = match opcode {
                4 => &[8, 0, 5000, 0, 0, 0, 0, 0, 0, 0, 0],
                43 => &[handle, 5000, 10, 3],
                _ => &[handle, 8190, node, handle, 0, 1 << 20],
            };
            share.ask(opcode, node, words, "").unwrap();
            if host_writes {
                fs::write(&path, share.on_host("a").to_uppercase()).unwrap();
            }
            let result = share.ask(16, node, &[handle, 4096, 1 << 32 | 1, 0, 0], "n");
            assert_eq!(result.is_err(), host_writes, "{opcode}");
        }
    }
}

#[test]
fn unlock_and_append_wait_for_refresh_of_cached_pages() {
    for appends in [false, true] {
        let mut share = Share::new(false);
        share.server = share.server.with_refresh_agent();
        let node = share.find("a");
        let [handle, log] = [O_RDWR, 1 | O_APPEND].map(|flags| share.open(node, flags).unwrap());
        let finish = |share: &mut Share| match appends {
            true => share.write(log, false, O_APPEND, "er"),
            false => share.ask(32, 0, &[handle, 1, 0, 0, 2, 0], "").map(drop),
        };
        share.lock(handle).unwrap();
        share.ask(3, node, &[1, handle], "").unwrap();
        share.ask(15, node, &[handle, 0, 4096], "").unwrap();
        assert_eq!(finish(&mut share), Err(RETRY));
        share.find(&share.server.awaited_files()[0]);
        let refresh = share.open(node, 0).unwrap();
        share.write(handle, true, 0, "new").unwrap();
        let arguments = refresh.to_le_bytes();
        let mut release = Request::new(18, node, &arguments);
        release.unique = 99;
        share.server.handle(release, &mut Vec::new()).unwrap();
        finish(&mut share).unwrap();
        assert_eq!(share.on_host("a"), if appends { "newer" } else { "new" });
    }
}

#[test]
fn parent_getattr_is_postponed_while_a_leased_name_is_outdated() {
    for is_restored in [false, true] {
        let mut share = Share::new(false);
        share.server = share.server.with_refresh_agent();
        let timeout =
            |share: &mut Share, name| read_u64_at(&share.ask(1, ROOT, &[], name).unwrap(), 32);
        let search = |share: &mut Share| share.ask(3, ROOT, &[0, 0], "").map(drop);
        for name in ["d", "removed"] {
            fs::create_dir(share.path.join(name)).unwrap();
            assert_eq!(
                [name; 4].map(|name| timeout(&mut share, name)),
                [0, 0, 0, 1]
            );
        }
        share.ask(11, ROOT, &[], "removed").unwrap();
        share.ask(12, ROOT, &[ROOT], "d\0e").unwrap();
        assert_eq!(search(&mut share), Ok(()), "the guest's own changes");
        let state = share.server.state().unwrap();
        fs::rename(share.path.join("e"), share.path.join("f")).unwrap();
        if is_restored {
            share.server.restore(&state).unwrap();
        }
        // The first, long step simulates a paused VMM, which must not expire the lease.
        for milliseconds in [2000, 5, 5, 5, 5, 5] {
            assert_eq!(search(&mut share), Err(RETRY));
            share.now += milliseconds * 1_000_000;
        }
        assert_eq!(search(&mut share), Ok(()));
        assert_eq!(["f"; 5].map(|name| timeout(&mut share, name)), [0; 5]);
    }
}

#[test]
fn sequential_io_uses_direct_io_only_if_the_driver_allows_mmap_with_it() {
    for (minor, high_flags, has_streams) in [(37, 0, false), (41, 0, false), (41, 1 << 4, true)] {
        let mut share = Share::new(false);
        share
            .ask(26, 0, &[7 | minor << 32, 1 << 62, high_flags], "")
            .unwrap();
        let state = share.server.state().unwrap();
        share.server.restore(&state).unwrap();
        for (name, size, access, is_stream) in [
            ("small", 9, 0, false),
            ("large", 1 << 20, 0, true),
            ("large", 1 << 20, 1, false),
            ("output", 0, 1, true),
            ("output", 0, 0, true),
            ("db", 1 << 20, O_RDWR, false),
            ("db-journal", 0, O_RDWR, true),
        ] {
            fs::write(share.path.join(name), vec![0; size]).unwrap();
            let node = share.find(name);
            let flags = read_u64_at(&share.ask(14, node, &[access], "").unwrap(), 8);
            assert_eq!(flags & 1 != 0, is_stream && has_streams, "{name}");
        }
    }
}

#[test]
fn direct_write_invalidates_cached_pages() {
    for (flags, expected) in [(0, Err(RETRY)), (O_APPEND, Ok(()))] {
        let mut share = Share::new(false);
        share.server = share.server.with_refresh_agent();
        let (minor, access) = if flags == 0 { (41, O_RDWR) } else { (37, 0) };
        let init = [7 | minor << 32, 1 << 62, 1 << 4];
        share.ask(26, 0, &init, "").unwrap();
        let node = share.find("a");
        let [writer, reader] = [1 | flags, access].map(|flags| share.open(node, flags).unwrap());
        share.ask(3, node, &[1, reader], "").unwrap();
        share.ask(15, node, &[reader, 0, 4096], "").unwrap();
        let written = share.ask(16, node, &[writer, 3, 1, 0, flags], "x");
        assert_eq!(written.map(drop), expected);
        assert_eq!(share.server.outdated_files().len(), 1);
    }
}

#[test]
fn host_append_marks_file_outdated_even_without_cached_pages() {
    let mut share = Share::new(false);
    let node = share.find("a");
    share.open(node, 0).unwrap();
    let writer = share.open(node, 1 | O_APPEND).unwrap();
    let append = [writer, 3, 1, 0, O_APPEND];
    share.ask(16, node, &append, "x").unwrap();
    assert!(share.server.outdated_files().is_empty());
    fs::write(share.path.join("a"), "longer").unwrap();
    let [alias] = share.server.outdated_files().try_into().unwrap();
    assert_eq!(share.find(&alias), node);
    share.open(node, 0).unwrap();
    assert!(share.server.outdated_files().is_empty());
}
