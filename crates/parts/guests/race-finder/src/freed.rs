//! Tracks freed memory until it is reallocated.

use std::collections::HashMap;
use std::ops::Range;

use machine::engines::DbtEngine;
use machine::x86_dbt::Cpu;
use machine::x86_dbt::debug::{WatchKind, WatchedAddress, Watchpoint};

use crate::kernel::SlabLayout;
use crate::stack::Stack;

/// The freed objects that are being watched, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct FreedMemory {
    objects: Vec<FreedObject>,
    /// Objects whose free is deferred, each with the call site that requested the free.
    deferred: Vec<(u64, (usize, Stack))>,
}

/// The kind of freed memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A slab object, as freed by `kfree`.
    Object,
    /// Whole pages in the kernel's direct map.
    Pages,
    /// Unmapped addresses, for instance after `vfree`. vCPUs may still have cached translations.
    Unmapped,
}

/// Freed memory.
#[derive(Clone, Debug)]
pub(crate) struct FreedObject {
    pub(crate) kind: Kind,
    pub(crate) start: u64,
    pub(crate) size: u64,
    /// The vCPU that freed the object, and its stack.
    pub(crate) call_site: (usize, Stack),
    /// Whether the allocator has added the object to one of its free lists.
    pub(crate) is_on_free_list: bool,
}

impl FreedObject {
    fn watchpoint(&self) -> Watchpoint {
        Watchpoint {
            start: WatchedAddress::Linear(self.start),
            length: self.size,
            kind: WatchKind::ReadWrite,
        }
    }
}

impl FreedMemory {
    pub(crate) fn watchpoints(&self) -> impl Iterator<Item = Watchpoint> {
        self.objects.iter().map(FreedObject::watchpoint)
    }

    pub(crate) fn add(&mut self, engine: &mut DbtEngine, object: FreedObject) {
        if self.objects.len() == OBJECTS_MAX {
            let oldest = self.objects[0].start;
            self.remove(engine, oldest, 1);
        }
        for cpu in engine.all_processors() {
            cpu.debug_mut().add_watchpoint(object.watchpoint());
        }
        self.objects.push(object);
    }

    /// Returns a copy that holds only the most recently freed objects. A use after free usually
    /// comes soon after the free, and each watched object slows the guest down.
    pub(crate) fn most_recently_freed(&self) -> Self {
        let old = self.objects.len().saturating_sub(OBJECTS_PER_CHECKPOINT);
        Self {
            objects: self.objects[old..].to_vec(),
            deferred: self.deferred.clone(),
        }
    }

    /// Stops watching the objects that overlap this range.
    pub(crate) fn remove(&mut self, engine: &mut DbtEngine, start: u64, length: u64) {
        let mut at = 0;
        while let Some(found) = self.objects[at..]
            .iter()
            .position(|object| object.overlaps(start, length))
        {
            at += found;
            let object = self.objects.remove(at);
            for cpu in engine.all_processors() {
                cpu.debug_mut().remove_watchpoint(&object.watchpoint());
            }
        }
    }

    /// Stops watching unmapped ranges, because the kernel may now reuse their addresses.
    pub(crate) fn remove_unmapped_ranges(&mut self, engine: &mut DbtEngine) {
        let is_selected = |object: &FreedObject| object.kind == Kind::Unmapped;
        while let Some(object) = self.objects.iter().find(|object| is_selected(object)) {
            let start = object.start;
            self.remove(engine, start, 1);
        }
    }

    /// Returns the first object that overlaps the given range.
    pub(crate) fn find(&self, start: u64, length: u64) -> Option<&FreedObject> {
        self.objects
            .iter()
            .find(|object| object.overlaps(start, length))
    }

    /// Returns the start address of the object that was freed last.
    pub(crate) fn last_freed_address(&self) -> Option<u64> {
        self.objects.last().map(|object| object.start)
    }

    /// Returns whether any memory of this kind is watched.
    pub(crate) fn contains_kind(&self, kind: Kind) -> bool {
        self.objects.iter().any(|object| object.kind == kind)
    }

    /// Marks the object in this range as linked into a free list.
    pub(crate) fn mark_on_free_list(&mut self, start: u64, length: u64) {
        let mut objects = self.objects.iter_mut();
        if let Some(object) = objects.find(|object| object.overlaps(start, length)) {
            object.is_on_free_list = true;
        }
    }

    /// Records a delayed free of `object`, requested by `call_site`.
    pub(crate) fn add_deferred(&mut self, object: u64, call_site: (usize, Stack)) {
        if self.deferred.len() == OBJECTS_MAX {
            self.deferred.remove(0);
        }
        self.deferred.push((object, call_site));
    }

    /// Removes and returns the requester of a delayed free of `object`, if there was one.
    pub(crate) fn take_deferred(&mut self, object: u64) -> Option<(usize, Stack)> {
        let at = self
            .deferred
            .iter()
            .position(|(deferred, _)| *deferred == object)?;
        Some(self.deferred.swap_remove(at).1)
    }
}

impl FreedObject {
    fn overlaps(&self, start: u64, length: u64) -> bool {
        self.start < start.saturating_add(length) && start < self.start.saturating_add(self.size)
    }
}

/// Remembers the object size of each slab cache seen so far. The size is `None` if a cache's
/// objects cannot be watched, for example because they may legally be used after a free.
#[derive(Debug, Default)]
pub(crate) struct SlabSizes {
    by_cache: HashMap<u64, Option<u64>>,
    /// The values of `page_offset_base` and `vmemmap_base`.
    bases: Option<[u64; 2]>,
}

impl SlabSizes {
    /// Returns the object size of `cache`. If `cache` is `None`, looks up the slab cache that
    /// contains `object`.
    pub(crate) fn object_size(
        &mut self,
        slabs: &SlabLayout,
        cpu: &Cpu,
        object: u64,
        cache: Option<u64>,
    ) -> Option<u64> {
        let cache = match cache {
            Some(cache) => cache,
            None => self.find_slab_cache(slabs, cpu, object)?,
        };
        let size = || slabs.watchable_object_size(cpu, cache);
        *self.by_cache.entry(cache).or_insert_with(size)
    }

    /// Returns the address range of an object's slab slot, including padding and red zones.
    pub(crate) fn slot_range(
        &mut self,
        slabs: &SlabLayout,
        cpu: &Cpu,
        object: u64,
    ) -> Option<Range<u64>> {
        let cache = self.find_slab_cache(slabs, cpu, object)?;
        self.object_size(slabs, cpu, object, Some(cache))?;
        let field = |at: u64| Some(read_u64(cpu, cache.wrapping_add(at))? & 0xffff_ffff);
        let before = match field(slabs.flags)? & slabs.red_zone {
            0 => 0,
            _ => field(slabs.red_left_pad?)?,
        };
        let after = field(slabs.in_use)?.min(2 * OBJECT_SIZE_MAX);
        Some(object.checked_sub(before)?..object.checked_add(after)?)
    }

    /// Returns the size of a cache's objects.
    pub(crate) fn cache_object_size(
        &mut self,
        slabs: &SlabLayout,
        cpu: &Cpu,
        cache: u64,
    ) -> Option<u64> {
        self.object_size(slabs, cpu, 0, Some(cache))
    }

    /// Returns the base addresses of the direct map and of the `struct page` array.
    fn base_addresses(&mut self, slabs: &SlabLayout, cpu: &Cpu) -> Option<[u64; 2]> {
        if self.bases.is_none() {
            let [memory, pages] = slabs.bases.map(|base| read_u64(cpu, base));
            self.bases = Some([memory?, pages?]);
        }
        self.bases
    }

    /// Returns the address of the memory that a `struct page` describes.
    pub(crate) fn page_address(&mut self, slabs: &SlabLayout, cpu: &Cpu, page: u64) -> Option<u64> {
        let [memory, pages] = self.base_addresses(slabs, cpu)?;
        let number = page.checked_sub(pages)?.checked_div(slabs.page_size)?;
        memory.checked_add(number.checked_mul(PAGE)?)
    }

    /// Finds the cache of an object through its `struct page`.
    fn find_slab_cache(&mut self, slabs: &SlabLayout, cpu: &Cpu, object: u64) -> Option<u64> {
        let [memory, pages] = self.base_addresses(slabs, cpu)?;
        let number = object.checked_sub(memory)? / PAGE;
        let page = pages.checked_add(number.checked_mul(slabs.page_size)?)?;
        let mut words = [0; 64];
        let mut read = |page| (cpu.read_linear(page, &mut words) == words.len()).then_some(words);
        let field = |words: &[u8], at: u64| {
            let word = words.get(usize::try_from(at).ok()?..)?.first_chunk()?;
            Some(u64::from_le_bytes(*word))
        };
        let mut words = read(page)?;
        let head = field(&words, slabs.compound_head)?;
        // Bit 0 of `compound_head` marks a tail page; the other bits point to the head page.
        if head & 1 == 1 {
            words = read(head - 1)?;
        }
        // If the page is not a slab, the field holds something other than a cache pointer.
        let cache = field(&words, slabs.slab_cache)?;
        (cache >= memory).then_some(cache)
    }
}

impl SlabLayout {
    fn watchable_object_size(&self, cpu: &Cpu, cache: u64) -> Option<u64> {
        let size = read_u64(cpu, cache.wrapping_add(self.object_size))? & 0xffff_ffff;
        let flags = read_u64(cpu, cache.wrapping_add(self.flags))? & 0xffff_ffff;
        let has_constructor = read_u64(cpu, cache.wrapping_add(self.constructor))? != 0;
        // Objects with a constructor are not zeroed on allocation, so their reuse cannot be
        // detected. Objects in `SLAB_TYPESAFE_BY_RCU` caches may legally be read after a free.
        let is_watchable = (1..=OBJECT_SIZE_MAX).contains(&size)
            && !has_constructor
            && flags & self.typesafe_by_rcu == 0;
        is_watchable.then_some(size)
    }
}

pub(crate) fn read_u64(cpu: &Cpu, address: u64) -> Option<u64> {
    let mut bytes = [0; 8];
    let read = cpu.read_linear(address, &mut bytes);
    (read == bytes.len()).then(|| u64::from_le_bytes(bytes))
}

/// Maximum number of watched objects. Each watched object slows down all accesses to its page.
const OBJECTS_MAX: usize = 64;
/// The number of most recently freed objects that are still watched after a new checkpoint is
/// taken.
const OBJECTS_PER_CHECKPOINT: usize = 8;
/// Maximum size of a slab object. Larger allocations come from the page allocator.
const OBJECT_SIZE_MAX: u64 = 8 << 10;
pub(crate) const PAGE: u64 = 4096;
