//! DMA access to guest memory, through the IOMMU if there is one. Writes are logged because they
//! may invalidate translated code.

use std::fmt;
use std::iter::FusedIterator;
use std::sync::Arc;

use parking_lot::Mutex;
#[cfg(feature = "virtio")]
use virtqueue::{Config, Layout};
use vm_memory::guest_memory::GuestMemorySliceIterator;
use vm_memory::{
    GuestAddress, GuestMemory, GuestMemoryBackend, GuestMemoryResult, Permissions, VolatileSlice,
};

use super::remapping::TranslatedRam;
use crate::memory::Ram;
use crate::memory::{PageReclaimer, clear};

/// RAM as one device sees it.
#[derive(Clone, Debug)]
pub struct BusMemory {
    pub(super) physical: LoggedRam,
    pub(super) translated: Option<TranslatedRam>,
}

/// Guest-physical memory that logs its writes.
#[derive(Clone, Debug)]
pub(crate) struct LoggedRam {
    pub(super) ram: Ram,
    pub(super) written: DmaWriteLog,
}

/// A log of DMA writes, which vCPUs use to invalidate translated code.
#[derive(Clone, Debug, Default)]
pub(crate) struct DmaWriteLog(Arc<Mutex<Log>>);

#[derive(Debug, Default)]
struct Log {
    written: Vec<WrittenRange>,
    /// Logging is off because the vCPUs are coherent with DMA.
    is_ignored: bool,
    /// Called before each write, to support rollback.
    notice: WriteHook,
    /// An assigned device may access guest pages, so they must not be released to the host.
    is_pinned: bool,
}

/// A callback that receives the address and length of an upcoming write.
#[derive(Default)]
struct WriteHook(Option<Box<dyn Fn(u64, u64) + Send>>);

impl fmt::Debug for WriteHook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Notice").field(&self.0.is_some()).finish()
    }
}

/// A memory range: address and length.
pub(crate) type WrittenRange = (u64, u64);

impl DmaWriteLog {
    /// Removes and returns a logged range.
    pub(crate) fn take(&self) -> Option<WrittenRange> {
        self.0.lock().written.pop()
    }

    /// Clears the log.
    pub(crate) fn clear(&self) {
        self.0.lock().written.clear();
    }

    #[cfg(feature = "virtio")]
    fn run_hook(&self, start: u64, length: u64) {
        if let Some(notice) = &self.0.lock().notice.0 {
            notice(start, length);
        }
    }

    pub(crate) fn log_write(&self, start: u64, length: u64) {
        let mut log = self.0.lock();
        if let Some(notice) = &log.notice.0 {
            notice(start, length);
        }
        if log.is_ignored {
            return;
        }
        let written = &mut log.written;
        match written.last_mut() {
            Some(last) if last.0.checked_add(last.1) == Some(start) => last.1 += length,
            _ => written.push((start, length)),
        }
    }

    /// Clears the log and stops logging.
    pub(crate) fn ignore(&self) {
        let mut log = self.0.lock();
        log.is_ignored = true;
        log.written.clear();
    }

    /// Registers `notice` to be called before each write.
    pub(crate) fn set_hook(&self, notice: Box<dyn Fn(u64, u64) + Send>) {
        self.0.lock().notice = WriteHook(Some(notice));
    }

    /// Keeps the balloon from releasing guest pages, which an assigned device may access directly.
    #[cfg(feature = "iommu")]
    pub(crate) fn pin(&self) {
        self.0.lock().is_pinned = true;
    }
}

impl BusMemory {
    /// Untranslated access to `ram`.
    pub(crate) fn new(ram: Ram, written: DmaWriteLog) -> Self {
        Self {
            physical: LoggedRam { ram, written },
            translated: None,
        }
    }

    /// Access to `physical` through the IOMMU.
    #[cfg(feature = "iommu")]
    pub(super) fn through_iommu(translated: TranslatedRam, physical: LoggedRam) -> Self {
        Self {
            physical,
            translated: Some(translated),
        }
    }

    /// The underlying RAM, unless an IOMMU translates accesses.
    #[cfg(feature = "virtio")]
    pub(crate) fn untranslated_ram(&self) -> Option<&Ram> {
        self.translated.is_none().then_some(&self.physical.ram)
    }

    /// Whether an IOMMU translates the device's addresses.
    #[must_use]
    pub fn is_translated(&self) -> bool {
        self.translated.is_some()
    }

    /// Runs the write hook for a virtqueue's device-writable areas, since ring accesses can bypass
    /// this type.
    #[cfg(feature = "virtio")]
    pub(crate) fn before_ring_writes(&self, config: &Config) {
        let size = u64::from(config.size);
        let (start, length) = match config.layout {
            Layout::Split => (config.device, 6 + 8 * size),
            Layout::Packed => (config.descriptors, 16 * size),
        };
        self.physical.written.run_hook(start, length);
        self.physical.written.run_hook(config.device, 4);
    }

    /// Logs a write to a range.
    pub(crate) fn log_write(&self, start: u64, length: u64) {
        self.physical.written.log_write(start, length);
    }

    /// Zeroes ballooned pages and, unless they are pinned, releases them to the host. `start` is
    /// a guest-physical address.
    ///
    /// # Panics
    ///
    /// If the range is not RAM.
    pub fn give_back(&self, reclaimer: &mut PageReclaimer, start: u64, length: u64) {
        self.log_write(start, length);
        let is_pinned = self.physical.written.0.lock().is_pinned;
        let cleared = match is_pinned {
            true => clear(&self.physical.ram, start..start + length),
            false => reclaimer.add(&self.physical.ram, start, length),
        };
        cleared.expect("only memory is given back");
    }
}

impl GuestMemory for LoggedRam {
    type PhysicalMemory = Ram;
    type Bitmap = ();

    fn check_range(&self, start: GuestAddress, count: usize, access: Permissions) -> bool {
        GuestMemory::check_range(&self.ram, start, count, access)
    }

    fn get_slices<'a>(
        &'a self,
        start: GuestAddress,
        count: usize,
        access: Permissions,
    ) -> GuestMemoryResult<impl GuestMemorySliceIterator<'a, ()>> {
        if access.has_write() && count > 0 {
            self.written.log_write(start.0, count as u64);
        }
        Ok(GuestMemoryBackend::get_slices(&self.ram, start, count))
    }
}

impl GuestMemory for BusMemory {
    type PhysicalMemory = Ram;
    type Bitmap = ();

    fn check_range(&self, start: GuestAddress, count: usize, access: Permissions) -> bool {
        match &self.translated {
            Some(translated) => translated.check_range(start, count, access),
            None => self.physical.check_range(start, count, access),
        }
    }

    fn get_slices<'a>(
        &'a self,
        start: GuestAddress,
        count: usize,
        access: Permissions,
    ) -> GuestMemoryResult<impl GuestMemorySliceIterator<'a, ()>> {
        match &self.translated {
            Some(translated) => translated
                .get_slices(start, count, access)
                .map(Slices::Translated),
            None => self
                .physical
                .get_slices(start, count, access)
                .map(Slices::Physical),
        }
    }
}

pub(super) enum Slices<P, T> {
    Physical(P),
    Translated(T),
}

impl<P: Iterator, T: Iterator<Item = P::Item>> Iterator for Slices<P, T> {
    type Item = P::Item;

    fn next(&mut self) -> Option<Self::Item> {
        match self {
            Self::Physical(slices) => slices.next(),
            Self::Translated(slices) => slices.next(),
        }
    }
}

impl<P: FusedIterator, T: FusedIterator<Item = P::Item>> FusedIterator for Slices<P, T> {}

impl<'a, P, T> GuestMemorySliceIterator<'a, ()> for Slices<P, T> where
    Self: FusedIterator<Item = GuestMemoryResult<VolatileSlice<'a, ()>>>
{
}

#[cfg(test)]
mod tests {
    use super::*;
    use guest_boot::kernel::allocate_ram;
    use vm_memory::Bytes;

    #[test]
    fn dma_log_records_writes_but_not_reads() {
        let written = DmaWriteLog::default();
        let memory = BusMemory::new(allocate_ram(1 << 20).unwrap(), written.clone());
        let _: u32 = memory.read_obj(GuestAddress(0x100)).unwrap();
        assert_eq!(written.take(), None);
        memory.write_slice(&[1, 2, 3], GuestAddress(0x200)).unwrap();
        memory.write_obj(7u16, GuestAddress(0x203)).unwrap();
        memory.write_obj(7u16, GuestAddress(0x300)).unwrap();
        assert_eq!(written.take(), Some((0x300, 2)));
        assert_eq!(written.take(), Some((0x200, 5)));
        assert_eq!(written.take(), None);
        memory
            .write_obj(7u16, GuestAddress(1 << 20))
            .expect_err("past the end of RAM");
    }
}
