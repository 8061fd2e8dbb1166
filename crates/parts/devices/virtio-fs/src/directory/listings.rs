//! Open directories, and their listings.
//!
//! Each has its own descriptor, because a position may be valid only for the descriptor that gave
//! it: overlayfs, for example, counts the entries of a list that it made for that descriptor. If
//! the descriptor must be closed, the rest of the listing is read into memory first.

use std::fs::File;
use std::mem::MaybeUninit;
use std::sync::Arc;

use rustc_hash::FxHashMap;
use rustix::fs::{FileType, OFlags, RawDir};
use rustix::io::{Errno, Result};

use super::Directory;
use super::lookup::{Caching, Static};
use super::nodes::ROOT;
use super::open::{FOPEN_CACHE_DIR, FOPEN_KEEP_CACHE, HANDLES_MAX};
use super::private::is_temporary_name;
use super::wire::{self, ENTRY_SIZE, Fields, append_u64s_then_u32s};
use crate::Request;

/// The offset of the name in `struct fuse_dirent`.
const BEFORE_NAME: usize = 24;
/// The maximum size of all listings in memory.
const BUFFERED_MAX: usize = 64 << 20;
const MOVED: &str = "a listing that was in progress when the guest was saved may miss or repeat \
    entries, because its directory was changed or copied: list it again";

#[derive(Debug, Default)]
pub(super) struct Listings {
    open: FxHashMap<u64, Listing>,
    /// The last use of each handle that has a descriptor.
    pub(super) last_uses: FxHashMap<u64, u64>,
    buffered: usize,
}

#[derive(Debug, Default)]
struct Listing {
    node: u64,
    file: Option<Arc<File>>,
    /// The offset of the latest READDIR. The guest may not have used all of that reply.
    offset: Option<u64>,
    /// The encoded entries from `offset` on, if the descriptor was closed since.
    rest: Option<Vec<u8>>,
}

impl Listing {
    /// The entries from `offset` on, if they are in memory. A rewind must show the current ones.
    fn buffered(&self, offset: u64) -> Option<impl Iterator<Item = &[u8]>> {
        let mut entries = split_entries(self.rest.as_ref().filter(|_| offset != 0)?);
        let is_found = self.offset == Some(offset) || entries.any(|entry| leads_to(entry, offset));
        is_found.then_some(entries)
    }
}

impl Directory {
    pub(super) fn open_directory(&mut self, id: u64, reply: &mut Vec<u8>) -> Result<()> {
        let file = self.reopen_directory(id)?;
        if self.static_part == Static::Everything {
            // Return ENOSYS, which makes Linux open directories without a request and cache their
            // entries.
            return Err(Errno::NOSYS);
        }
        self.warn_if_agent_is_killed();
        self.nodes.check_not_removed(id)?;
        self.note_hidden_mount(id);
        self.handles.latest += 1;
        self.add_listing(self.handles.latest, id, file)?;
        let flags = match id != ROOT && self.watch_node(id) {
            true => FOPEN_CACHE_DIR | FOPEN_KEEP_CACHE,
            false => 0,
        };
        append_u64s_then_u32s(reply, &[self.handles.latest], &[flags, 0]);
        Ok(())
    }

    fn reopen_directory(&mut self, id: u64) -> Result<Arc<File>> {
        if !self.nodes.get(id)?.kind.is_dir() {
            return Err(Errno::INVAL);
        }
        let found = self.nodes.directory(id)?;
        self.nodes
            .export
            .reopen(&found, OFlags::RDONLY)
            .map(Arc::new)
    }

    fn add_listing(&mut self, number: u64, id: u64, file: Arc<File>) -> Result<()> {
        self.remove_listing(number);
        if self.listings.open.len() == HANDLES_MAX {
            return Err(Errno::NFILE);
        }
        self.make_room_for(&file);
        // A static node stands for its path: see `Nodes::close_static_directories`.
        let node = self.nodes.get(id)?;
        if node.caching != Caching::Static {
            node.open.push(Arc::clone(&file));
        }
        let listing = Listing {
            node: id,
            file: Some(file),
            ..Listing::default()
        };
        self.listings.open.insert(number, listing);
        self.listings
            .last_uses
            .insert(number, self.handles.next_use());
        Ok(())
    }

    pub(super) fn remove_listing(&mut self, number: u64) {
        self.listings.last_uses.remove(&number);
        if let Some(listing) = self.listings.open.remove(&number) {
            self.listings.buffered -= listing.rest.map_or(0, |rest| rest.len());
            if let Some(file) = listing.file {
                self.nodes.remove_open(listing.node, &file);
            }
        }
    }

    /// Closes a handle's descriptor, unless its state would be lost.
    pub(super) fn evict_listing(&mut self, number: u64) -> Option<()> {
        let listing = self.listings.open.get(&number)?;
        let (node, offset, file) = (listing.node, listing.offset, listing.file.clone()?);
        self.prepare_eviction(node, OFlags::RDONLY)?;
        let rest = match offset {
            Some(offset) => Some(self.remaining_entries(node, &file, offset)?),
            None => None,
        };
        self.remove_listing(number);
        self.listings.buffered += rest.as_ref().map_or(0, Vec::len);
        self.listings.open.insert(
            number,
            Listing {
                node,
                file: None,
                offset,
                rest,
            },
        );
        Some(())
    }

    fn remaining_entries(&mut self, id: u64, file: &File, offset: u64) -> Option<Vec<u8>> {
        let mut entries = Vec::new();
        let room = BUFFERED_MAX - self.listings.buffered;
        let mut output = Output {
            bytes: &mut entries,
            room,
            padding: 0,
        };
        let is_complete = self.list(id, file, offset, &mut output).ok()?;
        is_complete.then_some(entries)
    }

    /// Handles READDIR and READDIRPLUS by appending as many directory entries as fit. READDIRPLUS
    /// replies contain no attributes, because the guest would not be allowed to cache them.
    pub(super) fn read_directory(
        &mut self,
        request: Request<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<()> {
        let (id, (number, offset, room)) = (request.node, Fields(request.arguments).io_range()?);
        let padding = usize::from(request.opcode == wire::READDIRPLUS) * ENTRY_SIZE;
        let mut output = Output {
            bytes: reply,
            room,
            padding,
        };
        if self.static_part == Static::Everything {
            let file = self.nodes.open_for_reading(id, FileType::Directory)?;
            return self.list(id, &file, offset, &mut output).map(drop);
        }
        let listing = self
            .listings
            .open
            .get(&number)
            .filter(|open| open.node == id);
        if let Some(mut entries) = listing.and_then(|listing| listing.buffered(offset)) {
            entries.all(|entry| output.push(entry));
            return Ok(());
        }
        // A saved state lacks the open directories.
        let is_restored = listing.is_none();
        let file = match listing.and_then(|listing| listing.file.clone()) {
            Some(file) => file,
            None => self.resume_listing(number, id)?,
        };
        if is_restored && offset != 0 {
            let all = self.remaining_entries(id, &file, 0).unwrap_or_default();
            if !split_entries(&all).any(|entry| leads_to(entry, offset)) {
                self.warnings.insert(MOVED);
            }
        }
        self.listings
            .open
            .get_mut(&number)
            .ok_or(Errno::BADF)?
            .offset = Some(offset);
        self.listings
            .last_uses
            .insert(number, self.handles.next_use());
        self.list(id, &file, offset, &mut output).map(drop)
    }

    fn resume_listing(&mut self, number: u64, id: u64) -> Result<Arc<File>> {
        let file = self.reopen_directory(id)?;
        self.add_listing(number, id, Arc::clone(&file))
            .map(|()| file)
    }

    /// Encodes the entries from `offset` on, and returns whether all of them had room.
    fn list(&mut self, id: u64, file: &File, offset: u64, output: &mut Output<'_>) -> Result<bool> {
        let device = self.nodes.get(id)?.device();
        let device_bits = self.inode_bits_for_device(device);
        let listing = self.nodes.export.listing(file)?;
        listing.seek(offset)?;
        let (mut buffer, mut encoded) = ([MaybeUninit::uninit(); 4096], Vec::new());
        let mut entries = RawDir::new(file, &mut buffer);
        while let Some(entry) = entries.next().transpose()? {
            let name = entry.file_name().to_bytes();
            if self.private.is_some() && is_temporary_name(name) {
                continue;
            }
            let kind = match listing.kind(name, entry.file_type()) {
                None => continue,
                Some(FileType::Unknown) => 0,
                Some(kind) => kind.as_raw_mode() >> 12,
            };
            let position = [entry.ino() ^ device_bits, entry.next_entry_cookie()];
            encoded.clear();
            append_u64s_then_u32s(&mut encoded, &position, &[name.len() as u64, kind.into()]);
            encoded.extend(name);
            encoded.resize(encoded.len().next_multiple_of(8), 0);
            if !output.push(&encoded) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// A bounded sequence of `struct fuse_dirent`, each after `padding` zeros.
struct Output<'a> {
    bytes: &'a mut Vec<u8>,
    room: usize,
    padding: usize,
}

impl Output<'_> {
    fn push(&mut self, entry: &[u8]) -> bool {
        let start = self.bytes.len() + self.padding;
        let fits = start + entry.len() <= self.room;
        if fits {
            self.bytes.resize(start, 0);
            self.bytes.extend(entry);
        }
        fits
    }
}

fn split_entries(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let name_length = Fields(bytes.get(16..)?).u32().ok()? as usize;
        bytes.split_off(..(BEFORE_NAME + name_length).next_multiple_of(8))
    })
}

/// Whether the entry after `entry` is at `offset`.
fn leads_to(entry: &[u8], offset: u64) -> bool {
    entry[8..16] == offset.to_le_bytes()
}
