//! Memory slots and their dirty bitmaps.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ffi::c_int;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::ptr;
use std::sync::Arc;

use kvm_bindings::{
    KVM_MEM_LOG_DIRTY_PAGES, KVM_MEM_READONLY, kvm_dirty_log, kvm_userspace_memory_region,
};
use native_programs::stubs::FILES_MAX;
use rangemap::RangeSet;
use vm_memory::bitmap::{AtomicBitmap, Bitmap, NewBitmap};
use vm_memory::mmap::MmapRegionBuilder;
use vm_memory::{
    FileOffset, GuestAddress, GuestMemoryBackend, GuestMemoryMmap, GuestMemoryRegion,
    GuestRegionMmap,
};
use x86_dbt::Ram;

use crate::vm::layout::{Backing, Layout, intersection};
use crate::{Caller, IoctlResult, require};

const PAGE: u64 = 4096;
/// The number of slots that `KVM_CAP_NR_MEMSLOTS` reports.
pub(crate) const SLOTS_MAX: u32 = 509;
const SLOT_PAGES_MAX: u64 = (1 << 31) - 1;

#[derive(Debug)]
struct Slot {
    gpa: u64,
    length: u64,
    /// The host virtual address.
    host: u64,
    is_logged: bool,
    is_read_only: bool,
    /// One bit per page written since the last `KVM_GET_DIRTY_LOG`, as of `sync_dirty_bitmaps`.
    dirty_bitmap: Vec<u64>,
    /// The guest-physical ranges of the slot that are file-backed or protected on the host.
    special: Vec<(Range<u64>, Backing)>,
}

impl Slot {
    fn range(&self) -> Range<u64> {
        self.gpa..self.gpa + self.length
    }

    fn host_range(&self) -> Range<u64> {
        self.host..self.host + self.length
    }

    fn pointer(&self, gpa: u64) -> *mut u8 {
        ptr::with_exposed_provenance_mut((self.host + (gpa - self.gpa)) as usize)
    }

    fn ranges_with_backing(&self, wanted: &Backing) -> impl Iterator<Item = Range<u64>> {
        let parts = self
            .special
            .iter()
            .filter(move |(_, backing)| backing == wanted);
        parts.map(|(range, _)| range.clone())
    }

    fn readable_parts(&self) -> Vec<Range<u64>> {
        let holes: RangeSet<_> = self.ranges_with_backing(&Backing::Inaccessible).collect();
        holes.gaps(&self.range()).collect()
    }

    fn build_region<B: Bitmap>(
        &self,
        part: &Range<u64>,
        builder: impl FnOnce(usize) -> MmapRegionBuilder<B>,
    ) -> Option<GuestRegionMmap<B>> {
        let builder = builder((part.end - part.start) as usize)
            .with_mmap_prot(libc::PROT_READ | libc::PROT_WRITE);
        // SAFETY: when the VMM removes the mapping, `change_mappings` stops the vCPUs and
        // invalidates the regions.
        let builder = unsafe { builder.with_raw_mmap_pointer(self.pointer(part.start)) };
        GuestRegionMmap::new(builder.build().ok()?, GuestAddress(part.start))
    }

    fn mark_dirty(&mut self, gpa: u64) {
        if self.is_logged && self.range().contains(&gpa) {
            let page = (gpa - self.gpa) / PAGE;
            self.dirty_bitmap[page as usize / 64] |= 1 << (page % 64);
        }
    }
}

/// The slots of a VM, and the memory map that is built from them for its vCPUs.
#[derive(Debug, Default)]
pub(crate) struct Slots {
    slots: BTreeMap<u32, Slot>,
    /// The vCPUs' memory with its live dirty bitmaps, if any slot has dirty logging.
    logged: Option<GuestMemoryMmap<AtomicBitmap>>,
    ram: Option<Ram>,
    /// Incremented each time `ram` is rebuilt.
    ram_generation: u64,
    is_changed: bool,
    is_shared: bool,
}

impl Slots {
    /// The vCPUs' memory map and its generation. Rebuilds the map if the slots have changed.
    pub(crate) fn ram(&mut self) -> Result<(Ram, u64), c_int> {
        if let Some(ram) = self.ram.as_ref().filter(|_| !self.is_changed) {
            return Ok((ram.clone(), self.ram_generation));
        }
        self.sync_dirty_bitmaps();
        let ram = if self.slots.values().any(|slot| slot.is_logged) {
            let page = NonZeroUsize::new(PAGE as usize).expect("a page has bytes");
            let memory = self.build_guest_memory(|length| AtomicBitmap::new(length, page))?;
            self.logged = Some(memory.clone());
            // Track writes only in slots with dirty logging. QEMU always logs its frame buffer, and
            // that must not slow down all other memory.
            let logged = self.slots.values().filter(|slot| slot.is_logged);
            Ram::new(memory).map(|ram| ram.with_tracked(logged.map(Slot::range)))
        } else {
            self.logged = None;
            Ram::new(self.build_guest_memory(|_| ())?)
        };
        let read_only = self.slots.values().filter(|slot| slot.is_read_only);
        let protected = self
            .slots
            .values()
            .flat_map(|slot| slot.ranges_with_backing(&Backing::ReadOnly));
        // Declare outside writes, because the VMM's devices write to guest memory without going
        // through the emulator.
        let mut ram = ram
            .map_err(|_| libc::EINVAL)?
            .with_read_only(read_only.map(Slot::range).chain(protected))
            .with_reported_writes()
            .with_outside_writes();
        if self.is_shared {
            ram = ram.in_parallel();
        }
        if let Some(old) = &self.ram {
            ram = ram.replacing(old);
        }
        (self.ram, self.is_changed) = (Some(ram.clone()), false);
        self.ram_generation += 1;
        Ok((ram, self.ram_generation))
    }

    /// Enables concurrent access by several vCPUs.
    pub(crate) fn enable_parallel_access(&mut self) {
        (self.is_shared, self.is_changed) = (true, true);
    }

    fn build_guest_memory<B: Bitmap + NewBitmap>(
        &self,
        bitmap: impl Fn(usize) -> B,
    ) -> Result<GuestMemoryMmap<B>, c_int> {
        let mut slots: Vec<_> = self.slots.values().collect();
        slots.sort_by_key(|slot| slot.gpa);
        let mut regions = Vec::new();
        for slot in slots {
            for part in slot.readable_parts() {
                let builder = |length| MmapRegionBuilder::new_with_bitmap(length, bitmap(length));
                regions.push(slot.build_region(&part, builder).ok_or(libc::EINVAL)?);
            }
        }
        if regions.is_empty() {
            return Ok(GuestMemoryMmap::new());
        }
        GuestMemoryMmap::from_regions(regions).map_err(|_| libc::EEXIST)
    }

    /// The memory in which programs can run natively, or the reason why there is none. Slots with
    /// dirty logging are left out, because the log would miss writes by native code.
    pub(crate) fn file_backed_memory(&self) -> Result<GuestMemoryMmap, &'static str> {
        let mut slots: Vec<_> = self
            .slots
            .values()
            .filter(|slot| !slot.is_read_only)
            .collect();
        slots.sort_by_key(|slot| Reverse(slot.length));
        if slots.first().is_some_and(|largest| largest.is_logged) {
            return Err("the VMM has enabled dirty logging for guest RAM");
        }
        let (mut regions, mut files) = (Vec::new(), Vec::new());
        for slot in slots.into_iter().filter(|slot| !slot.is_logged) {
            for (part, backing) in &slot.special {
                let Backing::File(mapped) = backing else {
                    continue;
                };
                if !files.contains(&Arc::as_ptr(mapped.file())) {
                    if files.len() == FILES_MAX {
                        continue;
                    }
                    files.push(Arc::as_ptr(mapped.file()));
                }
                let offset = mapped.offset(slot.pointer(part.start) as u64);
                let offset = FileOffset::from_arc(Arc::clone(mapped.file()), offset);
                let builder = |length| MmapRegionBuilder::new(length).with_file_offset(offset);
                regions.extend(slot.build_region(part, builder));
            }
        }
        regions.sort_by_key(GuestMemoryRegion::start_addr);
        GuestMemoryMmap::from_regions(regions)
            .map_err(|_| "other processes cannot map guest RAM; try SOFT_KVM_TRANSPORT=server")
    }

    pub(crate) fn host_ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.slots.values().map(Slot::host_range)
    }

    /// Applies a change of the VMM's mappings. No vCPU may be running. Returns whether a slot is
    /// affected.
    pub(crate) fn set_layout(&mut self, layout: &Layout) -> bool {
        let mut is_affected = false;
        for slot in self.slots.values_mut() {
            let (host, gpa) = (slot.host_range(), |address| {
                slot.gpa + (address - slot.host)
            });
            let parts = layout.overlapping(&host).map(|(range, backing)| {
                let part = intersection(range, &host);
                (gpa(part.start)..gpa(part.end), backing.clone())
            });
            let special: Vec<_> = parts.collect();
            is_affected |= special != slot.special;
            slot.special = special;
        }
        self.is_changed |= is_affected;
        is_affected
    }

    pub(crate) fn has_protected_memory(&self) -> bool {
        let mut parts = self.slots.values().flat_map(|slot| &slot.special);
        parts.any(|(_, backing)| !matches!(backing, Backing::File(_)))
    }

    pub(crate) fn check(&self, region: &kvm_userspace_memory_region) -> Result<(), c_int> {
        let (gpa, length, host) = (
            region.guest_phys_addr,
            region.memory_size,
            region.userspace_addr,
        );
        require(region.flags & !(KVM_MEM_LOG_DIRTY_PAGES | KVM_MEM_READONLY) == 0)?;
        require(region.slot < SLOTS_MAX && (gpa | length | host).is_multiple_of(PAGE))?;
        require(length / PAGE <= SLOT_PAGES_MAX && host.saturating_add(length) <= 1 << 56)?;
        if length == 0 {
            return require(self.slots.contains_key(&region.slot)).map(drop);
        }
        require(gpa.saturating_add(length) <= 1 << 52)?;
        let is_read_only = region.flags & KVM_MEM_READONLY != 0;
        if let Some(old) = self.slots.get(&region.slot) {
            // A slot can only move or change its dirty logging. For other changes, VMMs delete it
            // first.
            require((old.length, old.host, old.is_read_only) == (length, host, is_read_only))?;
        }
        let overlaps = |(number, other): (&u32, &Slot)| {
            *number != region.slot && gpa < other.range().end && other.gpa < gpa + length
        };
        if self.slots.iter().any(overlaps) {
            return Err(libc::EEXIST);
        }
        Ok(())
    }

    /// `KVM_SET_USER_MEMORY_REGION`, while no vCPU runs. Returns the slot's host addresses if the
    /// caller must [set the layout](Self::set_layout).
    pub(crate) fn set(
        &mut self,
        region: &kvm_userspace_memory_region,
    ) -> Result<Option<Range<u64>>, c_int> {
        let (gpa, length, host) = (
            region.guest_phys_addr,
            region.memory_size,
            region.userspace_addr,
        );
        self.check(region)?;
        self.sync_dirty_bitmaps();
        if length == 0 {
            self.slots.remove(&region.slot);
            self.is_changed = true;
            return Ok(None);
        }
        let is_logged = region.flags & KVM_MEM_LOG_DIRTY_PAGES != 0;
        let old = self.slots.get(&region.slot);
        if old.is_some_and(|old| (old.gpa, old.is_logged) == (gpa, is_logged)) {
            return Ok(None);
        }
        let mut dirty_bitmap = self
            .slots
            .remove(&region.slot)
            .map_or_else(Vec::new, |old| old.dirty_bitmap);
        dirty_bitmap.resize(
            if is_logged {
                (length / PAGE).div_ceil(64) as usize
            } else {
                0
            },
            0,
        );
        let slot = Slot {
            gpa,
            length,
            host,
            is_logged,
            is_read_only: region.flags & KVM_MEM_READONLY != 0,
            dirty_bitmap,
            special: Vec::new(),
        };
        self.slots.insert(region.slot, slot);
        self.is_changed = true;
        Ok(Some(host..host + length))
    }

    /// Moves the vCPUs' dirty bits into the slots' bitmaps.
    fn sync_dirty_bitmaps(&mut self) {
        for region in self.logged.iter().flat_map(GuestMemoryMmap::iter) {
            let start = region.start_addr().0;
            let mut logged = self.slots.values_mut().filter(|slot| slot.is_logged);
            let Some(slot) = logged.find(|slot| slot.range().contains(&start)) else {
                continue;
            };
            for (index, mut word) in (0..).zip(region.get_mmap().bitmap().get_and_reset()) {
                while word != 0 {
                    slot.mark_dirty(start + (index * 64 + u64::from(word.trailing_zeros())) * PAGE);
                    word &= word - 1;
                }
            }
        }
    }

    /// `KVM_GET_DIRTY_LOG`.
    pub(crate) fn take_dirty_log(
        &mut self,
        log: &kvm_dirty_log,
        caller: &dyn Caller,
    ) -> IoctlResult {
        require(log.slot < SLOTS_MAX)?;
        self.sync_dirty_bitmaps();
        let slot = self.slots.get_mut(&log.slot).filter(|slot| slot.is_logged);
        let slot = slot.ok_or(libc::ENOENT)?;
        // SAFETY: the union's other field is only padding.
        let bitmap = unsafe { log.__bindgen_anon_1.dirty_bitmap };
        let words: Vec<_> = slot
            .dirty_bitmap
            .iter()
            .map(|word| word.to_le_bytes())
            .collect();
        caller.write(bitmap as u64, words.as_flattened())?;
        slot.dirty_bitmap.fill(0);
        Ok(0)
    }

    pub(crate) fn has_dirty_logging(&self) -> bool {
        self.slots.values().any(|slot| slot.is_logged)
    }

    /// Marks the page at `gpa` dirty. KVM also does so for the page where the guest starts
    /// executing, because it maps that page writable.
    pub(crate) fn mark_dirty(&mut self, gpa: u64) {
        self.slots
            .values_mut()
            .for_each(|slot| slot.mark_dirty(gpa));
    }

    fn slot_for(&self, gpa: u64, is_write: bool) -> Option<&Slot> {
        let slot = self.slots.values().find(|slot| slot.range().contains(&gpa));
        slot.filter(|slot| !(is_write && slot.is_read_only))
    }

    /// Whether an access is to a slot, and so never an MMIO exit.
    pub(crate) fn is_ram(&self, gpa: u64, is_write: bool) -> bool {
        self.slot_for(gpa, is_write).is_some()
    }

    /// The host memory of `length` bytes, if they are in one slot and the mapping permits access.
    fn accessible(&self, gpa: u64, length: usize, is_write: bool) -> Option<*mut u8> {
        let slot = self.slot_for(gpa, is_write)?;
        let range = gpa..gpa + length as u64;
        let touches = |backing| {
            slot.ranges_with_backing(backing)
                .any(|part| !intersection(&part, &range).is_empty())
        };
        let is_forbidden =
            touches(&Backing::Inaccessible) || is_write && touches(&Backing::ReadOnly);
        (range.end <= slot.range().end && !is_forbidden).then(|| slot.pointer(gpa))
    }

    /// Reads guest memory; zeros where there is none.
    pub(crate) fn read<const N: usize>(&self, gpa: u64) -> [u8; N] {
        // SAFETY: the memory is mapped and readable.
        let read = |from: *mut u8| unsafe { from.cast::<[u8; N]>().read_volatile() };
        self.accessible(gpa, N, false).map_or([0; N], read)
    }

    /// Writes at most a page to guest memory; returns `false` if the address is not in writable
    /// memory.
    pub(crate) fn write(&mut self, gpa: u64, bytes: &[u8]) -> bool {
        let Some(to) = self.accessible(gpa, bytes.len(), true) else {
            return false;
        };
        // SAFETY: the memory is mapped and writable.
        unsafe { ptr::copy_nonoverlapping(bytes.as_ptr(), to, bytes.len()) };
        self.mark_dirty(gpa);
        self.mark_dirty(gpa + bytes.len() as u64 - 1);
        true
    }
}
