//! Freed memory, until it is allocated again.

use std::collections::HashMap;
use std::ops::Range;

use machine::DbtEngine;
use machine::x86_dbt::Cpu;
use machine::x86_dbt::debug::{WatchKind, WatchedAddress, Watchpoint};

use crate::kernel::Slabs;
use crate::stack::Stack;

/// Watched memory, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Freed {
    objects: Vec<Object>,
    /// Objects with a delayed free, and the code that requested it.
    later: Vec<(u64, (usize, Stack))>,
}

/// The kind of memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// An object of a cache, as freed by `kfree`.
    Object,
    /// Whole pages in the kernel's direct map.
    Pages,
    /// Unmapped addresses, for instance after `vfree`. vCPUs may still have cached translations.
    Addresses,
}

/// Freed memory.
#[derive(Clone, Debug)]
pub(crate) struct Object {
    pub(crate) kind: Kind,
    pub(crate) start: u64,
    pub(crate) size: u64,
    /// The vCPU that freed the object, and its stack.
    pub(crate) by: (usize, Stack),
    /// Whether the allocator has added the object to one of its free lists.
    pub(crate) is_listed: bool,
}

impl Object {
    fn watchpoint(&self) -> Watchpoint {
        Watchpoint {
            start: WatchedAddress::Linear(self.start),
            length: self.size,
            kind: WatchKind::ReadWrite,
        }
    }
}

impl Freed {
    pub(crate) fn watchpoints(&self) -> impl Iterator<Item = Watchpoint> {
        self.objects.iter().map(Object::watchpoint)
    }

    pub(crate) fn add(&mut self, engine: &mut DbtEngine, object: Object) {
        if self.objects.len() == OBJECTS_MAX {
            let oldest = self.objects[0].start;
            self.remove(engine, oldest, 1);
        }
        for cpu in engine.all_processors() {
            cpu.debug_mut().add_watchpoint(object.watchpoint());
        }
        self.objects.push(object);
    }

    /// Returns only the latest entries: freed memory is usually used soon or not at all, and each
    /// watched object costs time.
    pub(crate) fn latest(&self) -> Self {
        let old = self.objects.len().saturating_sub(LATEST);
        Self {
            objects: self.objects[old..].to_vec(),
            later: self.later.clone(),
        }
    }

    /// These bytes were allocated.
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

    /// Unmapped addresses may be reused from now on.
    pub(crate) fn forget_addresses(&mut self, engine: &mut DbtEngine) {
        let is_one = |object: &Object| object.kind == Kind::Addresses;
        while let Some(object) = self.objects.iter().find(|object| is_one(object)) {
            let start = object.start;
            self.remove(engine, start, 1);
        }
    }

    /// Returns the object that contains some of these bytes.
    pub(crate) fn find(&self, start: u64, length: u64) -> Option<&Object> {
        self.objects
            .iter()
            .find(|object| object.overlaps(start, length))
    }

    /// Returns the start address of the object that was freed last.
    pub(crate) fn last(&self) -> Option<u64> {
        self.objects.last().map(|object| object.start)
    }

    /// Returns whether any memory of this kind is watched.
    pub(crate) fn has(&self, kind: Kind) -> bool {
        self.objects.iter().any(|object| object.kind == kind)
    }

    /// The allocator has written to these bytes, as it does when it adds an object to a free list.
    pub(crate) fn list(&mut self, start: u64, length: u64) {
        let mut objects = self.objects.iter_mut();
        if let Some(object) = objects.find(|object| object.overlaps(start, length)) {
            object.is_listed = true;
        }
    }

    /// Records a delayed free of `object`, requested by `by`.
    pub(crate) fn add_later(&mut self, object: u64, by: (usize, Stack)) {
        if self.later.len() == OBJECTS_MAX {
            self.later.remove(0);
        }
        self.later.push((object, by));
    }

    /// Removes and returns the requester of a delayed free of `object`, if there was one.
    pub(crate) fn take_later(&mut self, object: u64) -> Option<(usize, Stack)> {
        let at = self.later.iter().position(|(later, _)| *later == object)?;
        Some(self.later.swap_remove(at).1)
    }
}

impl Object {
    fn overlaps(&self, start: u64, length: u64) -> bool {
        self.start < start.saturating_add(length) && start < self.start.saturating_add(self.size)
    }
}

/// Object sizes of the caches used so far; `None` for caches whose objects may be used after they
/// were freed.
#[derive(Debug, Default)]
pub(crate) struct Sizes {
    of_caches: HashMap<u64, Option<u64>>,
    /// Virtual start addresses of all memory and of its `struct page`s.
    bases: Option<[u64; 2]>,
}

impl Sizes {
    /// Returns the size of an object of `cache`, or of the cache that it is found in.
    pub(crate) fn of(
        &mut self,
        slabs: &Slabs,
        cpu: &Cpu,
        object: u64,
        cache: Option<u64>,
    ) -> Option<u64> {
        let cache = match cache {
            Some(cache) => cache,
            None => self.cache(slabs, cpu, object)?,
        };
        let size = || slabs.size(cpu, cache);
        *self.of_caches.entry(cache).or_insert_with(size)
    }

    /// Returns the whole space that the allocator reserves for an object, including the free space
    /// around it.
    pub(crate) fn slot_range(
        &mut self,
        slabs: &Slabs,
        cpu: &Cpu,
        object: u64,
    ) -> Option<Range<u64>> {
        let cache = self.cache(slabs, cpu, object)?;
        self.of(slabs, cpu, object, Some(cache))?;
        let field = |at: u64| Some(word(cpu, cache.wrapping_add(at))? & 0xffff_ffff);
        let before = match field(slabs.flags)? & slabs.red_zone {
            0 => 0,
            _ => field(slabs.pad?)?,
        };
        let after = field(slabs.in_use)?.min(2 * OBJECT_SIZE_MAX);
        Some(object.checked_sub(before)?..object.checked_add(after)?)
    }

    /// Returns the size of a cache's objects.
    pub(crate) fn of_cache(&mut self, slabs: &Slabs, cpu: &Cpu, cache: u64) -> Option<u64> {
        self.of(slabs, cpu, 0, Some(cache))
    }

    /// Returns the virtual start addresses of all memory and of its `struct page`s.
    fn bases(&mut self, slabs: &Slabs, cpu: &Cpu) -> Option<[u64; 2]> {
        if self.bases.is_none() {
            let [memory, pages] = slabs.bases.map(|base| word(cpu, base));
            self.bases = Some([memory?, pages?]);
        }
        self.bases
    }

    /// Returns the address of the memory that a `struct page` describes.
    pub(crate) fn memory_of(&mut self, slabs: &Slabs, cpu: &Cpu, page: u64) -> Option<u64> {
        let [memory, pages] = self.bases(slabs, cpu)?;
        let number = page.checked_sub(pages)?.checked_div(slabs.page_size)?;
        memory.checked_add(number.checked_mul(PAGE)?)
    }

    /// Finds the cache of an object through its `struct page`.
    fn cache(&mut self, slabs: &Slabs, cpu: &Cpu, object: u64) -> Option<u64> {
        let [memory, pages] = self.bases(slabs, cpu)?;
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
        if head & 1 == 1 {
            words = read(head - 1)?;
        }
        // For pages that are not slabs the field has another meaning.
        let cache = field(&words, slabs.slab_cache)?;
        (cache >= memory).then_some(cache)
    }
}

impl Slabs {
    fn size(&self, cpu: &Cpu, cache: u64) -> Option<u64> {
        let size = word(cpu, cache.wrapping_add(self.object_size))? & 0xffff_ffff;
        let flags = word(cpu, cache.wrapping_add(self.flags))? & 0xffff_ffff;
        let has_constructor = word(cpu, cache.wrapping_add(self.constructor))? != 0;
        let fits =
            (1..=OBJECT_SIZE_MAX).contains(&size) && !has_constructor && flags & self.typesafe == 0;
        fits.then_some(size)
    }
}

pub(crate) fn word(cpu: &Cpu, address: u64) -> Option<u64> {
    let mut bytes = [0; 8];
    let read = cpu.read_linear(address, &mut bytes);
    (read == bytes.len()).then(|| u64::from_le_bytes(bytes))
}

/// Maximum number of watched objects: each slows down all accesses to its page.
const OBJECTS_MAX: usize = 64;
/// Number of freed objects that stay watched after the next checkpoint.
const LATEST: usize = 8;
/// Maximum size of an object in a cache; larger ones are pages.
const OBJECT_SIZE_MAX: u64 = 8 << 10;
pub(crate) const PAGE: u64 = 4096;
