//! Tracks which pages of a file the guest has cached, and whether they are still valid.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use host_directory::host::{self, Time};
use rustix::fs::Statx;
use rustix::io::Result;
use twox_hash::XxHash3_64;

use super::files::read_at;

pub(super) const PAGE: usize = 4096;
/// The maximum number of page hashes per file, which covers 16 GiB.
const HASHES_MAX: usize = 1 << 22;

/// A file's size and modification time, by which Linux detects new content.
pub(super) type Version = (u64, Time);
/// A file's size, mtime and ctime, which together identify its content. The ctime reveals changes
/// that preserve the mtime, such as `cp -p`.
pub(super) type Stamp = (Version, Time);

pub(super) fn file_version(status: &Statx) -> Version {
    (status.stx_size, host::time(status.stx_mtime))
}

pub(super) fn file_stamp(status: &Statx) -> Stamp {
    (file_version(status), host::time(status.stx_ctime))
}

pub(super) fn current_stamp(file: &File) -> Option<Stamp> {
    host::status(file).ok().map(|status| file_stamp(&status))
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub(super) struct PageCache {
    /// The file's `Stamp` and the guest's count of lock grants, as of the last time that the guest
    /// dropped its cached pages.
    validated: Option<(Stamp, u64)>,
    /// The `Stamp` that the file has unless the host has changed it. It is set on revalidation, and
    /// updated after the guest's own changes.
    pub(super) expected: Option<Stamp>,
    pub(super) has_pages: bool,
    /// The highest file offset up to which the guest has read pages since the last refresh.
    pub(super) read_end: u64,
    /// Whether the guest has mapped the file. FUSE does not report `mmap`, but page faults and
    /// write-back show it.
    pub(super) is_mapped: bool,
    /// An mtime that the guest has set explicitly. It is reapplied after the write-back of pages
    /// that were dirtied earlier.
    pub(super) explicit_mtime: Option<Time>,
    /// The hash of each page's content on the host when the guest read it, by offset. Only kept
    /// while the file can be mapped for writing.
    hashes: BTreeMap<u64, u64>,
}

impl PageCache {
    /// Returns whether the guest may keep its cached pages. If not, the caller must make the guest
    /// drop them.
    ///
    /// `grants` is the number of locks granted so far. A new grant also invalidates the pages,
    /// because most writes through mappings on the host do not update the file's timestamps.
    pub(super) fn revalidate(&mut self, status: &Statx, grants: u64) -> bool {
        let current = Some((file_stamp(status), grants));
        let is_valid = self.validated == current;
        if !is_valid {
            self.validated = current.filter(|_| !host::is_racy(status));
            self.expected = Some(file_stamp(status));
        }
        is_valid
    }

    /// Records the hashes of the pages that the guest has read at `offset`. Set `is_last` if the
    /// file ends where `data` ends.
    pub(super) fn note_read(&mut self, offset: u64, data: &[u8], is_last: bool) {
        for (page, start, piece) in split_at_page_boundaries(offset, data) {
            if start == 0 && (is_last || piece.len() == PAGE) {
                self.insert(page, piece);
            }
        }
    }

    /// Updates the page hashes for `data`, which is in the guest's page cache and is about to be
    /// written to `file`.
    pub(super) fn note_write(&mut self, file: &File, offset: u64, data: &[u8]) -> Result<()> {
        for (page, start, piece) in split_at_page_boundaries(offset, data) {
            if piece.len() == PAGE {
                self.insert(page, piece);
            } else if let Some(&known) = self.hashes.get(&page) {
                let mut content = read_page(file, page)?;
                if hash(&content) == known {
                    content[start..][..piece.len()].copy_from_slice(piece);
                    self.insert(page, &content);
                }
            }
        }
        Ok(())
    }

    /// Notes that a range is about to be zeroed or cut off. The guest drops the pages inside it,
    /// but keeps those at its ends, whose write-back must still be checked.
    pub(super) fn note_zeroed_range(&mut self, files: &[Arc<File>], offset: u64, length: u64) {
        let (size, end) = (PAGE as u64, offset.saturating_add(length));
        let first = offset
            .checked_next_multiple_of(size)
            .unwrap_or(end)
            .min(end);
        let last = (end - end % size).max(first);
        if first < last {
            self.forget_hashes(first, last - first);
        }
        for (from, to) in [(offset, first), (last, end)] {
            let zeros = &[0; PAGE][..usize::try_from(to - from).unwrap_or(0)];
            if from < to
                && !files
                    .iter()
                    .any(|file| self.note_write(file, from, zeros).is_ok())
            {
                self.forget_hashes(from, to - from);
            }
        }
    }

    /// Whether the guest could store to a page at or after `offset` without any request.
    pub(super) fn is_mappable_from(&self, offset: u64) -> bool {
        let page = offset - offset % PAGE as u64;
        self.has_pages && self.hashes.range(page..).next().is_some()
    }

    /// Writes dirty pages. Returns false if the host has changed one of them since the guest read
    /// it.
    ///
    /// The host has no atomic compare-and-write, so only the bytes that the guest has changed are
    /// written. A concurrent write to other bytes is then preserved, as it would be with a local
    /// mapping.
    pub(super) fn write_back(&mut self, file: &File, offset: u64, data: &[u8]) -> io::Result<bool> {
        let Some(changes) = self.guest_modified_ranges(file, offset, data)? else {
            return Ok(false);
        };
        host_directory::write_ranges(file, offset, data, &changes)?;
        self.note_read(offset, data, true);
        Ok(true)
    }

    /// Returns the ranges of `data` that the guest has modified, or `None` if the host has modified
    /// one of the same pages.
    fn guest_modified_ranges(
        &self,
        file: &File,
        offset: u64,
        data: &[u8],
    ) -> Result<Option<Vec<Range<usize>>>> {
        let (mut changes, mut position) = (Vec::<Range<usize>>::new(), 0);
        let mut add = |range: Range<usize>| match changes.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => changes.push(range),
        };
        for (page, start, piece) in split_at_page_boundaries(offset, data) {
            let range = position..position + piece.len();
            position = range.end;
            let Some(&known) = self.hashes.get(&page) else {
                add(range);
                continue;
            };
            let content = read_page(file, page)?;
            // Also accept the page if only the part covered by this write matches the hash. The
            // host may have appended to the last page, and the write does not overwrite the
            // appended data.
            if hash(&content) != known && hash(&content[..piece.len()]) != known {
                return Ok(None);
            }
            for (at, &old) in range.zip(&content[start..]) {
                if data[at] != old {
                    add(at..at + 1);
                }
            }
        }
        Ok(Some(changes))
    }

    /// Forgets the content of the pages that overlap `length` bytes at `offset`.
    pub(super) fn forget_hashes(&mut self, offset: u64, length: u64) {
        let range = offset - offset % PAGE as u64..offset.saturating_add(length);
        for page in self
            .hashes
            .range(range)
            .map(|(&page, _)| page)
            .collect::<Vec<_>>()
        {
            self.hashes.remove(&page);
        }
    }

    fn insert(&mut self, page: u64, content: &[u8]) {
        self.hashes.insert(page, hash(content));
        if self.hashes.len() > HASHES_MAX {
            self.hashes.pop_last();
        }
    }
}

/// Splits `data` at page boundaries. Yields the file offset of each page, the offset within that
/// page, and the bytes.
fn split_at_page_boundaries(offset: u64, data: &[u8]) -> impl Iterator<Item = (u64, usize, &[u8])> {
    let start = usize::try_from(offset % PAGE as u64).unwrap_or(0);
    let (first, rest) = data.split_at(data.len().min(PAGE - start));
    let all = [(start, first)]
        .into_iter()
        .chain(rest.chunks(PAGE).map(|piece| (0, piece)));
    let pages = (offset - start as u64..u64::MAX).step_by(PAGE);
    pages
        .zip(all)
        .map(|(page, (start, piece))| (page, start, piece))
}

fn read_page(file: &File, offset: u64) -> Result<Vec<u8>> {
    let mut page = Vec::new();
    read_at(file, offset, PAGE, &mut page)?;
    page.extend_from_slice(&[0; PAGE][page.len()..]);
    Ok(page)
}

/// Hashes a page, padded with zeros, so that extending a file does not change the hash of its last
/// page.
fn hash(content: &[u8]) -> u64 {
    let mut page = [0; PAGE];
    page[..content.len()].copy_from_slice(content);
    XxHash3_64::oneshot(&page)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn host_write_between_conflict_check_and_write_back_is_preserved() {
        let (file, mut pages) = (tempfile::tempfile().unwrap(), PageCache::default());
        file.write_all_at(b"abc", 0).unwrap();
        pages.note_read(0, b"abc", true);
        let changes = pages
            .guest_modified_ranges(&file, 0, b"AbC")
            .unwrap()
            .unwrap();
        file.write_all_at(b"B", 1).unwrap();
        host_directory::write_ranges(&file, 0, b"AbC", &changes).unwrap();
        assert_eq!(io::read_to_string(file).unwrap(), "ABC");
    }
}
