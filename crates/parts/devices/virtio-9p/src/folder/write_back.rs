//! Distinguishes the write-back of a guest's page cache from its `write` calls. Both arrive as
//! `Twrite`.
//!
//! Linux has two designs, and each corrupts files if all writes are applied as they are:
//!
//! - 6.1 sends a `write` at once, and then writes back the mapped page that it overlaps, with the
//!   old content. It opens a dedicated fid for write-back: the only one without `O_LARGEFILE`.
//! - 6.12 caches writes, and writes back through the file's newest writable fid, even if that one
//!   appends. It opens all writable fids with `O_RDWR`, and sends `O_LARGEFILE` only with
//!   `Tlcreate`. It passes `O_APPEND` on only if the program also reads.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};

use super::Folder;
use super::files::{ACCESS, APPEND, DIRECT, DSYNC, LARGEFILE, RDONLY, RDWR, TRUNC};

const PAGE: u64 = 4096;
/// The number of recent writes and lookups that are remembered. A few suffice, because the
/// write-back of a stale page immediately follows the write, and an open immediately follows its
/// lookup.
const RECENT_MAX: usize = 64;

/// Device and inode.
type FileId = (u64, u64);

impl Folder {
    /// Declares that the guest mounts with `cache=mmap` or `cache=loose`, which the server cannot
    /// learn from 9P.
    ///
    /// Linux 6.12 then caches all appends and serializes them. Otherwise a file opened as `a+`
    /// bypasses the cache, and loses appends if another descriptor uses the cache. The setting
    /// takes effect once the guest has opened a directory or read a file, which shows its version.
    #[must_use]
    pub fn with_caching_guest(mut self) -> Self {
        self.write_back.is_mount_cached = true;
        self
    }
}

/// The open regular files of a writable directory.
#[derive(Debug, Default)]
pub(super) struct WriteBack {
    /// Set by [`Folder::with_caching_guest`].
    is_mount_cached: bool,
    /// Whether the guest caches writes like Linux 6.12, once a `Tlopen` has shown that.
    caches_writes: Option<bool>,
    files: BTreeMap<FileId, OpenFile>,
    file_of_fid: BTreeMap<u32, FileId>,
    /// The sizes that were last reported for files that were not open, newest first.
    reported: VecDeque<(FileId, u64)>,
}

#[derive(Debug, Default)]
struct OpenFile {
    /// The size as the guest knows it.
    size: u64,
    /// False if `size` is only the size at the first open.
    is_size_certain: bool,
    /// The guest has no cached data beyond this offset.
    cached_end: u64,
    fids: BTreeMap<u32, Role>,
}

#[derive(Debug)]
enum Role {
    /// Writes through this fid are applied unchanged.
    Plain,
    /// On Linux 6.1, a fid that carries `write` calls. `recent` lists the written ranges that the
    /// guest's cached pages may still lack.
    Uncached {
        recent: VecDeque<Range<u64>>,
        /// Whether the guest may cache writes to this fid, as it does for `Cached`. This is set if
        /// the fid was opened before the server knew the guest's caching behaviour.
        may_cache: bool,
    },
    /// On Linux 6.1, a fid that is used only to write back cached pages.
    Dedicated,
    /// On Linux 6.12, a fid that may write back cached pages at any offset.
    Cached,
    /// On Linux 6.12, a fid that carries appends. If the file is mapped, the fid also writes back
    /// the pages below `mapped_end`.
    Appending { mapped_end: u64 },
}

impl Role {
    /// Whether the guest may hold written data for this fid in its cache.
    fn may_cache(&self) -> bool {
        match self {
            Self::Cached | Self::Dedicated => true,
            Self::Uncached { may_cache, .. } => *may_cache,
            Self::Plain | Self::Appending { .. } => false,
        }
    }
}

/// The request that opened a fid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Opened {
    /// `Tlopen`.
    ByOpen,
    /// `Tlcreate`.
    NewFile,
    /// `Tlcreate`, for a file that the host had already created.
    ExistingFile,
}

impl WriteBack {
    /// Returns the same settings without open files.
    pub(super) fn without_open_files(&self) -> Self {
        Self {
            is_mount_cached: self.is_mount_cached,
            ..Self::default()
        }
    }

    /// Registers a fid that was opened with the 9P `flags`.
    pub(super) fn open(
        &mut self,
        fid: u32,
        file: &File,
        flags: u32,
        how: Opened,
    ) -> io::Result<()> {
        // Detect the guest's caching behaviour from `O_LARGEFILE`. Linux 6.12 never sends the flag,
        // and 6.1 omits it only for 32-bit programs, so seeing it once is conclusive.
        if how == Opened::ByOpen && flags != RDWR && self.caches_writes != Some(false) {
            self.caches_writes = Some(flags & LARGEFILE == 0);
        }
        let is_emptied = how == Opened::NewFile || flags & TRUNC != 0;
        self.close(fid);
        let metadata = file.metadata()?;
        if !metadata.is_file() {
            return Ok(());
        }
        let open = self.files.entry(file_id(&metadata)).or_default();
        if open.fids.is_empty() || is_emptied {
            (open.size, open.cached_end) = (metadata.len(), 0);
            let reported = self
                .reported
                .iter()
                .find(|(file, _)| *file == file_id(&metadata));
            open.is_size_certain =
                is_emptied || reported.is_some_and(|&(_, size)| size == open.size);
            self.reported
                .retain(|(file, _)| *file != file_id(&metadata));
        }
        let role = open.role_for_new_fid(flags, self.caches_writes, self.is_mount_cached);
        let guest_chooses_offsets = matches!(role, Role::Cached) && flags & APPEND != 0;
        open.fids.insert(fid, role);
        self.file_of_fid.insert(fid, file_id(&metadata));
        if guest_chooses_offsets {
            fcntl_setfl(file, fcntl_getfl(file)? - OFlags::APPEND)?;
        }
        Ok(())
    }

    /// Registers a fid restored from a saved state, which records neither the 9P open flags nor the
    /// pages that the guest has read.
    pub(super) fn restore(&mut self, fid: u32, file: &File) -> io::Result<()> {
        let (metadata, flags) = (file.metadata()?, fcntl_getfl(file)?);
        let open = self.files.entry(file_id(&metadata)).or_default();
        (open.size, open.cached_end) = (metadata.len(), metadata.len());
        let role = match (flags.contains(OFlags::RDWR), flags.contains(OFlags::APPEND)) {
            (true, true) => Role::Appending {
                mapped_end: open.size,
            },
            (true, false) => Role::Cached,
            (false, _) => Role::Plain,
        };
        open.fids.insert(fid, role);
        self.file_of_fid.insert(fid, file_id(&metadata));
        Ok(())
    }

    pub(super) fn close(&mut self, fid: u32) {
        if let Some(id) = self.file_of_fid.remove(&fid)
            && let Some(open) = self.files.get_mut(&id)
        {
            open.fids.remove(&fid);
            if open.fids.is_empty() {
                self.files.remove(&id);
            }
        }
    }

    /// Whether the guest must send each `write` on this fid at once, for the host to append.
    pub(super) fn must_bypass_cache(&mut self, fid: u32) -> bool {
        let role = self
            .open_file_for_fid(fid)
            .and_then(|open| open.fids.get(&fid));
        matches!(role, Some(Role::Appending { .. }))
    }

    /// Whether the reply to a `Tgetattr` should include the file's size. `is_stat` is true for
    /// `stat`, and false for a lookup.
    ///
    /// Linux 6.12 adopts the reported size even if it has extended the file in its cache since it
    /// sent the request, and then loses data or hangs. A `stat` therefore gets the size only if the
    /// guest does not know it already.
    pub(super) fn reports_size(&mut self, metadata: &Metadata, is_stat: bool) -> bool {
        let size = metadata.len();
        let Some(open) = self.files.get_mut(&file_id(metadata)) else {
            self.reported.push_front((file_id(metadata), size));
            self.reported.truncate(RECENT_MAX);
            return true;
        };
        if !is_stat {
            return true;
        }
        // Never assume that the guest knows the size of a hard-linked file, because it has a
        // separate inode for each link.
        let is_known = open.is_size_certain && open.size == size && metadata.nlink() <= 1;
        (open.size, open.is_size_certain) = (size, true);
        !(is_known && open.any_fid_has_role(Role::may_cache))
    }

    /// Records that the guest has set a file's size. The guest may then cache the new pages without
    /// reading them.
    pub(super) fn note_resize(&mut self, metadata: &Metadata) {
        let Some(open) = self.files.get_mut(&file_id(metadata)) else {
            return;
        };
        (open.size, open.cached_end) = (metadata.len(), metadata.len());
        for role in open.fids.values_mut() {
            match role {
                Role::Appending { mapped_end } => *mapped_end = open.size,
                Role::Uncached { recent, .. } => recent.clear(),
                _ => {}
            }
        }
    }

    /// Notes a read, which may have filled cached pages.
    pub(super) fn note_read(&mut self, fid: u32, offset: u64, length: usize) {
        let fills_pages = offset.is_multiple_of(PAGE) && length > 0;
        let Some(open) = self.open_file_for_fid(fid).filter(|_| fills_pages) else {
            return;
        };
        let range = range(offset, length);
        open.cached_end = open.cached_end.max(range.end.min(open.size));
        if let Some(Role::Appending { mapped_end }) = open.fids.get_mut(&fid) {
            *mapped_end = open.cached_end;
        }
        open.take_recent(&range);
    }

    /// Executes a `Twrite`, and returns the number of bytes that it took.
    pub(super) fn write(
        &mut self,
        fid: u32,
        file: &File,
        data: &[u8],
        offset: u64,
    ) -> io::Result<usize> {
        let Some(open) = self.open_file_for_fid(fid) else {
            return file.write_at(data, offset);
        };
        let wanted = range(offset, data.len());
        let is_whole_pages = offset.is_multiple_of(PAGE)
            && (wanted.end.is_multiple_of(PAGE) || wanted.end == open.size);
        let count = match open.fids.get(&fid) {
            Some(Role::Dedicated) if offset.is_multiple_of(PAGE) => {
                write_except(file, data, offset, open.take_recent(&wanted))?
            }
            Some(&Role::Appending { mapped_end })
                if is_whole_pages && offset < mapped_end && wanted.end <= open.size =>
            {
                write_in_place(file, data, offset)?
            }
            // An offset beyond the end of the file means that earlier data is still in the guest's
            // cache, so write at that offset instead of appending.
            Some(Role::Appending { .. })
                if open.any_fid_has_role(Role::may_cache) && offset > file.metadata()?.len() =>
            {
                write_in_place(file, data, offset)?
            }
            _ => file.write_at(data, offset)?,
        };
        open.note_write(fid, range(offset, count));
        Ok(count)
    }

    fn open_file_for_fid(&mut self, fid: u32) -> Option<&mut OpenFile> {
        self.files.get_mut(self.file_of_fid.get(&fid)?)
    }
}

impl OpenFile {
    fn role_for_new_fid(
        &self,
        flags: u32,
        caches_writes: Option<bool>,
        is_mount_cached: bool,
    ) -> Role {
        let is_read_write = flags & ACCESS == RDWR;
        let may_cache = is_read_write && caches_writes != Some(false);
        let has_uncached = self.any_fid_has_role(|role| matches!(role, Role::Uncached { .. }));
        if may_cache && flags & APPEND != 0 {
            // Let the guest cache appends where possible, because an uncached append takes only a
            // shared lock and invalidates the page at the old file position. Linux never caches
            // synchronous writes.
            let is_cached = is_mount_cached && caches_writes == Some(true) && flags & DSYNC == 0;
            // Linux writes cached pages back through the newest fid, so this fid is `Cached` if any
            // older fid may cache.
            match is_cached || self.any_fid_has_role(Role::may_cache) {
                true => Role::Cached,
                false => Role::Appending {
                    mapped_end: self.cached_end,
                },
            }
        } else if flags == RDWR && has_uncached && caches_writes != Some(true) {
            Role::Dedicated
        } else if flags == RDWR || is_read_write && caches_writes == Some(true) {
            Role::Cached
        } else if flags & ACCESS == RDONLY || flags & DIRECT != 0 {
            // Read-only and `O_DIRECT` fids need no tracking: Linux writes dirty pages back before
            // a direct write.
            Role::Plain
        } else if may_cache && flags & DSYNC != 0 {
            // Treat a synchronous fid as `Cached`. Linux 6.12 sends synchronous writes through the
            // opening fid, where they would be mistaken for the uncached writes of 6.1.
            Role::Cached
        } else {
            Role::Uncached {
                recent: VecDeque::new(),
                may_cache,
            }
        }
    }

    fn any_fid_has_role(&self, test: impl Fn(&Role) -> bool) -> bool {
        self.fids.values().any(test)
    }

    fn note_write(&mut self, fid: u32, written: Range<u64>) {
        self.is_size_certain |= written.end >= self.size;
        self.size = self.size.max(written.end);
        if self.any_fid_has_role(|role| matches!(role, Role::Dedicated))
            && let Some(Role::Uncached { recent, .. }) = self.fids.get_mut(&fid)
        {
            match recent.front_mut() {
                // Merge adjacent ranges, because a long write arrives as several messages.
                Some(last) if last.end == written.start => last.end = written.end,
                _ => recent.push_front(written),
            }
            recent.truncate(RECENT_MAX);
        }
    }

    /// Removes and returns the parts of recent writes that lie in `range`.
    fn take_recent(&mut self, range: &Range<u64>) -> Vec<Range<u64>> {
        let mut taken = Vec::new();
        for role in self.fids.values_mut() {
            let Role::Uncached { recent, .. } = role else {
                continue;
            };
            for Range { start, end } in std::mem::take(recent) {
                taken.push(start.max(range.start)..end.min(range.end));
                let outside = [start..end.min(range.start), start.max(range.end)..end];
                recent.extend(outside.into_iter().filter(|part| !part.is_empty()));
            }
            recent.truncate(RECENT_MAX);
        }
        taken.retain(|part| !part.is_empty());
        taken
    }
}

fn file_id(metadata: &Metadata) -> FileId {
    (metadata.dev(), metadata.ino())
}

fn range(offset: u64, length: usize) -> Range<u64> {
    offset..offset.saturating_add(length as u64)
}

/// Writes `data` at `offset`, but skips the file ranges in `kept`, which retain their contents.
fn write_except(
    file: &File,
    data: &[u8],
    offset: u64,
    mut kept: Vec<Range<u64>>,
) -> io::Result<usize> {
    let index = |at: u64| usize::try_from(at - offset).unwrap_or(data.len());
    kept.sort_unstable_by_key(|part| part.start);
    let mut next = offset;
    for part in kept {
        if next < part.start {
            file.write_all_at(&data[index(next)..index(part.start)], next)?;
        }
        next = next.max(part.end);
    }
    file.write_all_at(&data[index(next)..], next)?;
    Ok(data.len())
}

/// Writes at `offset` despite `O_APPEND`, with which Linux's `pwrite` ignores the offset.
fn write_in_place(file: &File, data: &[u8], offset: u64) -> io::Result<usize> {
    let flags = fcntl_getfl(file)?;
    fcntl_setfl(file, flags - OFlags::APPEND)?;
    let written = file.write_at(data, offset);
    fcntl_setfl(file, flags)?;
    written
}
