//! Guest RAM in KVM's memory slots, and the pages that vCPUs and devices have written.

use std::ops::Range;
use std::sync::Arc;

use kvm_bindings::{KVM_MEM_LOG_DIRTY_PAGES, kvm_userspace_memory_region};
use kvm_ioctls::VmFd;
use vm_memory::bitmap::AtomicBitmap;
use vm_memory::{GuestAddress, GuestMemoryBackend, GuestMemoryMmap, GuestMemoryRegion, MmapRegion};

use crate::{Error, kvm_error_for_step};

/// Guest RAM whose bitmap records the VMM's writes, which KVM does not see.
pub type Ram = GuestMemoryMmap<AtomicBitmap>;

/// Keeps each region of RAM in a memory slot, from slot 0 on, until it is dropped.
#[derive(Debug)]
#[must_use = "the guest loses its memory when this is dropped"]
pub struct MemorySlots {
    vm: Arc<VmFd>,
    ram: Ram,
    /// The number of slots created here. Higher slots may have another owner.
    count: usize,
}

impl MemorySlots {
    /// The granularity of dirty logs, in bytes.
    pub const PAGE_SIZE: usize = 4096;

    /// Maps `ram` into `vm`, without dirty logging.
    ///
    /// # Errors
    ///
    /// If a slot is in use, or a region is not aligned to pages.
    pub fn new(vm: Arc<VmFd>, ram: Ram) -> Result<Self, Error> {
        let mut slots = Self { vm, ram, count: 0 };
        while slots.count < slots.ram.num_regions() {
            slots.set_slots(slots.count..slots.count + 1, 0, true)?;
            slots.count += 1;
        }
        Ok(slots)
    }

    /// Starts or stops KVM's log. A migration starts it before its first copy of all memory.
    ///
    /// # Errors
    ///
    /// If KVM cannot change a slot.
    pub fn set_dirty_logging(&self, is_enabled: bool) -> Result<(), Error> {
        let flags = u32::from(is_enabled) * KVM_MEM_LOG_DIRTY_PAGES;
        self.set_slots(0..self.count, flags, true)
    }

    /// Returns the pages that vCPUs or the VMM have written since the last call. Copy them after
    /// this returns. The list is final only if vCPUs and devices are stopped.
    ///
    /// # Errors
    ///
    /// If dirty logging is off.
    pub fn take_dirty_pages(&self) -> Result<Vec<GuestAddress>, Error> {
        let mut pages = Vec::new();
        for (slot, region) in (0..).zip(self.ram.iter()) {
            let by_vcpus = self.vm.get_dirty_log(slot, region.size());
            let by_vcpus = by_vcpus.map_err(kvm_error_for_step("read the dirty log"))?;
            let by_devices = MmapRegion::bitmap(region).get_and_reset();
            for (index, (vcpus, devices)) in (0..).zip(by_vcpus.iter().zip(by_devices)) {
                let mut bits = vcpus | devices;
                while bits != 0 {
                    let page = index * 64 + u64::from(bits.trailing_zeros());
                    pages.push(GuestAddress(
                        region.start_addr().0 + page * Self::PAGE_SIZE as u64,
                    ));
                    bits &= bits - 1;
                }
            }
        }
        Ok(pages)
    }

    #[expect(unsafe_code, reason = "KVM takes host addresses")]
    fn set_slots(&self, slots: Range<usize>, flags: u32, is_present: bool) -> Result<(), Error> {
        let regions = (0..).zip(self.ram.iter());
        for (slot, region) in regions.take(slots.end).skip(slots.start) {
            let slot = kvm_userspace_memory_region {
                slot,
                flags,
                guest_phys_addr: region.start_addr().0,
                memory_size: if is_present { region.len() } else { 0 },
                userspace_addr: region.as_ptr().addr() as u64,
            };
            // SAFETY: `self.ram` keeps the region mapped until `drop` has deleted the slot.
            unsafe { self.vm.set_user_memory_region(slot) }
                .map_err(kvm_error_for_step("set a memory slot"))?;
        }
        Ok(())
    }
}

impl Drop for MemorySlots {
    fn drop(&mut self) {
        if self.set_slots(0..self.count, 0, false).is_err() {
            // Leak the RAM, because the guest may still write to it and its addresses must never be
            // reused.
            std::mem::forget(self.ram.clone());
        }
    }
}
