//! A shared folder under a guest that sends any message.

use std::fs;
use std::path::{Path, PathBuf};
use std::process;
use std::sync::atomic::{AtomicU64, Ordering};

use ::virtio_9p::{Folder, Server};
use arbitrary::{Result, Unstructured};

use crate::Reached;
use crate::damage::one_in;

const GOALS: &[&str] = &[
    "file read",
    "file written",
    "entry created",
    "request refused",
];

/// Message limit per run, which also bounds the files created.
const MESSAGES_MAX: usize = 64;
pub(crate) const SECRET: &str = "beside the share";

/// Sends `data` as messages to a share, which stays within its folder.
pub fn virtio_9p(data: &[u8]) -> Reached {
    let mut reached = Reached::new(GOALS);
    with_share(|share| {
        // The end of the input is the end of the run.
        let _ended = drive(&mut Unstructured::new(data), share, &mut reached).is_err();
    });
    reached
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

fn drive(u: &mut Unstructured<'_>, share: &Path, reached: &mut Reached) -> Result<()> {
    let read_only = u.ratio(1, 4)?;
    let mut folder = Folder::open(share, read_only).expect("a folder");
    let mut reply = Vec::new();
    // Fid 1 is the open file `a`, fid 2 the link `b`, and fid 3 the root.
    let setup = [
        frame(110, b"\0\0\0\0\x01\0\0\0\x01\0\x01\0a"),
        frame(12, &[1, 0, 0, 0, if read_only { 0 } else { 2 }, 0, 0, 0]),
        frame(110, b"\0\0\0\0\x02\0\0\0\x01\0\x01\0b"),
        frame(110, b"\0\0\0\0\x03\0\0\0\0\0"),
    ];
    for request in [&VERSION[..], &ATTACH]
        .into_iter()
        .chain(setup.iter().map(Vec::as_slice))
    {
        folder.handle(request, &mut reply);
        assert_ne!(reply[4], RLERROR);
    }
    // A restore costs as much as ten messages.
    let restore_after = u.choose_index(MESSAGES_MAX)?;
    for number in 0..MESSAGES_MAX {
        if u.is_empty() {
            break;
        }
        let request = message(u)?;
        folder.handle(&request, &mut reply);
        assert!(reply.len() <= MSIZE, "{}", reply.len());
        assert_eq!(reply.is_empty(), request.len() < 7);
        assert!(!String::from_utf8_lossy(&reply).contains(SECRET));
        match reply.get(4) {
            Some(117) => reached.add("file read", true),
            Some(119) => reached.add("file written", true),
            Some(15 | 17 | 73) => reached.add("entry created", true),
            kind => reached.add("request refused", kind == Some(&RLERROR)),
        }
        if number == restore_after {
            // Reopening may fail if a file's mode changed after it was opened.
            let _ = folder.restore(folder.state());
        }
    }
    if read_only {
        assert_eq!(fs::read_dir(share).expect("a folder").count(), 2);
    }
    Ok(())
}

/// Generates a message that is mostly well-formed.
fn message(u: &mut Unstructured<'_>) -> Result<Vec<u8>> {
    if one_in(u, 32)? {
        let length = u.int_in_range(0..=40)?.min(u.len());
        return Ok(u.bytes(length)?.to_vec());
    }
    let (kind, mut fields) = *u.choose(&MESSAGES)?;
    if one_in(u, 8)? {
        fields = u.choose(&MESSAGES)?.1;
    }
    let mut body = Vec::new();
    for field in fields.chars() {
        match field {
            'f' => body.extend(u.choose(&[0_u32, 1, 1, 2, 3, 4])?.to_le_bytes()),
            'n' => {
                // Not even a link may name a file outside the temporary directory.
                let name = *u.choose(&NAMES)?;
                let name = if name == b"/" { b"a/" } else { name };
                body.extend(u16::try_from(name.len()).expect("short").to_le_bytes());
                body.extend(name);
            }
            '1' => body.extend([1, 0]),
            'b' => body.push(u.int_in_range(0..=2)?),
            'w' if one_in(u, 8)? => body.extend(u.arbitrary::<[u8; 4]>()?),
            'w' => body.extend(u.choose(&[0_u32, 1, 2, 8, 0o700, 0x200])?.to_le_bytes()),
            'q' => body.extend(u.choose(&[0_u64, 1, 5000, u64::MAX])?.to_le_bytes()),
            _ => body.extend(b"\x04\0\0\0data"),
        }
    }
    Ok(frame(kind, &body))
}

fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(7 + body.len()).expect("short");
    [&length.to_le_bytes()[..], &[kind, 1, 0], body].concat()
}

const MSIZE: usize = 4096;
const VERSION: [u8; 21] = *b"\x15\0\0\0\x64\xff\xff\0\x10\0\0\x08\x009P2000.L";
/// Fid 0 is the root.
const ATTACH: [u8; 23] = *b"\x17\0\0\0\x68\0\0\0\0\0\0\xff\xff\xff\xff\0\0\0\0\0\0\0\0";
const RLERROR: u8 = 7;
/// Each type with its fields: fid, name, a count of 1, byte, word, quadword or data.
const MESSAGES: [(u8, &str); 30] = [
    (8, "f"),
    (12, "fw"),
    (14, "fnwww"),
    (16, "fnnw"),
    (18, "fnwwww"),
    (20, "ffn"),
    (22, "f"),
    (24, "fq"),
    (26, "fwwwwqqqqq"),
    (30, "ffn"),
    (32, "fnqw"),
    (40, "fqw"),
    (50, "fw"),
    (52, "fbwqqwn"),
    (54, "fbqqwn"),
    (70, "ffn"),
    (72, "fnww"),
    (74, "fnfn"),
    (76, "fnw"),
    (104, "ffnnw"),
    (108, "1"),
    (110, "ff1n"),
    (110, "ff1n"),
    (116, "fqw"),
    (116, "fqw"),
    (118, "fqd"),
    (118, "fqd"),
    (118, "fqd"),
    (120, "f"),
    (122, "f"),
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
