//! Describes the host mappings that back memory slots. The transport keeps the description up to
//! date.

use std::ffi::c_int;
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;

use kvm_bindings::kvm_userspace_memory_region;
use rangemap::RangeMap;

use crate::{IoctlResult, Vm};

/// A shared mapping of a file.
#[derive(Clone, Debug)]
pub struct MappedFile {
    file: Arc<File>,
    /// The address that corresponds to offset 0, modulo 2^64.
    base: u64,
}

impl MappedFile {
    /// Describes a mapping that has the file's `offset` at `address`.
    pub fn new(file: Arc<File>, address: u64, offset: u64) -> Self {
        Self {
            file,
            base: address.wrapping_sub(offset),
        }
    }

    /// The mapped file.
    pub fn file(&self) -> &Arc<File> {
        &self.file
    }

    /// The file offset that is mapped at `address`.
    pub fn offset(&self, address: u64) -> u64 {
        address.wrapping_sub(self.base)
    }
}

impl PartialEq for MappedFile {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.file, &other.file) && self.base == other.base
    }
}

impl Eq for MappedFile {}

/// The backing of a range that is not ordinary private, writable memory.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Backing {
    /// Writable memory that native execution can map too.
    File(MappedFile),
    /// Guest writes make `KVM_RUN` fail with `EFAULT`.
    ReadOnly,
    /// All guest accesses make `KVM_RUN` fail with `EFAULT`.
    Inaccessible,
}

/// The backing of each range, keyed by its address in this process.
pub type Layout = RangeMap<u64, Backing>;

/// The common part of two ranges, which may be empty.
pub fn intersection(a: &Range<u64>, b: &Range<u64>) -> Range<u64> {
    a.start.max(b.start)..a.end.min(b.end)
}

impl Vm {
    /// Returns the error with which [`set_slot`](Self::set_slot) would fail.
    pub fn check_slot(&self, region: &kvm_userspace_memory_region) -> Result<(), c_int> {
        self.lock().slots.check(region)
    }

    /// `KVM_SET_USER_MEMORY_REGION`. If a slot is added or changed, `prepare` gets its addresses
    /// while the vCPUs are stopped, and returns the layout of all slots.
    ///
    /// # Safety
    ///
    /// While the slot exists, its memory must be readable and writable, except as the layout
    /// states. Its mappings may change only in [`change_mappings`](Self::change_mappings).
    pub unsafe fn set_slot(
        &self,
        region: &kvm_userspace_memory_region,
        prepare: impl FnOnce(Range<u64>) -> Layout,
    ) -> IoctlResult {
        self.change(|state, _| {
            if let Some(range) = state.slots.set(region)? {
                state.slots.set_layout(&prepare(range));
            }
            Ok(0)
        })
    }

    /// Calls `change` while the vCPUs are stopped. It returns a result and the new layout.
    ///
    /// # Safety
    ///
    /// The layout must describe the memory of all slots, as for [`set_slot`](Self::set_slot).
    pub unsafe fn change_mappings<T>(&self, change: impl FnOnce() -> (T, Layout)) -> T {
        self.change(|state, vcpus| {
            let (result, layout) = change();
            if state.slots.set_layout(&layout) {
                // Terminate the stubs now, before the VMM can install a seccomp filter.
                vcpus.iter_mut().for_each(|vcpu| vcpu.native.reset());
            }
            vcpus
                .iter_mut()
                .for_each(|vcpu| vcpu.cpu.mmu_mut().revalidate_all_code());
            result
        })
    }

    /// The addresses of all slots in this process.
    pub fn host_ranges(&self) -> Vec<Range<u64>> {
        self.lock().slots.host_ranges().collect()
    }
}
