//! Compares versions of Git's index without the parts that `git status` refreshes.
//!
//! The format is that of gitformat-index(5), in versions 2 to 4.

use std::fs::File;

use host_directory::Export;
use rustix::fs::OFlags;
use twox_hash::XxHash3_64;

use super::share::read;
use crate::directory::files::read_at;

pub(super) const NAME: &[u8] = b"index";
/// Git creates this file beside the index while it changes that.
pub(super) const LOCK_NAME: &[u8] = b"index.lock";
const SIZE_MAX: u64 = 256 << 20;
/// The extensions that only speed Git up.
const CACHES: [&[u8]; 5] = [b"TREE", b"UNTR", b"FSMN", b"EOIE", b"IEOT"];
const EXTENDED_FLAG: u16 = 0x4000;
const NAME_LENGTH_MASK: u16 = 0xfff;

/// A digest of what the index stages, or `None` if `file` is not an index of Git.
pub(super) fn digest(export: &Export, file: &File) -> Option<u64> {
    let mut signature = Vec::new();
    let opened = export.reopen(file, OFlags::RDONLY).ok()?;
    read_at(&opened, 0, 4, &mut signature).ok()?;
    if signature != b"DIRC" {
        return None;
    }
    let bytes = read(export, file, SIZE_MAX).ok()?;
    // The index does not say whether its repository uses SHA-1 or SHA-256.
    digest_with(&bytes, 20).or_else(|| digest_with(&bytes, 32))
}

fn digest_with(bytes: &[u8], id_length: usize) -> Option<u64> {
    let mut staged = Vec::new();
    // The checksum at the end has the length of an object's ID.
    let mut rest = bytes.get(4..bytes.len().checked_sub(id_length)?)?;
    let version = number(&mut rest).filter(|version| (2..=4).contains(version))?;
    for _ in 0..number(&mut rest)? {
        copy_entry(&mut rest, version, id_length, &mut staged)?;
    }
    while !rest.is_empty() {
        let signature = rest.split_off(..4)?;
        let length = number(&mut rest)?;
        let data = rest.split_off(..length as usize)?;
        if !CACHES.contains(&signature) {
            staged.extend(signature);
            staged.extend(data);
        }
    }
    Some(XxHash3_64::oneshot(&staged))
}

/// Appends the parts of an entry that do not come from `stat`.
fn copy_entry(
    rest: &mut &[u8],
    version: u32,
    id_length: usize,
    staged: &mut Vec<u8>,
) -> Option<()> {
    let start = rest.len();
    // Ten numbers come from `stat`, and only the seventh, the mode, is staged.
    staged.extend(&rest.split_off(..40)?[24..28]);
    let tail = *rest;
    rest.split_off(..id_length)?;
    let flags = u16::from_be_bytes(rest.split_off(..2)?.try_into().ok()?);
    if flags & EXTENDED_FLAG != 0 {
        rest.split_off(..2)?;
    }
    if version == 4 {
        // A number says how much of the previous name is dropped. Its last byte has bit 7 clear.
        let last = rest.iter().position(|byte| byte & 0x80 == 0)?;
        rest.split_off(..=last)?;
    }
    let name_length = rest.iter().position(|&byte| byte == 0)?;
    rest.split_off(..=name_length)?;
    staged.extend(&tail[..tail.len() - rest.len()]);
    if version == 4 {
        return Some(());
    }
    let length = start - rest.len();
    rest.split_off(..length.next_multiple_of(8) - length)?;
    let stated_length = usize::from(flags & NAME_LENGTH_MASK);
    (stated_length == name_length.min(NAME_LENGTH_MASK.into())).then_some(())
}

fn number(rest: &mut &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(rest.split_off(..4)?.try_into().ok()?))
}
