//! The VMM's system calls that change mappings. Guests see each change before its call returns, and
//! memory that was moved to a memfd behaves like the mapping that it has replaced.

use std::ops::Range;
use std::os::fd::AsFd;

use rustix::fs::stat;
use soft_kvm_core::RING_OFFSET;
use soft_kvm_core::maps::{self, READ_WRITE};

use super::call::{Call, Outcome};
use super::memory::{USERFAULTFD, Vmm};
use super::moved::Origin;
use super::vm::OBJECT_LENGTH;
use crate::PAGE;
use crate::error::{Error, Result};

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

/// The pages that a call affects; none if the kernel refuses the address.
fn pages(start: u64, length: u64) -> Range<u64> {
    let end = start
        .checked_add(length)
        .and_then(|end| end.checked_next_multiple_of(PAGE));
    start..end.filter(|_| start.is_multiple_of(PAGE)).unwrap_or(start)
}

impl Vmm {
    pub(super) fn mapping_call(&mut self, call: &mut Call<'_>) -> Result<Outcome> {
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
            libc::SYS_ioctl => pages(
                call.thread.read_word(third)?,
                call.thread.read_word(third + 8)?,
            ),
            _ => pages(first, second),
        };
        if !self.is_watched(&range) {
            return Ok(Outcome::Pass);
        }
        self.free_closed_vms();
        match call.number {
            libc::SYS_ioctl => Err(Error::unsupported(USERFAULTFD)),
            libc::SYS_madvise => self.advise(&range, third as i32),
            libc::SYS_mmap if self.only_discards(call, &range)? => {
                self.moved.discard(&range).map(|()| Outcome::Return(first))
            }
            libc::SYS_mmap | libc::SYS_munmap => {
                let result = call.execute()?;
                self.on_mappings_replaced(call, &range)?;
                Ok(Outcome::Return(result))
            }
            _ => {
                // A failed `mprotect` may have changed a part of the range.
                let result = call.execute();
                self.update(call, &range)?;
                result.map(Outcome::Return)
            }
        }
    }

    /// Serves an `mmap` of a vCPU other than the first, whose file has the coalesced MMIO ring.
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

    fn advise(&mut self, range: &Range<u64>, advice: i32) -> Result<Outcome> {
        let parts = self.moved.private_parts(range);
        match advice {
            libc::MADV_WIPEONFORK | MADV_GUARD_INSTALL => Err(Error::unsupported(
                "MADV_WIPEONFORK or guard pages in guest memory",
            )),
            _ if parts.is_empty() => Ok(Outcome::Pass),
            // Fail as the call would on private memory.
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

    /// Whether an `mmap` replaces moved memory with an equivalent empty mapping, as balloons do.
    fn only_discards(&self, call: &Call<'_>, range: &Range<u64>) -> Result<bool> {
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
            pages(start, length),
            pages(if is_fixed { target } else { start }, new_length),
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
            .copy_out(call, &old)
            .map_err(fatal_mirror_error)?;
        let result = call.execute();
        let mut changed = rangemap::RangeSet::from([old]);
        changed.extend(result.as_ref().map(|&start| pages(start, new_length)));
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
        let mut old = self.moved.take(range);
        // Update the VMs before discarding the old pages, which guests use until then.
        self.update(call, range)?;
        old.discard(range)
    }

    fn update(&mut self, call: &mut Call<'_>, range: &Range<u64>) -> Result<()> {
        self.vms
            .iter_mut()
            .try_for_each(|vm| vm.update(call, &mut self.moved, range))
            .map_err(fatal_mirror_error)
    }
}

/// Makes a failure to mirror a mapping change fatal. The VMM's mapping has already changed, so the
/// guest would see other memory than the VMM.
fn fatal_mirror_error(error: Error) -> Error {
    match error {
        // The VMM is exiting.
        Error::Errno(libc::ESRCH | libc::ENOENT) => error,
        _ => Error::Fatal(format!("cannot follow a change of guest memory: {error}")),
    }
}
