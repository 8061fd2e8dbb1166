//! A read-only folder under a guest that sends any FUSE request.

use std::fs;
use std::path::Path;

use ::virtio_fs::{ReadOnlyFolder, Request, Server};
use arbitrary::{Result, Unstructured};

use crate::virtio_9p::{NAMES, SECRET, with_share};

/// Sends `data` as requests to a folder, which stays unchanged and tells nothing from outside.
pub fn virtio_fs(data: &[u8]) {
    with_share(|share| {
        // The end of the input is the end of the run.
        let _ended = drive(&mut Unstructured::new(data), share).is_err();
        assert_eq!(fs::read_dir(share).expect("a folder").count(), 2);
    });
}

fn drive(u: &mut Unstructured<'_>, share: &Path) -> Result<()> {
    let mut folder = ReadOnlyFolder::open(share).expect("a folder");
    for _ in 0..64 {
        // LOOKUP and READ more often than the others.
        let opcodes = [1, 1, 15, u.int_in_range(0..=52)?];
        let (opcode, node) = (*u.choose(&opcodes)?, u.int_in_range(0..=4)?);
        let mut arguments = Vec::new();
        for _ in 0..u.int_in_range(0..=4)? {
            match u.int_in_range(0..=3)? {
                0 => arguments.extend([*u.choose(&NAMES)?, &[0]].concat()),
                1 => arguments.extend(u.arbitrary::<[u8; 8]>()?),
                _ => arguments.extend(u.choose(&[0u64, 1, 2, 99])?.to_le_bytes()),
            }
        }
        let mut reply = Vec::new();
        let _failed = folder.handle(Request::new(opcode, node, &arguments), &mut reply);
        assert!(!String::from_utf8_lossy(&reply).contains(SECRET));
    }
    Ok(())
}
