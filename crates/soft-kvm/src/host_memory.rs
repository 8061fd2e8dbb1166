//! The VMM's mappings behind slots. This module does the job of KVM's MMU notifier: guests follow
//! `mmap`, `munmap`, `mremap` and `mprotect` at once.
//!
//! Native execution runs in other processes, which can map only files. So private anonymous memory
//! moves to a memfd when it first becomes a slot, and must still behave like private memory. A
//! discard punches a hole. Before any other operation that could tell the difference, the range
//! [moves back](make_private) for good, and its code is translated from then on.

mod filter;
mod maps;
mod transfer;

use std::cell::Cell;
use std::ffi::c_int;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use filter::Filter;
use kvm_bindings::kvm_userspace_memory_region;
use rangemap::RangeMap;
pub(crate) use transfer::MemoryFile;

use crate::IoctlResult;
use crate::sys::seccomp::has_seccomp;
use crate::vm::Vm;
use crate::vm::native;

/// The minimum size of a slot that moves to a memfd. Smaller slots hold firmware or device memory.
const MOVED_MIN: u64 = 512 << 10;

/// Memory that is not simply the VMM's own readable and writable mapping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Backing {
    File(MemoryFile),
    ReadOnly,
    Inaccessible,
}

/// The backing of each range, keyed by host address.
pub(crate) type Layout = RangeMap<u64, Backing>;

#[derive(Debug)]
pub(crate) struct HostMemory {
    layout: Layout,
    vms: Vec<Weak<Vm>>,
}

/// The standard library's lock, as a child may unlock it after `fork`.
static MEMORY: Mutex<HostMemory> = Mutex::new(HostMemory::EMPTY);

thread_local! {
    static IS_INTERNAL: Cell<bool> = const { Cell::new(false) };
}

/// Marks this thread's calls as the library's own until it is dropped. They never change guest
/// memory, and must not wait for locks that the thread may hold.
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

/// Consults the filter for a call of the VMM; the default for the library's own calls.
fn check<T: Default>(test: impl FnOnce(&mut Filter) -> T) -> T {
    // This also protects the lock from a signal handler that maps memory.
    let internal = InternalCallGuard::enter();
    if internal.0 {
        T::default()
    } else {
        test(&mut filter::lock())
    }
}

pub(crate) fn intersection(a: &Range<u64>, b: &Range<u64>) -> Range<u64> {
    a.start.max(b.start)..a.end.min(b.end)
}

/// Records that the VMM has created a private anonymous mapping.
pub(crate) fn track_anonymous(range: &Range<u64>) {
    check(|filter| filter.add_movable(range.clone()));
}

/// Records that the mapping in `range` is about to be removed.
pub(crate) fn untrack_anonymous(range: &Range<u64>) {
    check(|filter| filter.take_movable(range, drop));
}

/// Whether a change of the VMM's mappings in `range` must go through [`change`].
pub(crate) fn is_watched(range: &Range<u64>) -> bool {
    check(|filter| filter.is_in_slot(range) || filter.is_moved(range))
}

pub(crate) fn is_moved(range: &Range<u64>) -> bool {
    check(|filter| filter.is_moved(range))
}

/// Changes mappings in `ranges` while the vCPUs of all affected VMs are stopped.
pub(crate) fn change<T>(ranges: &[&Range<u64>], act: impl FnOnce(&mut HostMemory) -> T) -> T {
    let _internal = InternalCallGuard::enter();
    lock().change(ranges, act)
}

/// Turns moved memory in `range` into private anonymous memory again.
pub(crate) fn make_private(range: &Range<u64>) -> Result<(), c_int> {
    match is_moved(range) {
        true => change(&[range], |memory| memory.make_private(range)),
        false => Ok(()),
    }
}

/// Frees moved memory in `range`, which then reads as zeros.
pub(crate) fn discard(range: &Range<u64>) -> Result<(), c_int> {
    let _internal = InternalCallGuard::enter();
    lock().discard(range)
}

/// `KVM_SET_USER_MEMORY_REGION`.
pub(crate) fn set_slot(vm: &Arc<Vm>, region: &kvm_userspace_memory_region) -> IoctlResult {
    let mut memory = lock();
    if !memory
        .vms
        .iter()
        .any(|known| known.as_ptr() == Arc::as_ptr(vm))
    {
        memory.vms.push(Arc::downgrade(vm));
    }
    let answer = vm.change(|state, _| {
        if let Some(range) = state.slots.set(region)? {
            // Do not move memory that was in a slot before: a device may be writing to it.
            let mut fresh = Vec::with_capacity(filter::CAPACITY);
            filter::lock().take_movable(&range, |part| fresh.push(part));
            if region.flags == 0
                && region.memory_size >= MOVED_MIN
                && native::needs_files()
                && let Some(file) = state.slots.file()
            {
                fresh.iter().for_each(|part| memory.move_to(file, part));
            }
            memory.inspect(&range);
            state.slots.set_layout(&memory.layout);
        }
        Ok(0)
    });
    memory.publish();
    answer
}

impl HostMemory {
    const EMPTY: Self = Self {
        layout: Layout::new(),
        vms: Vec::new(),
    };

    fn change<T>(&mut self, ranges: &[&Range<u64>], act: impl FnOnce(&mut Self) -> T) -> T {
        let is_changed = |slot| {
            ranges
                .iter()
                .any(|range| !intersection(range, &slot).is_empty())
        };
        let mut vms: Vec<_> = self.vms.iter().filter_map(Weak::upgrade).collect();
        vms.retain(|vm| vm.lock().slots.host_ranges().any(is_changed));
        let result = self.while_stopped(&vms, act);
        self.publish();
        result
    }

    fn while_stopped<T>(&mut self, vms: &[Arc<Vm>], act: impl FnOnce(&mut Self) -> T) -> T {
        let Some((first, others)) = vms.split_first() else {
            return act(self);
        };
        first.change(|state, vcpus| {
            let result = self.while_stopped(others, act);
            if state.slots.set_layout(&self.layout) {
                // Terminate the stubs now, before the VMM can install a seccomp filter.
                vcpus.iter_mut().for_each(|vcpu| vcpu.native.reset());
            }
            vcpus
                .iter_mut()
                .for_each(|vcpu| vcpu.cpu.compare_all_code());
            result
        })
    }

    /// Updates the filter, and forgets the protection of memory that is in no slot.
    fn publish(&mut self) {
        self.vms.retain(|vm| vm.strong_count() > 0);
        let mut slots = rangemap::RangeSet::new();
        for vm in self.vms.iter().filter_map(Weak::upgrade) {
            slots.extend(vm.lock().slots.host_ranges());
        }
        for unused in slots.gaps(&(0..u64::MAX)) {
            self.set_protection(&unused, libc::PROT_WRITE);
        }
        let moved = self
            .moved(&(0..u64::MAX))
            .into_iter()
            .map(|(range, _)| range);
        filter::publish(slots.into_iter().collect(), moved.collect());
    }

    /// The parts of `range` that are in files.
    fn moved(&self, range: &Range<u64>) -> Vec<(Range<u64>, MemoryFile)> {
        let parts = self
            .layout
            .overlapping(range)
            .filter_map(|(part, backing)| match backing {
                Backing::File(file) => Some((intersection(part, range), file.clone())),
                _ => None,
            });
        parts.collect()
    }

    /// Moves the eligible parts of `range` to `file`.
    fn move_to(&mut self, file: &MemoryFile, range: &Range<u64>) {
        for mapping in maps::read(range, true).unwrap_or_default() {
            if mapping.can_move() && file.move_in(&mapping).is_ok() {
                self.layout
                    .insert(mapping.range, Backing::File(file.clone()));
            }
        }
    }

    /// Asks the kernel for the protection of `range`.
    pub(crate) fn inspect(&mut self, range: &Range<u64>) {
        let is_known = self
            .moved(range)
            .first()
            .is_some_and(|(part, _)| part == range);
        if !is_known
            && !has_seccomp()
            && let Some(mappings) = maps::read(range, false)
        {
            self.set_protection(range, libc::PROT_NONE);
            for mapping in mappings {
                self.set_protection(&mapping.range, mapping.protection);
            }
        }
    }

    /// Records the protection of `range`. Moved memory is always readable and writable.
    pub(crate) fn set_protection(&mut self, range: &Range<u64>, protection: c_int) {
        if range.is_empty() {
            return;
        }
        let moved = self.moved(range);
        match protection & (libc::PROT_READ | libc::PROT_WRITE) {
            libc::PROT_NONE => self.layout.insert(range.clone(), Backing::Inaccessible),
            libc::PROT_READ => self.layout.insert(range.clone(), Backing::ReadOnly),
            _ => self.layout.remove(range.clone()),
        }
        self.layout.extend(
            moved
                .into_iter()
                .map(|(part, file)| (part, Backing::File(file))),
        );
    }

    /// Records that `range` was unmapped, or remapped with `protection`.
    pub(crate) fn replaced(&mut self, range: &Range<u64>, protection: c_int) {
        for (part, file) in self.moved(range) {
            // Nothing maps the pages any more: a failure only delays their release.
            let _ = file.discard(&part);
            self.layout.remove(part);
        }
        self.set_protection(range, protection);
    }

    fn discard(&self, range: &Range<u64>) -> Result<(), c_int> {
        self.moved(range)
            .iter()
            .try_for_each(|(part, file)| file.discard(part))
    }

    pub(crate) fn make_private(&mut self, range: &Range<u64>) -> Result<(), c_int> {
        for (part, file) in self.moved(range) {
            for mapping in maps::read_or_assume(&part) {
                file.move_out(&mapping, |done| self.layout.remove(done))?;
            }
        }
        Ok(())
    }

    /// Gives a child of `fork` private memory to copy.
    fn prepare_fork(&mut self) {
        let moved = self.moved(&(0..u64::MAX));
        let mappings = moved
            .iter()
            .flat_map(|(range, _)| maps::read_or_assume(range));
        for range in mappings
            .filter(maps::Mapping::is_inherited)
            .map(|mapping| mapping.range)
        {
            if self
                .change(&[&range], |memory| memory.make_private(&range))
                .is_err()
            {
                // The handler cannot make `fork` fail, and the child could corrupt the guest.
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
    /// `None` if the library itself forks, to execute a stub.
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
