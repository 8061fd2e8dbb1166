//! A dirty log for any Linux kernel. Before Linux 6.7, it uses soft-dirty bits.

use std::fs::{self, File};
use std::hint::black_box;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use super::{GuestRam, WriteLog};
use crate::PageSet;

/// Finds the pages that were written since the last call, no matter whether a vCPU, a device or KVM
/// wrote them.
#[derive(Debug)]
pub enum DirtyLog {
    /// Userfaultfd write protection, since Linux 6.7.
    Protected(WriteLog),
    /// The soft-dirty bits of older kernels. They cannot be read and reset in one step, so the
    /// guest must not run meanwhile.
    SoftDirty(Arc<SoftDirty>),
}

impl DirtyLog {
    /// Logs writes from now on; earlier ones may be reported as well.
    ///
    /// # Errors
    ///
    /// If the kernel supports neither userfaultfd write protection nor soft-dirty bits.
    pub fn start(ram: &GuestRam) -> io::Result<Self> {
        let newer = match WriteLog::start(ram) {
            Ok(log) => return Ok(Self::Protected(log)),
            Err(error) => error,
        };
        let older = SoftDirty::start(ram).map_err(|older| {
            io::Error::other(format!(
                "this kernel does not say which pages are written (userfaultfd: {newer}; soft-dirty bits: {older}): \
                 use stop-and-copy or post-copy"
            ))
        })?;
        Ok(Self::SoftDirty(Arc::new(older)))
    }

    /// Returns the pages written since the last call.
    ///
    /// `at_rest` is called only if the log uses soft-dirty bits. It must keep the guest paused
    /// while it runs the closure that it is given.
    ///
    /// # Errors
    ///
    /// If the kernel or `at_rest` returns an error.
    pub fn take(
        &mut self,
        at_rest: impl FnOnce(Box<dyn FnOnce() -> io::Result<PageSet> + Send>) -> io::Result<PageSet>,
    ) -> io::Result<PageSet> {
        match self {
            Self::Protected(log) => log.take(),
            Self::SoftDirty(log) => {
                let log = Arc::clone(log);
                at_rest(Box::new(move || log.take()))
            }
        }
    }
}

/// The soft-dirty bits of `/proc/self/pagemap`: the pages written since the last write to
/// `/proc/self/clear_refs` (Linux, `admin-guide/mm/soft-dirty.rst`). When the bits are cleared, the
/// kernel removes write access from KVM's guests, too.
#[derive(Debug)]
pub struct SoftDirty {
    pagemap: File,
    page_size: u64,
    /// The first page of each region in the host's address space, and the number of pages.
    regions: Vec<(u64, u64)>,
    /// Keeps the memory mapped.
    _ram: GuestRam,
}

impl SoftDirty {
    /// Starts logging writes. Earlier writes may be reported too.
    fn start(ram: &GuestRam) -> io::Result<Self> {
        let page_size = u64::from(ram.layout(0).page_size);
        let regions = ram.regions().iter().map(|region| {
            let pages = region.len() as u64 / page_size;
            (region.address(0) / page_size, pages)
        });
        let log = Self {
            pagemap: File::open("/proc/self/pagemap")?,
            page_size,
            regions: regions.collect(),
            _ram: ram.clone(),
        };
        log.check_kernel_support()?;
        Ok(log)
    }

    /// Tests on a scratch page that the kernel supports soft-dirty bits. Without support they are
    /// never set.
    fn check_kernel_support(&self) -> io::Result<()> {
        let length = usize::try_from(2 * self.page_size).map_err(io::Error::other)?;
        let mut memory = vec![1_u8; length];
        // Use the first page that lies entirely inside the buffer.
        let page = (memory.as_ptr().addr() as u64).div_ceil(self.page_size);
        clear_refs()?;
        let mut before = false;
        self.each_written(page, 1, |_| before = true)?;
        memory.fill(2);
        black_box(&mut memory);
        let mut after = false;
        self.each_written(page, 1, |_| after = true)?;
        if before || !after {
            return Err(io::ErrorKind::Unsupported.into());
        }
        Ok(())
    }

    /// The pages written since the last call. Nobody may write memory during this call.
    fn take(&self) -> io::Result<PageSet> {
        let mut written = PageSet::new(self.regions.iter().map(|(_, count)| count).sum());
        let mut before = 0;
        for &(start, count) in &self.regions {
            self.each_written(start, count, |page| {
                written.insert(before + page);
            })?;
            before += count;
        }
        clear_refs()?;
        Ok(written)
    }

    /// Calls `found` with the index of each written page, relative to `start`.
    fn each_written(&self, start: u64, count: u64, mut found: impl FnMut(u64)) -> io::Result<()> {
        let mut entries = [0; 8 * ENTRIES];
        let count = usize::try_from(count).map_err(io::Error::other)?;
        for first in (0..count).step_by(ENTRIES) {
            let entries = &mut entries[..8 * (count - first).min(ENTRIES)];
            let first = first as u64;
            self.pagemap.read_exact_at(entries, 8 * (start + first))?;
            let (words, _) = entries.as_chunks::<8>();
            let written = (first..)
                .zip(words)
                .filter(|(_, word)| u64::from_ne_bytes(**word) & SOFT_DIRTY != 0);
            written.for_each(|(page, _)| found(page));
        }
        Ok(())
    }
}

/// Resets the log for all memory of this process.
fn clear_refs() -> io::Result<()> {
    fs::write("/proc/self/clear_refs", "4")
}

/// Number of entries that are read at once.
const ENTRIES: usize = 4096;
/// The soft-dirty bit in an entry.
const SOFT_DIRTY: u64 = 1 << 55;

#[cfg(test)]
mod tests {
    use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};

    use super::*;

    #[test]
    fn soft_dirty_log_reports_written_pages() {
        let regions = [
            (GuestAddress(0), 0x20_0000),
            (GuestAddress(1 << 32), 0x4000),
        ];
        let ram = GuestMemoryMmap::<()>::from_ranges(&regions).unwrap();
        ram.write_obj(1_u64, GuestAddress(0x5000)).unwrap();
        let started = SoftDirty::start(&GuestRam::new(&ram).unwrap());
        let log = test_support::require!("soft-dirty", started);
        log.take().unwrap();
        assert!(log.take().unwrap().is_empty());
        for address in [0x3ff8, 0x1f_f000, (1 << 32) + 0x3000] {
            ram.write_obj(1_u64, GuestAddress(address)).unwrap();
        }
        ram.read_obj::<u64>(GuestAddress(0x5000)).unwrap();
        assert!(log.take().unwrap().iter().eq([3, 511, 515]));
        assert!(log.take().unwrap().is_empty());
    }
}
