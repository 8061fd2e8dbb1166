//! A shared folder under a guest that sends any message.

use std::fs;
use std::path::{Path, PathBuf};
use std::process;
use std::sync::atomic::{AtomicU64, Ordering};

use ::virtio_9p::{Folder, Server};
use arbitrary::{Result, Unstructured};

/// Message limit per run, which also bounds the files created.
const MESSAGES_MAX: usize = 64;
pub(crate) const SECRET: &str = "beside the share";

/// Sends `data` as messages to a share, which stays within its folder.
pub fn virtio_9p(data: &[u8]) {
    with_share(|share| {
        // The end of the input is the end of the run.
        let _ended = drive(&mut Unstructured::new(data), share).is_err();
    });
}

/// Runs `work` on a folder with a file, and a link to a file beside the folder, which must stay as
/// it is.
pub(crate) fn with_share(work: impl FnOnce(&Path)) {
    let outside = Temporary::new();
    let share = outside.0.join("share");
    fs::create_dir(&share).expect("a folder");
    fs::write(outside.0.join("secret"), SECRET).expect("a file");
    fs::write(share.join("a"), "a file").expect("a file");
    std::os::unix::fs::symlink("../secret", share.join("b")).expect("a link");
    work(&share);
    let secret = fs::read_to_string(outside.0.join("secret"));
    assert_eq!(secret.expect("still there"), SECRET);
    assert_eq!(fs::read_dir(&outside.0).expect("a folder").count(), 2);
}

fn drive(u: &mut Unstructured<'_>, share: &Path) -> Result<()> {
    let read_only = u.ratio(1, 4)?;
    let mut folder = Folder::open(share, read_only).expect("a folder");
    let mut reply = Vec::new();
    for request in [&VERSION[..], &ATTACH] {
        folder.handle(request, &mut reply);
        assert_ne!(reply[4], RLERROR);
    }
    for _ in 0..MESSAGES_MAX {
        let request = message(u)?;
        folder.handle(&request, &mut reply);
        assert!(reply.len() <= MSIZE, "{}", reply.len());
        assert_eq!(reply.is_empty(), request.len() < 7);
        if u.ratio(1, 16)? {
            // Reopening may fail if a file's mode changed after it was opened.
            let _ = folder.restore(folder.state());
        }
    }
    if read_only {
        assert_eq!(fs::read_dir(share).expect("a folder").count(), 2);
    }
    Ok(())
}

/// Generates a message type and plausible fields: small numbers, names, random bytes.
fn message(u: &mut Unstructured<'_>) -> Result<Vec<u8>> {
    if u.ratio(1, 16)? {
        let length = u.int_in_range(0..=40)?;
        return Ok(u.bytes(length)?.to_vec());
    }
    let kind = *u.choose(&KINDS)?;
    let mut request = vec![0, 0, 0, 0, kind, 1, 0];
    for _ in 0..u.int_in_range(1..=8)? {
        match u.int_in_range(0..=5)? {
            0 | 1 => request.extend(u.int_in_range(0..=4_u32)?.to_le_bytes()),
            2 => {
                let name: &&[u8] = u.choose(&NAMES)?;
                request.extend(u16::try_from(name.len()).unwrap_or(0).to_le_bytes());
                request.extend(*name);
            }
            3 => request.extend(u.int_in_range(0..=2_u16)?.to_le_bytes()),
            4 => request.extend(u64::from(u.arbitrary::<u16>()?).to_le_bytes()),
            _ => request.extend(u.arbitrary::<[u8; 4]>()?),
        }
    }
    let length = u32::try_from(request.len()).unwrap_or(0);
    request[..4].copy_from_slice(&length.to_le_bytes());
    Ok(request)
}

const MSIZE: usize = 4096;
const VERSION: [u8; 21] = *b"\x15\0\0\0\x64\xff\xff\0\x10\0\0\x08\x009P2000.L";
/// Fid 0 is the root.
const ATTACH: [u8; 23] = *b"\x17\0\0\0\x68\0\0\0\0\0\0\xff\xff\xff\xff\0\0\0\0\0\0\0\0";
const RLERROR: u8 = 7;
const KINDS: [u8; 28] = [
    8, 12, 12, 14, 16, 18, 20, 22, 24, 26, 30, 32, 40, 50, 52, 54, 70, 72, 74, 76, 104, 108, 110,
    110, 116, 118, 120, 122,
];
pub(crate) const NAMES: [&[u8]; 12] = [
    b"a",
    b"b",
    b"c",
    b"d",
    b"",
    b".",
    b"..",
    b"/",
    b"../secret",
    b"user.x",
    b"secret",
    b"\xff\n",
];

/// A directory that is removed on drop.
struct Temporary(PathBuf);

impl Temporary {
    fn new() -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let name = format!("fuzz-9p-{}-{count}", process::id());
        let path = std::env::temp_dir().join(name);
        fs::create_dir(&path).expect("a temporary folder");
        Self(path)
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        // Cleanup is best effort.
        let _ = fs::remove_dir_all(&self.0);
    }
}
