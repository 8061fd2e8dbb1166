//! The VMM's system calls that change mappings. Guests see each change before its call returns, and
//! memory that was moved to a memfd behaves like the mapping that it has replaced.

use std::ops::Range;
use std::os::fd::AsFd;

use crate::RING_OFFSET;
use crate::maps::{self, READ_WRITE};
use rustix::fs::stat;

use super::call::{Call, Outcome};
use super::memory::{USERFAULTFD, Vmm};
use super::moved::Origin;
use super::vm::OBJECT_LENGTH;
use crate::server::PAGE;
use crate::server::error::{Error, Result};

const MADV_GUARD_INSTALL: i32 = 102;
/// The `madvise` values whose effect differs on memory that was moved to a memfd.
pub(super) const ADVICE: [i32; 6] = [
    libc::MADV_DONTNEED,
    libc::MADV_DONTNEED_LOCKED,
    libc::MADV_FREE,
    libc::MADV_REMOVE,
    libc::MADV_WIPEONFORK,
    MADV_GUARD_INSTALL,
];

/// Returns the page-aligned address range that a system call affects. The range is empty if the
/// kernel would reject the address.
fn page_range(start: u64, length: u64) -> Range<u64> {
    let end = start
        .checked_add(length)
        .and_then(|end| end.checked_next_multiple_of(PAGE));
    start..end.filter(|_| start.is_multiple_of(PAGE)).unwrap_or(start)
}

impl Vmm {
    pub(super) fn serve_mapping_call(&mut self, call: &mut Call<'_>) -> Result<Outcome> {
        if call.number == libc::SYS_mmap {
            if let Some(start) = self.map_vcpu(call)? {
                return Ok(Outcome::Return(start));
            }
            if call.arguments[3] as i32 & (libc::MAP_FIXED | libc::MAP_FIXED_NOREPLACE) == 0 {
                return Ok(Outcome::Pass);
            }
        }
        let [first, second, third, ..] = call.arguments;
        let range = match call.number {
            libc::SYS_mremap => return self.remap(call),
            libc::SYS_ioctl => page_range(
                call.thread.read_word(third)?,
                call.thread.read_word(third + 8)?,
            ),
            _ => page_range(first, second),
        };
        if !self.is_watched(&range) {
            return Ok(Outcome::Pass);
        }
        self.free_closed_vms();
        match call.number {
            libc::SYS_ioctl => Err(Error::unsupported(USERFAULTFD)),
            libc::SYS_madvise => self.serve_madvise(&range, third as i32),
            libc::SYS_mmap if self.is_discarding_mmap(call, &range)? => {
                self.moved.discard(&range).map(|()| Outcome::Return(first))
            }
            libc::SYS_mmap | libc::SYS_munmap => {
                let result = call.execute()?;
                self.on_mappings_replaced(call, &range)?;
                Ok(Outcome::Return(result))
            }
            _ => {
                // Update the VMs even if the call fails, because a failed `mprotect` may have
                // changed part of the range.
                let result = call.execute();
                self.mirror_change_in_vms(call, &range)?;
                result.map(Outcome::Return)
            }
        }
    }

    /// Serves an `mmap` of any vCPU but the first. The coalesced MMIO ring is stored in the first
    /// vCPU's file, so that page is mapped over the corresponding page of the new mapping. Returns
    /// `None` if the call is not such an `mmap`.
    fn map_vcpu(&self, call: &mut Call<'_>) -> Result<Option<u64>> {
        let [_, length, protection, flags, fd, offset] = call.arguments;
        let is_shared = flags as i32 & (libc::MAP_SHARED | libc::MAP_ANONYMOUS) == libc::MAP_SHARED;
        let Some(at) = (RING_OFFSET as u64)
            .checked_sub(offset)
            .filter(|&at| is_shared && at < length)
        else {
            return Ok(None);
        };
        let file = stat(call.thread.path(&format!("fd/{}", fd as i32))).ok();
        let inode = file
            .filter(|file| file.st_size.cast_unsigned() == OBJECT_LENGTH)
            .map(|file| file.st_ino);
        let mut vms = self.vms.iter().filter_map(|vm| vm.vcpus.split_first());
        let Some((first, _)) =
            vms.find(|(_, others)| others.iter().any(|vcpu| Some(vcpu.handle.inode) == inode))
        else {
            return Ok(None);
        };
        let start = call.execute()?;
        let ring = call.install(first.handle.file.as_fd(), true)?;
        let flags = (libc::MAP_SHARED | libc::MAP_FIXED).cast_unsigned().into();
        let mapped = call.inject(
            libc::SYS_mmap,
            &[
                start + at,
                PAGE,
                protection,
                flags,
                ring,
                RING_OFFSET as u64,
            ],
        );
        let _ = call.inject(libc::SYS_close, &[ring]);
        mapped.map(|_| Some(start))
    }

    fn is_watched(&self, range: &Range<u64>) -> bool {
        !range.is_empty()
            && (self.moved.overlaps(range) || self.vms.iter().any(|vm| vm.watched.overlaps(range)))
    }

    fn serve_madvise(&mut self, range: &Range<u64>, advice: i32) -> Result<Outcome> {
        let parts = self.moved.private_parts(range);
        match advice {
            libc::MADV_WIPEONFORK | MADV_GUARD_INSTALL => Err(Error::unsupported(
                "MADV_WIPEONFORK or guard pages in guest memory",
            )),
            _ if parts.is_empty() => Ok(Outcome::Pass),
            // Fail with `EINVAL`, as `MADV_REMOVE` does on private memory.
            libc::MADV_REMOVE => Err(libc::EINVAL.into()),
            _ if self.moved.has_origin(range, Origin::PrivateFile) => Err(Error::unsupported(
                "reverting guest memory to a privately mapped file",
            )),
            _ => {
                self.moved.discard(range)?;
                // Skip `MADV_FREE`, which files do not support. It is only a hint, so ignoring it
                // is valid for the whole range.
                Ok(if advice == libc::MADV_FREE {
                    Outcome::Return(0)
                } else {
                    Outcome::Pass
                })
            }
        }
    }

    /// Whether an `mmap` only discards memory that was moved to a memfd, by replacing it with an
    /// equivalent empty mapping. Balloon devices free memory this way.
    fn is_discarding_mmap(&self, call: &Call<'_>, range: &Range<u64>) -> Result<bool> {
        let (protection, flags) = (call.arguments[2] as i32, call.arguments[3] as i32);
        if protection != READ_WRITE
            || flags & !libc::MAP_NORESERVE
                != libc::MAP_FIXED | libc::MAP_PRIVATE | libc::MAP_ANONYMOUS
            || self.moved.has_origin(range, Origin::SharedAnonymous)
        {
            return Ok(false);
        }
        let old = maps::read(&call.thread.path("maps"), range)?.pop();
        Ok(old.is_some_and(|old| {
            old.range == *range
                && old.protection == READ_WRITE
                && self.moved.backing_file(&old).is_some()
        }))
    }

    fn remap(&mut self, call: &mut Call<'_>) -> Result<Outcome> {
        let [start, length, new_length, flags, target, _] = call.arguments;
        let is_fixed = flags as i32 & libc::MREMAP_FIXED != 0;
        let (old, new) = (
            page_range(start, length),
            page_range(if is_fixed { target } else { start }, new_length),
        );
        if !self.is_watched(&old) && !self.is_watched(&new) {
            return Ok(Outcome::Pass);
        }
        if flags as i32 & !libc::MREMAP_MAYMOVE == 0 && new_length <= length {
            call.execute()?;
            self.on_mappings_replaced(call, &(new.end..old.end))?;
            return Ok(Outcome::Return(start));
        }
        if old.is_empty() || self.moved.has_origin(&old, Origin::SharedAnonymous) {
            return Err(Error::unsupported("this mremap of shared guest memory"));
        }
        // Move the memory back to an anonymous mapping first, because the memfd cannot grow or move
        // with it.
        self.moved
            .copy_to_anonymous_memory(call, &old)
            .map_err(make_mirror_error_fatal)?;
        let result = call.execute();
        let mut changed = rangemap::RangeSet::from([old]);
        changed.extend(result.as_ref().map(|&start| page_range(start, new_length)));
        changed
            .iter()
            .try_for_each(|range| self.on_mappings_replaced(call, range))?;
        result.map(Outcome::Return)
    }

    /// Handles the removal or replacement of the mappings in `range`.
    fn on_mappings_replaced(&mut self, call: &mut Call<'_>, range: &Range<u64>) -> Result<()> {
        if range.is_empty() {
            return Ok(());
        }
        let mut old = self.moved.take_range(range);
        // Update the VMs before discarding the old pages, which guests use until then.
        self.mirror_change_in_vms(call, range)?;
        old.discard(range)
    }

    fn mirror_change_in_vms(&mut self, call: &mut Call<'_>, range: &Range<u64>) -> Result<()> {
        self.vms
            .iter_mut()
            .try_for_each(|vm| vm.mirror_change(call, &mut self.moved, range))
            .map_err(make_mirror_error_fatal)
    }
}

/// Makes a failure to mirror a mapping change fatal. The VMM's mapping has already changed, so the
/// guest would see other memory than the VMM.
fn make_mirror_error_fatal(error: Error) -> Error {
    match error {
        // These errors are not fatal, because they only mean that the VMM is exiting.
        Error::Errno(libc::ESRCH | libc::ENOENT) => error,
        _ => Error::Fatal(format!("cannot follow a change of guest memory: {error}")),
    }
}
