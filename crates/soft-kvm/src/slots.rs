//! The parts of the VMM's memory that the guest has, and which of their pages were written.

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::ptr;

use kvm_bindings::{
    KVM_MEM_LOG_DIRTY_PAGES, KVM_MEM_READONLY, kvm_dirty_log, kvm_userspace_memory_region,
};
use vm_memory::bitmap::{AtomicBitmap, Bitmap, NewBitmap};
use vm_memory::mmap::MmapRegionBuilder;
use vm_memory::{
    GuestAddress, GuestMemoryBackend, GuestMemoryMmap, GuestMemoryRegion, GuestRegionMmap,
};
use x86_dbt::Ram;

use crate::Answer;
use crate::shared_memory::{SharedMemory, SharedRange};

const PAGE: u64 = 4096;
/// As KVM has them.
pub(crate) const SLOTS_MAX: u32 = 509;
/// Smaller slots are firmware and devices' memory.
const SHARED_MIN: u64 = 512 << 10;

#[derive(Debug)]
struct Slot {
    gpa: u64,
    length: u64,
    /// Where the VMM has it.
    host: u64,
    is_logged: bool,
    is_read_only: bool,
    /// A bit for each page that was written before the processors were last given new memory.
    written: Vec<u64>,
    /// What of it other processes can map.
    shared: Vec<SharedRange>,
}

impl Slot {
    fn range(&self) -> Range<u64> {
        self.gpa..self.gpa + self.length
    }
}

/// All slots of a machine, and what its processors run on.
#[derive(Debug, Default)]
pub(crate) struct Slots {
    slots: BTreeMap<u32, Slot>,
    /// What the processors have, if writes are logged.
    logged: Option<GuestMemoryMmap<AtomicBitmap>>,
    ram: Option<Ram>,
    /// How many there were.
    edition: u64,
    is_changed: bool,
    is_shared: bool,
    shared: SharedMemory,
}

impl Slots {
    /// The processors' memory, and its number: it is another one after the slots have changed.
    pub(crate) fn ram(&mut self) -> Result<(Ram, u64), c_int> {
        if let Some(ram) = self.ram.as_ref().filter(|_| !self.is_changed) {
            return Ok((ram.clone(), self.edition));
        }
        self.gather();
        let ram = if self.slots.values().any(|slot| slot.is_logged) {
            let page = NonZeroUsize::new(PAGE as usize).expect("a page has bytes");
            let memory = self.memory(|length| AtomicBitmap::new(length, page))?;
            self.logged = Some(memory.clone());
            // QEMU always logs its frame buffer, which must not slow down all other memory.
            let logged = self.slots.values().filter(|slot| slot.is_logged);
            Ram::new(memory).map(|ram| ram.with_tracked(logged.map(Slot::range)))
        } else {
            self.logged = None;
            Ram::new(self.memory(|_| ())?)
        };
        let read_only = self.slots.values().filter(|slot| slot.is_read_only);
        // The VMM's devices write to it.
        let mut ram = ram
            .map_err(|_| libc::EINVAL)?
            .with_read_only(read_only.map(Slot::range))
            .with_outside_writes();
        if self.is_shared {
            ram = ram.in_parallel();
        }
        if let Some(old) = &self.ram {
            ram = ram.replacing(old);
        }
        (self.ram, self.is_changed) = (Some(ram.clone()), false);
        self.edition += 1;
        Ok((ram, self.edition))
    }

    /// Several processors use it at the same time from now on.
    pub(crate) fn share(&mut self) {
        (self.is_shared, self.is_changed) = (true, true);
    }

    fn memory<B: Bitmap + NewBitmap>(
        &self,
        bitmap: impl Fn(usize) -> B,
    ) -> Result<GuestMemoryMmap<B>, c_int> {
        let mut slots: Vec<_> = self.slots.values().collect();
        slots.sort_by_key(|slot| slot.gpa);
        let regions = slots.into_iter().map(|slot| {
            let length = slot.length as usize;
            let builder = MmapRegionBuilder::new_with_bitmap(length, bitmap(length))
                .with_mmap_prot(libc::PROT_READ | libc::PROT_WRITE);
            let host = ptr::with_exposed_provenance_mut(slot.host as usize);
            // SAFETY: the VMM keeps its memory there as long as the slot exists, as for KVM.
            let builder = unsafe { builder.with_raw_mmap_pointer(host) };
            let region = builder.build().map_err(|_| libc::EINVAL)?;
            GuestRegionMmap::new(region, GuestAddress(slot.gpa)).ok_or(libc::EINVAL)
        });
        let regions = regions.collect::<Result<Vec<_>, _>>()?;
        if regions.is_empty() {
            return Ok(GuestMemoryMmap::new());
        }
        GuestMemoryMmap::from_regions(regions).map_err(|_| libc::EEXIST)
    }

    /// The guest's ordinary memory, as far as it is in files. `None` if the VMM logs writes to
    /// such memory, as native code leaves no log.
    pub(crate) fn in_files(&self) -> Option<GuestMemoryMmap> {
        let shared = || self.slots.values().filter(|slot| !slot.shared.is_empty());
        if shared().any(|slot| slot.is_logged) {
            return None;
        }
        let mut regions = Vec::new();
        for slot in shared() {
            for range in &slot.shared {
                let host = ptr::with_exposed_provenance_mut(range.host as usize);
                let builder = MmapRegionBuilder::new(range.length as usize)
                    .with_mmap_prot(libc::PROT_READ | libc::PROT_WRITE)
                    .with_file_offset(range.file.clone());
                // SAFETY: as in `memory`.
                let builder = unsafe { builder.with_raw_mmap_pointer(host) };
                let gpa = GuestAddress(slot.gpa + range.host - slot.host);
                regions.push(GuestRegionMmap::new(builder.build().ok()?, gpa)?);
            }
        }
        regions.sort_by_key(GuestMemoryRegion::start_addr);
        GuestMemoryMmap::from_regions(regions).ok()
    }

    /// `KVM_SET_USER_MEMORY_REGION`. Memory that `is_shared` moves to a file where it can.
    pub(crate) fn set(&mut self, region: &kvm_userspace_memory_region, is_shared: bool) -> Answer {
        let (gpa, length) = (region.guest_phys_addr, region.memory_size);
        let is_whole = (gpa | length | region.userspace_addr).is_multiple_of(PAGE);
        if !is_whole || gpa.checked_add(length).is_none() || region.slot >= SLOTS_MAX {
            return Err(libc::EINVAL);
        }
        const KNOWN: u32 = KVM_MEM_LOG_DIRTY_PAGES | KVM_MEM_READONLY;
        if region.flags & !KNOWN != 0 {
            return Err(libc::EINVAL);
        }
        self.gather();
        if length == 0 {
            self.slots.remove(&region.slot).ok_or(libc::EINVAL)?;
            self.is_changed = true;
            return Ok(0);
        }
        let overlaps = |(number, other): (&u32, &Slot)| {
            *number != region.slot && gpa < other.range().end && other.gpa < gpa + length
        };
        if self.slots.iter().any(overlaps) {
            return Err(libc::EEXIST);
        }
        let is_logged = region.flags & KVM_MEM_LOG_DIRTY_PAGES != 0;
        let is_read_only = region.flags & KVM_MEM_READONLY != 0;
        // A slot can move, and its writes can be logged; for other changes VMMs delete it first.
        let place = (length, region.userspace_addr, is_read_only);
        let keeps_place = |old: &Slot| (old.length, old.host, old.is_read_only) == place;
        let old = self.slots.get(&region.slot);
        if old.is_some_and(|old| !keeps_place(old)) {
            return Err(libc::EINVAL);
        }
        let old = self.slots.remove(&region.slot);
        let old = old.filter(|old| old.gpa == gpa);
        self.is_changed |= old.as_ref().is_none_or(|old| old.is_logged != is_logged);
        let shared = match old {
            Some(ref old) => old.shared.clone(),
            None if is_shared && !is_logged && !is_read_only && length >= SHARED_MIN => {
                let range = region.userspace_addr..region.userspace_addr + length;
                self.shared.share(&range).map_err(|_| libc::ENOMEM)?
            }
            None => Vec::new(),
        };
        let pages = (length / PAGE).div_ceil(64) as usize;
        let slot = Slot {
            gpa,
            length,
            host: region.userspace_addr,
            is_logged,
            is_read_only,
            written: old.map_or_else(|| vec![0; pages], |old| old.written),
            shared,
        };
        self.slots.insert(region.slot, slot);
        Ok(0)
    }

    /// Takes up what the processors have written since the last time.
    fn gather(&mut self) {
        let Some(memory) = &self.logged else {
            return;
        };
        for slot in self.slots.values_mut() {
            let region = memory.find_region(GuestAddress(slot.gpa));
            let region = region.filter(|region| region.start_addr().0 == slot.gpa);
            let new = region.map(|region| region.get_mmap().bitmap().get_and_reset());
            let words = slot.written.iter_mut().zip(new.into_iter().flatten());
            words.for_each(|(all, new)| *all |= new);
        }
    }

    /// `KVM_GET_DIRTY_LOG`.
    pub(crate) fn take_log(&mut self, log: &kvm_dirty_log) -> Answer {
        self.gather();
        let slot = self.slots.get_mut(&log.slot).filter(|slot| slot.is_logged);
        let slot = slot.ok_or(libc::ENOENT)?;
        // SAFETY: it is the only form that KVM reads.
        let bitmap = unsafe { log.__bindgen_anon_1.dirty_bitmap }.cast::<u64>();
        if bitmap.is_null() {
            return Err(libc::EFAULT);
        }
        // SAFETY: the VMM gives a bit for each page of the slot.
        unsafe { ptr::copy_nonoverlapping(slot.written.as_ptr(), bitmap, slot.written.len()) };
        slot.written.fill(0);
        Ok(0)
    }

    pub(crate) fn are_logged(&self) -> bool {
        self.slots.values().any(|slot| slot.is_logged)
    }

    /// Notes that a page was written. KVM does so too for the page that a guest begins to execute
    /// on, as it maps that for writing.
    pub(crate) fn mark(&mut self, gpa: u64) {
        for slot in self.slots.values_mut().filter(|slot| slot.is_logged) {
            if let Some(offset) = gpa.checked_sub(slot.gpa).filter(|at| *at < slot.length) {
                let page = offset / PAGE;
                slot.written[page as usize / 64] |= 1 << (page % 64);
            }
        }
    }

    /// Writes to the guest's memory; nothing where there is none.
    pub(crate) fn write(&mut self, gpa: u64, bytes: &[u8]) {
        let length = bytes.len() as u64;
        let end = gpa.saturating_add(length);
        let mut slots = self.slots.values();
        let slot = slots.find(|slot| gpa >= slot.gpa && end <= slot.range().end);
        let Some(slot) = slot.filter(|slot| !slot.is_read_only) else {
            return;
        };
        let to = ptr::with_exposed_provenance_mut((slot.host + gpa - slot.gpa) as usize);
        // SAFETY: as in `memory`.
        unsafe { ptr::copy_nonoverlapping(bytes.as_ptr(), to, bytes.len()) };
        self.mark(gpa);
    }
}
