//! A shared directory under a guest that sends plausible and damaged FUSE requests.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use ::virtio_fs::{Directory, ReadOnlyFolder, Request, Server};
use arbitrary::{Result, Unstructured};

use crate::Reached;
use crate::virtio_9p::{NAMES, SECRET, with_share};
use Field::{Bytes, Handle, Name, Node, Size, Word};

/// A part of a request's arguments.
enum Field {
    Name,
    Node,
    Handle,
    /// 64 bits with a small value, so that files stay small.
    Size,
    /// 32 bits with one of these values.
    Word(&'static [u32]),
    /// This many zeros.
    Bytes(usize),
}

const MODE: Field = Word(&[0o100_700, 0o106_755, 0o010_700]);
const FLAGS: Field = Word(&[2, 2, 0, 0o1002, 0o2001]);
const CHOICE: Field = Word(&[0, 1, 2]);

/// The goal that a success reaches, the opcode, and the arguments.
#[rustfmt::skip]
const REQUESTS: [(&str, u32, &[Field]); 18] = [
    ("name looked up", 1, &[Name]),
    ("node forgotten", 2, &[Size]),
    ("attributes set", 4, &[Word(&[1, 6, 8, 0x30, 0x48]), Bytes(4), Handle, Size, Bytes(44), MODE, Bytes(4), CHOICE, CHOICE]),
    ("symlink created", 6, &[Name, Name]),
    ("node created", 8, &[MODE, Bytes(12), Name]),
    ("directory created", 9, &[MODE, Bytes(4), Name]),
    ("file removed", 10, &[Name]),
    ("file linked", 13, &[Word(&[2, 3]), Bytes(4), Name]),
    ("file opened", 14, &[FLAGS, CHOICE]),
    ("file read", 15, &[Handle, Size, Size]),
    ("file written", 16, &[Handle, Size, Word(&[1, 9]), CHOICE, Bytes(8), FLAGS, Bytes(13)]),
    ("file closed", 18, &[Handle]),
    ("file locked", 33, &[Handle, Bytes(24), CHOICE, Bytes(4), Word(&[1])]),
    ("file created", 35, &[FLAGS, MODE, Bytes(8), Name]),
    ("directory listed", 44, &[Handle, Bytes(8), Size]),
    ("file renamed", 12, &[Node, Name, Name]),
    ("file renamed", 45, &[Node, CHOICE, Bytes(4), Name, Name]),
    ("file copied", 47, &[Handle, Size, Node, Handle, Size, Size]),
];

/// Sends `data` as requests to a directory. Nothing outside of it is read or changed.
pub fn virtio_fs(data: &[u8]) -> Reached {
    let mut goals = REQUESTS.map(|(goal, ..)| goal).to_vec();
    goals.dedup();
    let mut reached = Reached::new(&goals);
    with_share(|share| {
        let mut u = Unstructured::new(data);
        let kind = u.int_in_range(0..=7_u8).unwrap_or(0);
        let is_read_only = kind < 2;
        let mut server: Box<dyn Server> = match kind {
            0 => Box::new(ReadOnlyFolder::open(share).expect("a directory")),
            _ => Box::new(Directory::open(share, is_read_only).expect("a directory")),
        };
        let protected = [
            share.with_file_name("secret"),
            share.into(),
            share.join("a"),
            share.join("b"),
        ];
        let protected = &protected[..if is_read_only { 4 } else { 1 }];
        let before: Vec<_> = protected.iter().map(|path| attributes(path)).collect();
        // The end of the input is the end of the run.
        let _ended = drive(&mut u, &mut *server, &mut reached).is_err();
        assert!(protected.iter().map(|path| attributes(path)).eq(before));
    });
    reached
}

fn attributes(path: &Path) -> (u32, u32, u64, u64, i64) {
    let file = fs::symlink_metadata(path).expect("the file still exists");
    (
        file.mode(),
        file.uid(),
        file.nlink(),
        file.size(),
        file.mtime_nsec(),
    )
}

fn drive(u: &mut Unstructured<'_>, server: &mut dyn Server, reached: &mut Reached) -> Result<()> {
    // Nodes 2 and 3, and handle 1.
    for (opcode, node, arguments) in [
        (1, 1, &b"a\0"[..]),
        (1, 1, b"b\0"),
        (14, 2, &2_u64.to_le_bytes()),
    ] {
        let _failed = server.handle(Request::new(opcode, node, arguments), &mut Vec::new());
    }
    for _ in 0..64 {
        let &(goal, intended, fields) = u.choose(&REQUESTS)?;
        let (mut opcode, mut arguments) = (intended, Vec::new());
        for field in fields {
            append(u, field, &mut arguments)?;
        }
        match u.int_in_range(0..=7_u8)? {
            1 => arguments.truncate(u.choose_index(arguments.len())?),
            2 => opcode = u.int_in_range(0..=52)?,
            3 => arguments
                .splice(..0, u.arbitrary::<[u8; 8]>()?)
                .for_each(drop),
            _ => {}
        }
        // A long FALLOCATE would fill the host's disk.
        if let (43, Some(high_length)) = (opcode, arguments.get_mut(18..24)) {
            high_length.fill(0);
        }
        let mut reply = Vec::new();
        let result = server.handle(Request::new(opcode, node(u)?, &arguments), &mut reply);
        assert!(!String::from_utf8_lossy(&reply).contains(SECRET));
        reached.add(goal, result.is_ok() && opcode == intended);
    }
    Ok(())
}

fn node(u: &mut Unstructured<'_>) -> Result<u64> {
    u.choose(&[1, 1, 1, 1, 1, 2, 2, 3, 4, 5, 0]).copied()
}

fn append(u: &mut Unstructured<'_>, field: &Field, arguments: &mut Vec<u8>) -> Result<()> {
    match *field {
        Name if u.ratio(1, 4)? => arguments.extend([*u.choose(&NAMES)?, &[0]].concat()),
        Name => arguments.extend([u.int_in_range(b'a'..=b'd')?, 0]),
        Node => arguments.extend(node(u)?.to_le_bytes()),
        Handle => arguments.extend(u.choose(&[1_u64, 1, 2, 3])?.to_le_bytes()),
        Size => arguments.extend(u.choose(&[0_u64, 1, 99, 4096])?.to_le_bytes()),
        Word(values) => arguments.extend(u.choose(values)?.to_le_bytes()),
        Bytes(length) => arguments.resize(arguments.len() + length, 0),
    }
    Ok(())
}
