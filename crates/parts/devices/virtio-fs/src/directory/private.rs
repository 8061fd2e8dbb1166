//! A private directory: the guest caches all of it, uses it as the lower layer of an overlay, and
//! sends the upper layer when its work has ended.
//!
//! The upper layer is [received](receive) into a [staging] directory, and a [plan] compares it with
//! the host's files. The [steps] of a [journal] then [apply] all of it, or are taken back.

mod apply;
mod baseline;
mod compare;
mod database_logs;
mod error;
mod future_times;
mod git_index;
mod journal;
mod keep;
mod metadata;
mod moves;
mod plan;
mod receive;
mod records;
mod share;
mod slots;
mod staging;
mod steps;
mod tree;
mod turns;
mod unsynced;
mod users;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use host_directory::host;
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashSet;
use rustix::fs::{FileType, SeekFrom, Statx, seek};
use rustix::io::Errno;

use super::Directory;
use super::lookup::{Caching, Static, UNLIMITED_SECONDS};
use super::nodes::ROOT;
use super::overlay::SEEK_DATA;
use super::wire::{self, ENTRY_SIZE, Fields, append_u64s_then_u32s};
use crate::Request;
use apply::WriteBack;
use baseline::Baseline;
use error::Result;
use receive::Receiver;
use records::Decoder;
use share::Share;
use staging::TURN;
use turns::{Turn, WAIT_FOR_STARTING};
use unsynced::Unsynced;

pub use error::WriteBackError;
pub(super) use staging::is_temporary_name;

/// The name and node ID of the file to which the agent writes the [records].
const CHANNEL_NAME: &[u8] = b".virtio-fs-changes";
const CHANNEL: u64 = u64::MAX;
/// Each takes a descriptor, of which a process may have only 1,024.
const PINNED_MAX: usize = 64;

#[derive(Debug)]
pub(super) struct Private {
    baseline: Baseline,
    decoder: Decoder,
    receiver: Receiver,
    /// Whether the agent has announced the transfer, which makes the channel exist.
    has_channel: bool,
    /// The nodes whose descriptors are never closed.
    pinned: FxHashSet<u64>,
    stale_listings: Vec<PathBuf>,
    warnings: Vec<String>,
}

impl Directory {
    /// Lets the guest cache everything, and refuses its requests for changes. The guest must mount
    /// an overlay, and send the upper layer for [`apply_changes`](Self::apply_changes). Call this
    /// after the other settings. Such a directory cannot be saved while it is mounted.
    ///
    /// # Errors
    ///
    /// The host's error if the directory's attributes cannot be read, and those of
    /// [`finish_write_backs`](Self::finish_write_backs), which it calls.
    pub fn into_private(mut self) -> io::Result<Self> {
        let warnings = self.finish_write_backs().map_err(io::Error::other)?;
        self.static_part = Static::Everything;
        self.nodes.get(ROOT)?.caching = Caching::Static;
        self.private = Some(Box::new(Mutex::new(Private {
            baseline: Baseline::new(&self.status(ROOT)?),
            decoder: Decoder::default(),
            receiver: Receiver::default(),
            has_channel: false,
            pinned: FxHashSet::default(),
            stale_listings: Vec::new(),
            warnings,
        })));
        Ok(self)
    }

    /// Completes or undoes the write-backs that a kill or a power cut has interrupted at the top of
    /// this directory, and returns warnings for the user. It first waits ten seconds for one that
    /// is running.
    ///
    /// # Errors
    ///
    /// [`WriteBackError::Unfinished`] if the directory still has a part of a guest's changes.
    pub fn finish_write_backs(&self) -> Result<Vec<String>, WriteBackError> {
        let share = Share::new(&self.nodes.export, Unsynced::default());
        let top = Path::new("");
        let mut warnings = Vec::new();
        let export = &self.nodes.export;
        // Only a run that may write to the whole directory of a write-back can finish it.
        let is_unfinished_here = export.is_read_only() && share.exists(Path::new(TURN)) == Ok(true);
        let unfinished = match is_unfinished_here {
            true => Some(PathBuf::from(".")),
            false => turns::find_turn_above(export.root()),
        };
        if let Some(path) = unfinished {
            warnings.push(format!(
                "a write-back in {path:?} of a share is running or was interrupted, so some files \
                 may be old and others new: a run that can write to that directory finishes it"
            ));
        }
        if export.is_read_only() || !turns::has_temporary_files(&share, top) {
            return Ok(warnings);
        }
        match Turn::take(&share, top, WAIT_FOR_STARTING, &mut || {}) {
            Ok(turn) => {
                let result = turns::recover(&share, top, &mut warnings, &mut || {});
                turn.release(&share);
                result?;
            }
            Err(Errno::BUSY) => warnings.push(
                "another run is still in its write-back, so some files may be old and others new: \
                 if that run is suspended, continue or end it"
                    .into(),
            ),
            Err(error) => warnings.push(format!(
                "cannot tell whether another run's write-back is unfinished: {error}: check the \
                 directories \".write-back-N\""
            )),
        }
        Ok(warnings)
    }

    /// The host's mount points inside the directory and relative to it, parents first.
    #[must_use]
    pub fn mount_points(&self) -> Vec<PathBuf> {
        self.nodes.export.mount_points()
    }

    /// The number of bytes of changes that a private directory has received.
    #[must_use]
    pub fn received_bytes(&self) -> u64 {
        self.private().map_or(0, |private| private.decoder.position)
    }

    /// Like [`apply_all_changes`](Self::apply_all_changes), for a guest with one private directory.
    #[must_use]
    pub fn apply_changes(&self, progress: &mut dyn FnMut()) -> Vec<WriteBackError> {
        Self::apply_all_changes(&[self], progress).remove(0)
    }

    /// Applies the changes that the private ones among a guest's `directories` have received, or
    /// none of them, and returns all that went wrong in each directory. Call this once, when the
    /// guest has stopped. It calls `progress` for each step, and each second while it waits for
    /// another run's write-back.
    #[must_use]
    pub fn apply_all_changes(
        directories: &[&Self],
        progress: &mut dyn FnMut(),
    ) -> Vec<Vec<WriteBackError>> {
        let mut privates: Vec<_> = directories.iter().map(|it| it.private().ok()).collect();
        let mut write_backs = Vec::new();
        let mut reports = Vec::new();
        let mut errors = Vec::new();
        for (directory, private) in directories.iter().zip(&mut privates) {
            errors.push(Vec::new());
            let Some(private) = private.as_deref_mut() else {
                continue;
            };
            let export = &directory.nodes.export;
            let mut stale = private.baseline.stale_files(export);
            stale.append(&mut private.stale_listings);
            let receiver = std::mem::take(&mut private.receiver);
            write_backs.push(WriteBack::new(export, &mut private.baseline, receiver));
            reports.push((errors.len() - 1, stale, &mut private.warnings));
        }
        apply::apply(&mut write_backs, progress);
        for (mut write_back, (index, stale, warnings)) in write_backs.into_iter().zip(reports) {
            warnings.append(&mut write_back.warnings);
            if write_back.is_committed {
                warnings.extend(warnings_after_commit(&mut write_back, stale));
            }
            errors[index] = write_back.errors;
        }
        errors
    }

    pub(super) fn private_warnings(&self) -> Vec<String> {
        self.private()
            .map(|private| private.warnings.clone())
            .unwrap_or_default()
    }

    fn private(&self) -> Result<MutexGuard<'_, Private>> {
        let private = self.private.as_ref().ok_or(Errno::OPNOTSUPP)?;
        Ok(private.lock())
    }

    pub(super) fn open_channel(&self) -> Result<()> {
        let mut private = self.private()?;
        // From now on, the staging directory changes the mtime of its parent.
        if !std::mem::replace(&mut private.has_channel, true) {
            private.stale_listings = private.baseline.stale_listings(&self.nodes.export);
        }
        Ok(())
    }

    pub(super) fn dispatch_private(
        &mut self,
        request: Request<'_>,
        reply: &mut Vec<u8>,
    ) -> Result<()> {
        let (id, mut fields) = (request.node, Fields(request.arguments));
        match request.opcode {
            // Nodes are kept, because overlayfs stores their IDs as the origins of its copies.
            wire::FORGET | wire::BATCH_FORGET => {}
            wire::OPEN | wire::FLUSH | wire::FSYNC | wire::FSYNCDIR | wire::SYNCFS | wire::POLL => {
                return Err(Errno::NOSYS);
            }
            _ if id == CHANNEL => self.serve_channel(request, reply)?,
            wire::LOOKUP => self.look_up_private(id, fields.string()?, reply)?,
            wire::GETATTR => {
                let status = self.status(id)?;
                append_u64s_then_u32s(reply, &[UNLIMITED_SECONDS, 0], &[]);
                self.put_attributes(id, &status, reply)?;
            }
            wire::GETXATTR => {
                fields.u64()?;
                if metadata::is_overlays(fields.string()?) {
                    return Err(Errno::NODATA);
                }
                self.read_private_xattr(request, reply)?;
            }
            wire::LISTXATTR => self.read_private_xattr(request, reply)?,
            wire::LSEEK => {
                let position = match (fields.u64()?, fields.u64()?, fields.u32()?) {
                    (_, offset, SEEK_DATA) => SeekFrom::Data(offset),
                    (_, offset, _) => SeekFrom::Hole(offset),
                };
                let file = self.nodes.open_for_reading(id, FileType::RegularFile)?;
                append_u64s_then_u32s(reply, &[seek(file, position)?], &[]);
            }
            wire::READDIR => {
                self.note_hidden_mount(id);
                let directory = self.nodes.descriptor(id)?;
                self.private()?.baseline.note_listing(id, &directory)?;
                self.read_directory(request, reply)?;
            }
            wire::READ => {
                let file = self.nodes.open_for_reading(id, FileType::RegularFile)?;
                let export = &self.nodes.export;
                self.private()?.baseline.note_read(export, id, &file);
                self.dispatch(request, reply)?;
            }
            wire::INIT | wire::DESTROY | wire::STATFS | wire::READLINK | wire::OPENDIR => {
                self.dispatch(request, reply)?;
            }
            wire::IOCTL => return Err(Errno::NOTTY),
            // Linux falls back from newer requests, such as `STATX`, only after `ENOSYS`.
            newer if newer > wire::TMPFILE => return Err(Errno::NOSYS),
            _ => return Err(Errno::ROFS),
        }
        Ok(())
    }

    /// Returns the node of a name, or `None` if the guest may cache that it is missing.
    fn find_private(&mut self, parent: u64, name: &[u8]) -> Result<Option<(u64, Statx)>> {
        // Linux checks the target of a rename again, and overlayfs fails if that has changed.
        let seen = self.private()?.baseline.find(Some(parent), name);
        if let Some(id) = seen
            && let Ok(status) = self.status(id)
        {
            return Ok(Some((id, status)));
        }
        let directory = self.nodes.directory(parent)?;
        let file = match self.nodes.export.look_up(&directory, host::checked(name)?) {
            Err(Errno::NOENT) => {
                self.private()?.baseline.note_missing((parent, name));
                return Ok(None);
            }
            file => file?,
        };
        let status = self.nodes.export.attributes(&file)?;
        // The guest would cache this lock for ever. The write-back takes the real one.
        if name == git_index::LOCK_NAME
            && self.private()?.baseline.is_recent(&status)
            && self.nodes.export.look_up(&directory, b"HEAD").is_ok()
        {
            return Err(Errno::NOENT);
        }
        let id = self.nodes.look_up((parent, name), &status)?;
        self.private()?.baseline.note((parent, name), id, &status);
        self.keep_open(id, name, file)?;
        Ok(Some((id, status)))
    }

    /// The guest caches a name for ever, so its file should outlast a replacement by the host.
    /// That holds for the files used last, and always for Git's index, which `git status` replaces.
    fn keep_open(&mut self, id: u64, name: &[u8], file: File) -> Result<()> {
        let file = Arc::new(file);
        let is_pinned = name == git_index::NAME && {
            let mut private = self.private()?;
            let baseline = &mut private.baseline;
            baseline.note_git_index(&self.nodes.export, id, &file);
            let is_index = baseline.get(id)?.is_git_index();
            let has_room = private.pinned.len() < PINNED_MAX;
            is_index && has_room && private.pinned.insert(id)
        };
        match is_pinned {
            true => self.nodes.get(id)?.open.push(file),
            false => self.nodes.hold_descriptor(id, file),
        }
        Ok(())
    }

    /// A file that the host has replaced has no attributes any more. The guest may still replace
    /// it too, and the write-back then compares both.
    fn read_private_xattr(&mut self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<()> {
        let is_listing = request.opcode == wire::LISTXATTR;
        let file = match self.nodes.descriptor(request.node) {
            Err(Errno::STALE) if is_listing => {
                if Fields(request.arguments).u32()? == 0 {
                    append_u64s_then_u32s(reply, &[], &[0, 0]);
                }
                return Ok(());
            }
            Err(Errno::STALE) => return Err(Errno::NODATA),
            file => file?,
        };
        if is_listing {
            let baseline = &mut self.private()?.baseline;
            baseline.note_xattrs(&self.nodes.export, request.node, &file)?;
        }
        self.read_xattr(request, reply)
    }

    fn look_up_private(&mut self, parent: u64, name: &[u8], reply: &mut Vec<u8>) -> Result<()> {
        let put_header = |reply: &mut Vec<u8>, id| {
            append_u64s_then_u32s(
                reply,
                &[id, 0, UNLIMITED_SECONDS, UNLIMITED_SECONDS, 0],
                &[],
            );
        };
        let (id, status) = match name {
            // Linux uses these two names to decode a file handle.
            b"." => (parent, self.status(parent)?),
            b".." => {
                let id = self
                    .nodes
                    .get(parent)?
                    .names
                    .first()
                    .map_or(ROOT, |name| name.0);
                (id, self.status(id)?)
            }
            CHANNEL_NAME if parent == ROOT => {
                self.private()?
                    .has_channel
                    .then_some(())
                    .ok_or(Errno::NOENT)?;
                put_header(reply, CHANNEL);
                put_channel_attributes(reply);
                return Ok(());
            }
            _ if is_temporary_name(name) => return Err(Errno::NOENT),
            _ => {
                let Some(found) = self.find_private(parent, name)? else {
                    put_header(reply, 0);
                    reply.resize(ENTRY_SIZE, 0);
                    return Ok(());
                };
                found
            }
        };
        put_header(reply, id);
        self.put_attributes(id, &status, reply)
    }

    fn serve_channel(&self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<()> {
        match request.opcode {
            wire::GETATTR => {
                append_u64s_then_u32s(reply, &[UNLIMITED_SECONDS, 0], &[]);
                put_channel_attributes(reply);
            }
            wire::WRITE => {
                let mut fields = Fields(request.arguments);
                let (_, offset, length) = fields.io_range()?;
                // The rest of `struct fuse_write_in`.
                fields.bytes(20)?;
                let Private {
                    baseline,
                    decoder,
                    receiver,
                    ..
                } = &mut *self.private()?;
                let result = decoder.feed(offset, fields.bytes(length)?, &mut |record| {
                    receiver.receive(&self.nodes.export, baseline, record)
                });
                result.inspect_err(|&error| receiver.fail(error))?;
                append_u64s_then_u32s(reply, &[length as u64], &[]);
            }
            _ => return Err(Errno::NODATA),
        }
        Ok(())
    }
}

fn warnings_after_commit(write_back: &mut WriteBack<'_>, mut stale: Vec<PathBuf>) -> Vec<String> {
    let mut warnings = Vec::new();
    let reowned = &mut write_back.received.reowned;
    reowned.append(&mut write_back.plan.regrouped);
    if let Some(paths) = format_paths(reowned) {
        warnings.push(format!(
            "the new {paths} cannot have the old owner or group, or its directory's, on the \
             host: use chown if they matter"
        ));
    }
    if let Some(paths) = format_paths(&mut write_back.received.with_dropped_properties) {
        warnings.push(format!(
            "the host's {paths} lacks flags of chattr, privileged attributes, or changes \
             to its allocated space: repeat those commands there if they matter"
        ));
    }
    if let Some(paths) = format_paths(&mut write_back.plan.possibly_in_use) {
        warnings.push(format!(
            "cannot tell whether another process has {paths} open for writing, whose later writes \
             would be lost: keep files that are in use out of a private share"
        ));
    }
    if let Some(paths) = format_paths(&mut stale) {
        warnings.push(format!(
            "the host changed {paths}, which the guest had cached, so the guest may have read old \
             contents: keep such files out of a private share"
        ));
    }
    warnings
}

/// Names the first paths in order, and counts the others. Returns `None` if there is none.
fn format_paths(paths: &mut Vec<PathBuf>) -> Option<String> {
    const NAMED_MAX: usize = 10;
    paths.sort_unstable();
    paths.dedup();
    let named = paths.iter().take(NAMED_MAX).map(|path| format!("{path:?}"));
    let named = named.collect::<Vec<_>>().join(", ");
    match paths.len() {
        0 => None,
        1..=NAMED_MAX => Some(named),
        count => Some(format!("{named} and {} more", count - NAMED_MAX)),
    }
}

/// Appends `struct fuse_attr`. The file is so large that no write extends it.
fn put_channel_attributes(reply: &mut Vec<u8>) {
    let mode = (FileType::RegularFile.as_raw_mode() | 0o200).into();
    let narrow = [0, 0, 0, mode, 1, 0, 0, 0, 0, 0];
    append_u64s_then_u32s(reply, &[CHANNEL, 1 << 62, 0, 0, 0, 0], &narrow);
}
