//! Describes the files that back guest memory, so that stub processes can map it.

use std::cell::RefCell;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use crate::stubs::FILES_MAX;
use vm_memory::{FileOffset, GuestMemoryBackend, GuestMemoryRegion};

use crate::LazyMemory;

/// A range of guest memory whose content is in a file.
#[derive(Clone, Debug)]
pub struct MemoryFile {
    /// The first guest-physical address.
    pub gpa: u64,
    /// Length in bytes.
    pub length: u64,
    /// The file, and the offset at which the range begins.
    pub file: FileOffset,
}

impl MemoryFile {
    /// The files of all regions of `memory`; `None` if a region has none.
    pub fn all_of<M: GuestMemoryBackend>(memory: &M) -> Option<Vec<Self>> {
        let files = memory.iter().map(|region| {
            Some(Self {
                gpa: region.start_addr().0,
                length: region.len(),
                file: region.file_offset()?.clone(),
            })
        });
        files.collect()
    }
}

#[derive(Debug)]
pub(crate) struct MemoryFiles {
    /// Each range with its index in `files`.
    ranges: Vec<(usize, MemoryFile)>,
    /// The distinct files.
    files: Vec<FileOffset>,
    /// The memory that is not in the files yet.
    pub(crate) lazy: Option<RefCell<LazyMemory>>,
}

impl MemoryFiles {
    /// Indexes the memory ranges. Returns `None` if there are more files than a stub supports.
    pub(crate) fn new(ranges: Vec<MemoryFile>) -> Option<Self> {
        let mut files: Vec<FileOffset> = Vec::new();
        let number = |range: MemoryFile| {
            let file = range.file.file().as_raw_fd();
            let known = files.iter().position(|old| old.file().as_raw_fd() == file);
            let number = known.unwrap_or_else(|| {
                files.push(range.file.clone());
                files.len() - 1
            });
            (number, range)
        };
        let ranges = ranges.into_iter().map(number).collect();
        (files.len() <= FILES_MAX).then_some(Self {
            ranges,
            files,
            lazy: None,
        })
    }

    pub(crate) fn borrowed_fds(&self) -> Vec<BorrowedFd<'_>> {
        self.files.iter().map(|file| file.file().as_fd()).collect()
    }

    /// The file index and offset that back `gpa`; `None` outside file-backed RAM.
    pub(crate) fn find(&self, gpa: u64) -> Option<(usize, u64)> {
        if let Some(lazy) = &self.lazy {
            lazy.borrow_mut().share_chunk(gpa);
        }
        self.ranges.iter().find_map(|(number, range)| {
            let offset = gpa.checked_sub(range.gpa);
            let offset = offset.filter(|offset| *offset < range.length)?;
            Some((*number, range.file.start() + offset))
        })
    }
}
