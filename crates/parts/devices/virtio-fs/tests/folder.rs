//! Tests the read-only server with raw FUSE requests, encoded as defined in `fuse.h`.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::PathBuf;

use rustix::fs::{CWD, FileType, Mode, XattrFlags, mknodat, setxattr};
use tempfile::TempDir;
use virtio_fs::{ReadOnlyFolder, Request, Server};

const ROOT: u64 = 1;
const EINVAL: u16 = 22;
const ESTALE: u16 = 116;

/// A shared directory with the file `d/a`, and a file `secret` beside it.
struct Share {
    server: ReadOnlyFolder,
    path: PathBuf,
    _outside: TempDir,
}

fn read_u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(*bytes[at..].first_chunk().unwrap())
}

impl Share {
    fn new() -> Self {
        let outside = tempfile::tempdir().unwrap();
        let path = outside.path().join("share");
        fs::create_dir_all(path.join("d")).unwrap();
        fs::write(path.join("d/a"), "contents").unwrap();
        fs::write(outside.path().join("secret"), "secret").unwrap();
        Self {
            server: ReadOnlyFolder::open(&path).unwrap(),
            path,
            _outside: outside,
        }
    }

    fn ask(&mut self, opcode: u32, node: u64, words: &[u64], name: &str) -> Result<Vec<u8>, u16> {
        let words = words.iter().flat_map(|word| word.to_le_bytes());
        let arguments: Vec<_> = words.chain(name.bytes()).chain([0]).collect();
        let (request, mut reply) = (Request::new(opcode, node, &arguments), Vec::new());
        self.server.handle(request, &mut reply).map(|()| reply)
    }

    fn find(&mut self, path: &str) -> Result<u64, u16> {
        let mut names = path.split(' ');
        names.try_fold(ROOT, |node, name| {
            Ok(read_u64_at(&self.ask(1, node, &[], name)?, 0))
        })
    }

    fn read(&mut self, node: u64, offset: u64, length: u64) -> Result<Vec<u8>, u16> {
        self.ask(15, node, &[0, offset, length], "")
    }
}

#[test]
fn file_can_be_looked_up_and_read_without_open_request() {
    let mut share = Share::new();
    let (folder, node) = (share.find("d").unwrap(), share.find("d a").unwrap());
    let entry = share.ask(1, folder, &[], "a").unwrap();
    let real = fs::metadata(share.path.join("d/a")).unwrap();
    assert_eq!((entry.len(), read_u64_at(&entry, 0)), (128, node));
    assert_eq!([40, 48].map(|at| read_u64_at(&entry, at)), [real.ino(), 8]);
    assert_eq!(read_u64_at(&entry, 100), 1 << 32 | u64::from(real.mode()));
    assert_eq!(share.ask(3, node, &[0, 0], "").unwrap()[16..], entry[40..]);
    assert_eq!(share.ask(14, node, &[0], ""), Err(38), "OPEN");
    assert_eq!(share.read(node, 3, 99).unwrap(), b"tents");
    assert_eq!(share.read(node, 99, 99).unwrap(), b"");
    assert_eq!(share.read(node, 0, 2 << 20), Err(EINVAL));
}

#[test]
fn a_missing_name_may_be_cached_for_five_seconds() {
    let entry = Share::new().ask(1, ROOT, &[], "none").unwrap();
    assert_eq!(
        (entry.len(), read_u64_at(&entry, 0), read_u64_at(&entry, 16)),
        (128, 0, 5)
    );
}

#[test]
fn lookup_cannot_escape_directory() {
    let mut share = Share::new();
    for name in ["..", ".", "", "../secret", "/etc", "d/a"] {
        assert_eq!(share.find(name), Err(EINVAL), "{name}");
    }
    symlink("..", share.path.join("up")).unwrap();
    symlink("../secret", share.path.join("link")).unwrap();
    assert_eq!(share.find("up secret"), Err(20), "ENOTDIR");
    let link = share.find("link").unwrap();
    assert_eq!(share.ask(5, link, &[], "").unwrap(), b"../secret");
    assert_eq!(share.read(link, 0, 99), Err(EINVAL));
    // On the host, replace a directory that the guest has looked up with a symbolic link.
    let folder = share.find("d").unwrap();
    fs::rename(share.path.join("d"), share.path.join("old")).unwrap();
    symlink("..", share.path.join("d")).unwrap();
    assert_eq!(share.ask(1, folder, &[], "secret"), Err(ESTALE));
}

#[test]
fn fifo_open_and_writes_are_rejected() {
    let mut share = Share::new();
    mknodat(CWD, share.path.join("p"), FileType::Fifo, Mode::RUSR, 0).unwrap();
    let pipe = share.find("p").unwrap();
    assert_eq!(share.read(pipe, 0, 1), Err(EINVAL));
    assert_eq!(share.ask(27, pipe, &[0], ""), Err(EINVAL), "OPENDIR");
    assert_eq!(share.ask(10, ROOT, &[], "p"), Err(30), "UNLINK: EROFS");
}

#[test]
fn replaced_file_gets_new_node() {
    let mut share = Share::new();
    let old = share.find("d a").unwrap();
    share.read(old, 0, 1).unwrap();
    fs::write(share.path.join("new"), "newer").unwrap();
    fs::rename(share.path.join("new"), share.path.join("d/a")).unwrap();
    let new = share.find("d a").unwrap();
    assert_eq!(share.read(old, 0, 99).unwrap(), b"contents");
    share.ask(2, old, &[1], "").unwrap();
    assert_eq!(share.find("d a"), Ok(new));
    assert_eq!(share.read(new, 0, 99).unwrap(), b"newer");
}

#[test]
fn node_is_dropped_after_last_forget_or_end_of_session() {
    let mut share = Share::new();
    let [node, _] = [(); 2].map(|()| share.find("d a").unwrap());
    share.ask(2, node, &[1], "").unwrap();
    assert!(share.read(node, 0, 1).is_ok());
    share.ask(42, 0, &[1, node, 1], "").unwrap();
    assert_eq!(share.read(node, 0, 1), Err(ESTALE));
    let node = share.find("d a").unwrap();
    let agreed = share.ask(26, 0, &[7 | 38 << 32, u64::MAX], "").unwrap();
    assert_eq!((agreed.len(), read_u64_at(&agreed, 0)), (64, 7 | 31 << 32));
    assert_eq!(share.read(node, 0, 1), Err(ESTALE));
}

#[test]
fn large_directory_is_listed_and_read() {
    let mut share = Share::new();
    let mut expected = Vec::from([".", "..", "d"].map(String::from));
    for name in (0..1500).map(|number| number.to_string()) {
        fs::write(share.path.join(&name), &name).unwrap();
        let node = share.find(&name).unwrap();
        assert_eq!(share.read(node, 0, 9).unwrap(), name.as_bytes());
        expected.push(name);
    }
    let (mut names, mut offset) = (Vec::new(), 0);
    loop {
        let part = share.ask(28, ROOT, &[0, offset, 1000], "").unwrap();
        assert!(part.len() <= 1000);
        if part.is_empty() {
            break;
        }
        // Each entry takes 32 bytes, because no name is longer than eight bytes.
        for entry in part.chunks(32) {
            offset = read_u64_at(entry, 8);
            names.push(String::from_utf8(entry[24..][..entry[16].into()].into()).unwrap());
        }
    }
    names.sort_unstable();
    expected.sort_unstable();
    assert_eq!(names, expected);
}

#[test]
fn only_user_xattrs_are_visible() {
    let mut share = Share::new();
    let node = share.find("d a").unwrap();
    assert_eq!(share.ask(22, node, &[99], "security.capability"), Err(95));
    let probe = setxattr(share.path.join("d/a"), "user.x", b"abc", XattrFlags::CREATE);
    test_support::require!("xattr", probe);
    assert_eq!(share.ask(22, node, &[99], "user.x").unwrap(), b"abc");
    assert_eq!(
        read_u64_at(&share.ask(22, node, &[0], "user.x").unwrap(), 0),
        3
    );
    assert_eq!(share.ask(22, node, &[2], "user.x"), Err(34), "ERANGE");
    assert_eq!(share.ask(23, node, &[99], "").unwrap(), b"user.x\0");
}
