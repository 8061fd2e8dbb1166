//! Moves the VMM's memory to memfds, which the VM's process can map, and back.
//!
//! Each move has its own file, so a VM never gets the memory of another.

use std::fs::File;
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use crate::maps::{self, Mapping, READ_WRITE};
use crate::{Caller, MappedFile, intersection};
use rangemap::RangeMap;
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use zerocopy::IntoBytes;

use super::call::Call;
use super::thread::Thread;
use super::vm::sealed_file;
use crate::server::error::{Error, Result};
use crate::server::{HUGE_PAGE, PAGE};

/// The number of pages that are copied at once.
const CHUNK: usize = 256;

/// The kind of mapping that the VMM originally created. The moved memory must keep behaving like
/// that kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Anonymous,
    Heap,
    PrivateFile,
    SharedAnonymous,
}

/// The memory that was moved to memfds, keyed by the VMM's addresses.
#[derive(Debug, Default)]
pub(super) struct MovedMemory(RangeMap<u64, (MappedFile, Origin)>);

fn to_syscall_argument(value: i32) -> u64 {
    value.cast_unsigned().into()
}

impl MovedMemory {
    pub(super) fn overlaps(&self, range: &Range<u64>) -> bool {
        self.0.overlaps(range)
    }

    pub(super) fn has_origin(&self, range: &Range<u64>, wanted: Origin) -> bool {
        self.0
            .overlapping(range)
            .any(|(_, (_, origin))| *origin == wanted)
    }

    pub(super) fn is_in_heap(&self, address: u64) -> bool {
        matches!(self.0.get(&address), Some((_, Origin::Heap)))
    }

    /// Returns the memfd that backs `mapping`, or `None` if the mapping is not moved memory.
    pub(super) fn backing_file(&self, mapping: &Mapping) -> Option<MappedFile> {
        let (file, _) = self.0.get(&mapping.range.start)?;
        mapping.is_of(file.file()).then(|| file.clone())
    }

    /// The parts of `range` that the VMM mapped as private memory.
    pub(super) fn private_parts(&self, range: &Range<u64>) -> Vec<(Range<u64>, MappedFile)> {
        let parts = self
            .0
            .overlapping(range)
            .filter(|(_, (_, origin))| *origin != Origin::SharedAnonymous);
        parts
            .map(|(part, (file, _))| (intersection(part, range), file.clone()))
            .collect()
    }

    /// Copies the contents of `mapping` to a new memfd, and makes the calling thread map the memfd
    /// at the same address.
    pub(super) fn move_to_memfd(
        &mut self,
        call: &mut Call<'_>,
        mapping: &Mapping,
    ) -> Result<MappedFile> {
        let (start, length) = (mapping.range.start, mapping.range.end - mapping.range.start);
        // Choose a file offset with the same huge page alignment as the address, so that huge pages
        // can be used.
        let offset = start % HUGE_PAGE;
        let file = MappedFile::new(
            Arc::new(sealed_file(c"guest-memory", offset + length)?),
            start,
            offset,
        );
        copy_nonzero_pages(call.thread, mapping, &file)?;
        let fd = call.install(file.file().as_fd(), true)?;
        let flags = to_syscall_argument(libc::MAP_SHARED | libc::MAP_FIXED);
        let mapped = call.inject(
            libc::SYS_mmap,
            &[
                start,
                length,
                to_syscall_argument(mapping.protection),
                flags,
                fd,
                offset,
            ],
        );
        let _ = call.inject(libc::SYS_close, &[fd]);
        mapped.map_err(|error| {
            Error::Refused(format!(
                "cannot map shared guest memory in the VMM: {error}"
            ))
        })?;
        let origin = match &*mapping.name {
            _ if mapping.is_shared => Origin::SharedAnonymous,
            "[heap]" => Origin::Heap,
            "/dev/zero" | "/anon_hugepage (deleted)" => Origin::Anonymous,
            _ if mapping.is_private_anonymous() => Origin::Anonymous,
            _ => Origin::PrivateFile,
        };
        self.0.insert(mapping.range.clone(), (file.clone(), origin));
        restore_advice(call, mapping);
        Ok(file)
    }

    /// Replaces the caller's moved private memory in `range` with an anonymous copy.
    pub(super) fn copy_to_anonymous_memory(
        &self,
        call: &mut Call<'_>,
        range: &Range<u64>,
    ) -> Result<()> {
        if self.private_parts(range).is_empty() {
            return Ok(());
        }
        for mapping in maps::read(&call.thread.path("smaps"), range)? {
            let Some(file) = self
                .backing_file(&mapping)
                .filter(|_| !self.has_origin(&mapping.range, Origin::SharedAnonymous))
            else {
                continue;
            };
            let (start, length) = (mapping.range.start, mapping.range.end - mapping.range.start);
            let flags =
                to_syscall_argument(libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED);
            call.inject(
                libc::SYS_mmap,
                &[
                    start,
                    length,
                    to_syscall_argument(READ_WRITE),
                    flags,
                    u64::MAX,
                ],
            )?;
            write_used_pages(&file, call.thread, &mapping.range)?;
            if mapping.protection != READ_WRITE {
                call.inject(
                    libc::SYS_mprotect,
                    &[start, length, to_syscall_argument(mapping.protection)],
                )?;
            }
            restore_advice(call, &mapping);
        }
        Ok(())
    }

    /// Frees the private memory in `range`, which then behaves like a new anonymous mapping.
    pub(super) fn discard(&mut self, range: &Range<u64>) -> Result<()> {
        for (part, file) in self.private_parts(range) {
            let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            fallocate(
                file.file(),
                mode,
                file.offset(part.start),
                part.end - part.start,
            )?;
            if self.has_origin(&part, Origin::PrivateFile) {
                self.0.insert(part, (file, Origin::Anonymous));
            }
        }
        Ok(())
    }

    /// Removes the records for `range`, which the VMM no longer maps, and returns them.
    pub(super) fn take_range(&mut self, range: &Range<u64>) -> Self {
        let parts = self
            .0
            .overlapping(range)
            .map(|(part, value)| (intersection(part, range), value.clone()));
        let taken = Self(parts.collect());
        self.0.remove(range.clone());
        taken
    }
}

/// Gives a forked child process a private copy of the moved memory that it has inherited from the
/// VMM.
pub(super) fn copy_for_child(call: &mut Call<'_>, moved: &MovedMemory) -> Result<()> {
    let shares_memory = |flags| flags & to_syscall_argument(libc::CLONE_VM) != 0;
    let is_fork = match call.number {
        libc::SYS_fork => true,
        libc::SYS_clone => !shares_memory(call.arguments[0]),
        libc::SYS_clone3 => call
            .thread
            .read_word(call.arguments[0])
            .is_ok_and(|flags| !shares_memory(flags)),
        _ => false,
    };
    if is_fork {
        moved.copy_to_anonymous_memory(call, &(0..u64::MAX))
    } else {
        Ok(())
    }
}

fn restore_advice(call: &mut Call<'_>, mapping: &Mapping) {
    let Range { start, end } = mapping.range;
    for advice in mapping.advice() {
        // Ignore errors, because the memory is usable without the advice.
        let _ = call.inject(
            libc::SYS_madvise,
            &[start, end - start, to_syscall_argument(advice)],
        );
    }
}

/// Copies the pages of `mapping` that are not zero.
fn copy_nonzero_pages(thread: Thread, mapping: &Mapping, file: &MappedFile) -> Result<()> {
    const PRESENT_OR_SWAPPED: u64 = 3 << 62;
    const SIZE: usize = PAGE as usize;
    let is_sparse = mapping.is_private_anonymous();
    if is_sparse && !mapping.is_resident && !mapping.is_swapped {
        return Ok(());
    }
    let pagemap = File::open(thread.path("pagemap"))
        .ok()
        .filter(|_| is_sparse);
    let mut buffer = vec![0; CHUNK * SIZE];
    for start in mapping.range.clone().step_by(buffer.len()) {
        let pages = CHUNK.min(((mapping.range.end - start) / PAGE) as usize);
        let entries = &mut [PRESENT_OR_SWAPPED; CHUNK][..pages];
        if let Some(pagemap) = &pagemap {
            pagemap.read_exact_at(entries.as_mut_bytes(), start / PAGE * 8)?;
        }
        if entries.iter().all(|entry| entry & PRESENT_OR_SWAPPED == 0) {
            continue;
        }
        let bytes = &mut buffer[..pages * SIZE];
        thread.read(start, bytes)?;
        for (address, page) in (start..).step_by(SIZE).zip(bytes.chunks(SIZE)) {
            if page != [0; SIZE] {
                file.file().write_all_at(page, file.offset(address))?;
            }
        }
    }
    Ok(())
}

fn write_used_pages(file: &MappedFile, thread: Thread, range: &Range<u64>) -> Result<()> {
    let (first, end) = (file.offset(range.start), file.offset(range.end));
    let (mut next, mut page) = (first, [0; PAGE as usize]);
    // Copy only the pages that hold data. `SEEK_DATA` fails, which ends the loop, if the rest of
    // the file is a hole.
    while let Ok(offset) = seek(file.file(), SeekFrom::Data(next))
        && offset < end
    {
        file.file().read_exact_at(&mut page, offset)?;
        thread.write(range.start + (offset - first), &page)?;
        next = offset + PAGE;
    }
    Ok(())
}
