//! Tracks the VMM's mappings that back memory slots. This module does the job of KVM's MMU
//! notifier: guests follow `mmap`, `munmap`, `mremap` and `mprotect` at once.
//!
//! Native execution runs in other processes, which can map only files. So private anonymous memory
//! moves to a memfd when it first becomes a slot, and must still behave like private memory. A
//! discard punches a hole. Before any other operation that could tell the difference, the range
//! [moves back](make_private) for good, and its code is translated from then on.

mod filter;
mod transfer;

use std::cell::Cell;
use std::ffi::c_int;
use std::fs::File;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use filter::Filter;
use kvm_bindings::kvm_userspace_memory_region;
use soft_kvm_core::maps::{self, Mapping};
use soft_kvm_core::seccomp::has_seccomp;
use soft_kvm_core::{Backing, IoctlResult, Layout, MappedFile, Vm, intersection, native};
use transfer::MemoryFile;

/// The minimum size of a slot that moves to a memfd. Smaller slots hold firmware or device memory.
const MOVED_MIN: u64 = 512 << 10;

#[derive(Debug)]
pub(crate) struct HostMemory {
    /// The ranges that were moved to a memfd, or that are protected.
    layout: Layout,
    /// The VMM's own shared memory, where native execution can use it.
    shared: rangemap::RangeMap<u64, MappedFile>,
    /// Each VM, with the file to which its memory moves.
    vms: Vec<(Weak<Vm>, Weak<File>)>,
}

/// The global state. It uses the standard library's mutex, which a child may unlock after `fork`.
static MEMORY: Mutex<HostMemory> = Mutex::new(HostMemory::EMPTY);

thread_local! {
    static IS_INTERNAL: Cell<bool> = const { Cell::new(false) };
}

/// A guard that marks this thread's libc calls as internal to the library. Such calls never change
/// guest memory, and must not wait for locks that the thread may hold.
#[derive(Debug)]
pub(crate) struct InternalCallGuard(bool);

impl InternalCallGuard {
    pub(crate) fn enter() -> Self {
        Self(IS_INTERNAL.replace(true))
    }
}

impl Drop for InternalCallGuard {
    fn drop(&mut self) {
        IS_INTERNAL.set(self.0);
    }
}

fn lock() -> MutexGuard<'static, HostMemory> {
    MEMORY.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs `test` on the filter if the VMM made the current call. Returns the default for the
/// library's own calls.
fn with_filter_if_vmm_call<T: Default>(test: impl FnOnce(&mut Filter) -> T) -> T {
    // The guard also keeps a signal handler that maps memory from deadlocking on the filter's lock.
    let internal = InternalCallGuard::enter();
    if internal.0 {
        T::default()
    } else {
        test(&mut filter::lock())
    }
}

/// Reads the mappings of moved memory, or assumes a single one if `chroot` has hidden `/proc`.
fn read_mappings_or_assume_one(range: &Range<u64>) -> Vec<Mapping> {
    maps::read("/proc/self/smaps", range).unwrap_or_else(|_| {
        let mut mapping = Mapping::default();
        mapping.range = range.clone();
        vec![mapping]
    })
}

/// Records that the VMM has created a private anonymous mapping.
pub(crate) fn track_anonymous(range: &Range<u64>) {
    with_filter_if_vmm_call(|filter| filter.add_movable(range.clone()));
}

/// Records that the mapping in `range` is about to be removed.
pub(crate) fn untrack_anonymous(range: &Range<u64>) {
    with_filter_if_vmm_call(|filter| filter.take_movable(range, drop));
}

/// Whether `range` overlaps a memory slot or moved memory. If so, any change to its mappings must
/// go through [`change_mappings_with_vcpus_stopped`].
pub(crate) fn is_watched(range: &Range<u64>) -> bool {
    with_filter_if_vmm_call(|filter| filter.is_in_slot(range) || filter.is_moved(range))
}

pub(crate) fn is_moved(range: &Range<u64>) -> bool {
    with_filter_if_vmm_call(|filter| filter.is_moved(range))
}

/// Changes mappings in `ranges` while the vCPUs of all affected VMs are stopped.
pub(crate) fn change_mappings_with_vcpus_stopped<T>(
    ranges: &[&Range<u64>],
    act: impl FnOnce(&mut HostMemory) -> T,
) -> T {
    with_host_memory_locked(|memory| memory.change_mappings(ranges, act))
}

/// Turns moved memory in `range` into private anonymous memory again, and ends native execution
/// in the range.
pub(crate) fn make_private(range: &Range<u64>) -> Result<(), c_int> {
    match is_watched(range) && overlaps_file_backed_memory(range) {
        true => change_mappings_with_vcpus_stopped(&[range], |memory| memory.make_private(range)),
        false => Ok(()),
    }
}

fn overlaps_file_backed_memory(range: &Range<u64>) -> bool {
    is_moved(range) || with_host_memory_locked(|memory| memory.shared.overlaps(range))
}

/// Runs `act` under the lock, so that no other thread can make moved memory private again. A
/// concurrent move would restore the content and the `madvise` flags that it read before `act`.
pub(crate) fn with_host_memory_locked<T>(act: impl FnOnce(&mut HostMemory) -> T) -> T {
    let _internal = InternalCallGuard::enter();
    act(&mut lock())
}

/// `KVM_SET_USER_MEMORY_REGION`.
pub(crate) fn set_slot(vm: &Arc<Vm>, region: &kvm_userspace_memory_region) -> IoctlResult {
    let mut memory = lock();
    let known = memory
        .vms
        .iter()
        .position(|(known, _)| known.as_ptr() == Arc::as_ptr(vm));
    let index = known.unwrap_or_else(|| {
        memory.vms.push((Arc::downgrade(vm), Weak::new()));
        memory.vms.len() - 1
    });
    let prepare = |range| {
        // Do not move memory to a memfd if it was in a slot before: a device may be writing to it.
        let mut fresh = Vec::with_capacity(filter::CAPACITY);
        filter::lock().take_movable(&range, |part| fresh.push(part));
        if region.flags == 0
            && region.memory_size >= MOVED_MIN
            && native::needs_files()
            && let Some(file) = memory.vms[index]
                .1
                .upgrade()
                .map(MemoryFile)
                .or_else(MemoryFile::new)
        {
            memory.vms[index].1 = Arc::downgrade(&file.0);
            fresh.iter().for_each(|part| memory.move_to(&file, part));
        }
        memory.inspect(&range);
        memory.full_layout()
    };
    // SAFETY: the interposed functions report each change of the VMM's mappings.
    let answer = unsafe { vm.set_slot(region, prepare) };
    memory.update_filter();
    answer
}

impl HostMemory {
    const EMPTY: Self = Self {
        layout: Layout::new(),
        shared: rangemap::RangeMap::new(),
        vms: Vec::new(),
    };

    fn full_layout(&self) -> Layout {
        let mut layout = self.layout.clone();
        layout.extend(
            self.shared
                .iter()
                .map(|(range, file)| (range.clone(), Backing::File(file.clone()))),
        );
        layout
    }

    fn change_mappings<T>(
        &mut self,
        ranges: &[&Range<u64>],
        act: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let is_changed = |slot| {
            ranges
                .iter()
                .any(|range| !intersection(range, &slot).is_empty())
        };
        let mut vms: Vec<_> = self.vms.iter().filter_map(|(vm, _)| vm.upgrade()).collect();
        vms.retain(|vm| vm.host_ranges().into_iter().any(is_changed));
        let result = self.while_stopped(&vms, act);
        self.update_filter();
        result
    }

    fn while_stopped<T>(&mut self, vms: &[Arc<Vm>], act: impl FnOnce(&mut Self) -> T) -> T {
        let Some((first, others)) = vms.split_first() else {
            return act(self);
        };
        // SAFETY: `act` records its changes in the layout.
        unsafe { first.change_mappings(|| (self.while_stopped(others, act), self.full_layout())) }
    }

    /// Updates the filter with the current slots and moved ranges, and drops the recorded
    /// protection of memory that is no longer in any slot.
    fn update_filter(&mut self) {
        self.vms.retain(|(vm, _)| vm.strong_count() > 0);
        let mut slots = rangemap::RangeSet::new();
        for vm in self.vms.iter().filter_map(|(vm, _)| vm.upgrade()) {
            slots.extend(vm.host_ranges());
        }
        for unused in slots.gaps(&(0..u64::MAX)) {
            self.set_protection(&unused, libc::PROT_WRITE);
        }
        let moved = self
            .moved_ranges(&(0..u64::MAX))
            .into_iter()
            .map(|(range, _)| range);
        filter::set_watched_ranges(slots.into_iter().collect(), moved.collect());
    }

    /// Returns the parts of `range` that were moved to a memfd.
    fn moved_ranges(&self, range: &Range<u64>) -> Vec<(Range<u64>, MemoryFile)> {
        let parts = self
            .layout
            .overlapping(range)
            .filter_map(|(part, backing)| match backing {
                Backing::File(file) => Some((
                    intersection(part, range),
                    MemoryFile(Arc::clone(file.file())),
                )),
                _ => None,
            });
        parts.collect()
    }

    /// Moves the eligible parts of `range` to `file`.
    fn move_to(&mut self, file: &MemoryFile, range: &Range<u64>) {
        for mapping in maps::read("/proc/self/smaps", range).unwrap_or_default() {
            if mapping.can_move() && file.move_in(&mapping).is_ok() {
                self.layout.insert(mapping.range, file.backing());
            }
        }
    }

    /// Asks the kernel for the protection of `range`.
    pub(crate) fn inspect(&mut self, range: &Range<u64>) {
        let is_known = self
            .moved_ranges(range)
            .first()
            .is_some_and(|(part, _)| part == range);
        if !is_known
            && !has_seccomp()
            && let Ok(mappings) = maps::read("/proc/self/maps", range)
        {
            self.set_protection(range, libc::PROT_NONE);
            for mapping in &mappings {
                self.set_protection(&mapping.range, mapping.protection);
            }
            if mappings.iter().any(|mapping| mapping.is_shared) && native::needs_files() {
                self.open_shared_files(range);
            }
        }
    }

    /// Opens the VMM's shared memory files in `range`. Other files are left alone: closing a
    /// second descriptor would release the VMM's POSIX locks.
    fn open_shared_files(&mut self, range: &Range<u64>) {
        for mapping in maps::read("/proc/self/smaps", range).unwrap_or_default() {
            let is_memory =
                mapping.name.ends_with(" (deleted)") || mapping.name.starts_with("/dev/shm/");
            if !is_memory
                || !mapping.is_shared
                || mapping.has_userfaultfd()
                || self.layout.overlaps(&mapping.range)
            {
                continue;
            }
            let mut open = self.shared.iter().map(|(_, mapped)| mapped.file());
            let open = open.find(|file| mapping.is_of(file)).cloned();
            if let Some(file) = open.or_else(|| mapping.open("/proc/self").map(Arc::new)) {
                let mapped = MappedFile::new(file, mapping.range.start, mapping.offset);
                self.shared.insert(mapping.range, mapped);
            }
        }
    }

    /// Records the protection of `range`. Moved memory is always readable and writable.
    pub(crate) fn set_protection(&mut self, range: &Range<u64>, protection: c_int) {
        if range.is_empty() {
            return;
        }
        self.shared.remove(range.clone());
        let moved = self.moved_ranges(range);
        match protection & (libc::PROT_READ | libc::PROT_WRITE) {
            libc::PROT_NONE => self.layout.insert(range.clone(), Backing::Inaccessible),
            libc::PROT_READ => self.layout.insert(range.clone(), Backing::ReadOnly),
            _ => self.layout.remove(range.clone()),
        }
        self.layout
            .extend(moved.into_iter().map(|(part, file)| (part, file.backing())));
    }

    /// Records that `range` was unmapped, or remapped with `protection`.
    pub(crate) fn record_remap(&mut self, range: &Range<u64>, protection: c_int) {
        for (part, file) in self.moved_ranges(range) {
            // Ignore errors. Nothing maps the pages any more, so a failure only delays freeing
            // them.
            let _ = file.discard(&part);
            self.layout.remove(part);
        }
        self.set_protection(range, protection);
    }

    /// Frees moved memory in `range`, which then reads as zeros.
    pub(crate) fn discard(&self, range: &Range<u64>) -> Result<(), c_int> {
        self.moved_ranges(range)
            .iter()
            .try_for_each(|(part, file)| file.discard(part))
    }

    pub(crate) fn make_private(&mut self, range: &Range<u64>) -> Result<(), c_int> {
        if !range.is_empty() {
            self.shared.remove(range.clone());
        }
        for (part, file) in self.moved_ranges(range) {
            for mapping in read_mappings_or_assume_one(&part) {
                file.move_out(&mapping, |done| self.layout.remove(done))?;
            }
        }
        Ok(())
    }

    /// Makes moved memory private again before `fork`, so that the child gets its own copy.
    fn prepare_fork(&mut self) {
        let moved = self.moved_ranges(&(0..u64::MAX));
        let mappings = moved
            .iter()
            .flat_map(|(range, _)| read_mappings_or_assume_one(range));
        for range in mappings
            .filter(Mapping::is_inherited)
            .map(|mapping| mapping.range)
        {
            if self
                .change_mappings(&[&range], |memory| memory.make_private(&range))
                .is_err()
            {
                // Abort, because a fork handler cannot make `fork` fail, and a child that shares
                // the memory could corrupt the guest.
                eprintln!(
                    "soft-kvm: no memory to copy the guest's for fork: set SOFT_KVM_NATIVE=off"
                );
                std::process::abort();
            }
        }
    }
}

/// This module's locks during `fork`.
#[derive(Debug)]
pub(crate) struct ForkGuard {
    /// The lock on the global state, or `None` if the library itself forks, to execute a stub.
    memory: Option<MutexGuard<'static, HostMemory>>,
    _internal: InternalCallGuard,
}

impl ForkGuard {
    pub(crate) fn new() -> Self {
        let internal = InternalCallGuard::enter();
        let mut memory = (!internal.0).then(lock);
        if let Some(memory) = &mut memory {
            memory.prepare_fork();
        }
        Self {
            memory,
            _internal: internal,
        }
    }

    /// Resets the state in the child, which inherits neither VMs nor moved memory.
    pub(crate) fn forget_parent(mut self) {
        if let Some(memory) = &mut self.memory {
            std::mem::forget(std::mem::replace(&mut **memory, HostMemory::EMPTY));
            // SAFETY: this is the child's only thread.
            unsafe { filter::reset() };
        }
    }
}
