//! A TLB of linear addresses, with paging-structure caches.

use alloc::vec;
use alloc::vec::Vec;

use super::paging_structure::PagingStructureCaches;
use super::tag::{Invept, Invpcid, Invvpid, Tag};
use crate::x86::long_mode::deny;
use crate::x86::spec::ADDRESS;
use crate::x86::{
    self, Access, AccessKind, Attributes, Context, PageFault, PageSize, PagingMode, Translation,
};
use crate::{Gpa, Gva, Observer, Reference, ReferenceKind, TableMemory, WalkError};

/// Sizes of the caches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct TlbSize {
    /// Number of TLB sets. Must be a power of two.
    pub sets: usize,
    /// Number of translations per set. Zero disables the TLB.
    pub ways: usize,
    /// Number of entries in each of the four paging-structure caches. Zero disables these caches.
    pub structure_entries: usize,
}

/// Counters of TLB hits and page walks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct TlbCounters {
    /// Translations served from the TLB.
    pub hits: u64,
    /// Translations served by a partial walk after a paging-structure cache hit.
    pub short_walks: u64,
    /// Translations served by a walk from the root.
    pub full_walks: u64,
    /// Entries loaded by walks.
    pub references: u64,
}

/// A TLB with paging-structure caches, tagged by VPID or ASID, PCID, and nested root.
///
/// Entries stay cached for as long as the architecture allows. If a cached translation denies an
/// access, it is evicted and the tables are walked again before a fault is reported (SDM 4.10.4.1).
///
/// ```
/// use guest_paging::tlb::{Tag, Tlb, TlbSize};
/// use guest_paging::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
/// use guest_paging::x86::{Access, AccessKind, Context, Privilege, Processor, Registers, Vendor};
/// use guest_paging::{Gva, PinnedMemory};
///
/// let ram = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), 0x3000)])?;
/// ram.write_obj(0x2007_u64, GuestAddress(0x1000))?;
/// ram.write_obj(0x87_u64, GuestAddress(0x2000))?;
/// let context = Context::new(
///     &Processor { vendor: Vendor::Intel, maxphyaddr: 48, gib_pages: true, pse36: true },
///     &Registers { cr0: 0x8001_0001, cr3: 0x1000, cr4: 0x20, efer: 0xd00, ..Default::default() },
/// );
/// let mut tlb = Tlb::new(TlbSize { sets: 16, ways: 4, structure_entries: 4 });
/// let tag = Tag { vpid: 1, pcid: 0, nested_root: 0 };
/// let read = Access::new(AccessKind::Read, Privilege::User);
/// tlb.translate(&PinnedMemory::new(&ram)?, &context, tag, Gva(0), read, &mut ())?;
///
/// // The translation of an unmapped page stays cached until INVLPG.
/// ram.write_obj(0_u64, GuestAddress(0x2000))?;
/// assert!(tlb.lookup(tag, Gva(0)).is_some());
/// tlb.invlpg(tag, Gva(0));
/// assert!(tlb.lookup(tag, Gva(0)).is_none());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct Tlb {
    slots: Vec<Option<Entry>>,
    size: TlbSize,
    structures: PagingStructureCaches,
    /// The next way to evict from a full set, in round-robin order.
    next_way: usize,
    counters: TlbCounters,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    tag: Tag,
    /// Address of the first byte of the page.
    gva: u64,
    translation: Translation,
}

impl Tlb {
    /// Creates an empty TLB.
    ///
    /// # Panics
    ///
    /// Panics if `size.sets` is not a power of two.
    pub fn new(size: TlbSize) -> Self {
        assert!(size.sets.is_power_of_two(), "the sets are a power of two");
        Self {
            slots: vec![None; size.sets * size.ways],
            size,
            structures: PagingStructureCaches::new(size.structure_entries),
            next_way: 0,
            counters: TlbCounters::default(),
        }
    }

    /// Translates `gva`, using a cached translation if it permits `access`.
    ///
    /// `memory` may be a [`nested`](crate::nested) layer. In that case, `tag` must hold the layer's
    /// root. The result is still a guest physical address, which the caller must translate further,
    /// as [`nested::walk`](crate::nested::walk) does.
    ///
    /// # Errors
    ///
    /// Like [`x86::walk`].
    pub fn translate<M: TableMemory, O: Observer>(
        &mut self,
        memory: &M,
        context: &Context,
        tag: Tag,
        gva: Gva,
        access: Access,
        observer: &mut O,
    ) -> Result<Translation, WalkError<PageFault, M::Error>> {
        if context.mode() == PagingMode::Off {
            return x86::walk(memory, context, gva, access, observer);
        }
        // The paging-structure caches compare only the bits that index tables.
        if !context.is_canonical(gva) {
            return Err(WalkError::NonCanonical);
        }
        if let Some(hit) = self.lookup(tag, gva) {
            // A write through a clean entry must walk again to set the dirty flag.
            let flags_are_set =
                access.kind != AccessKind::Write || hit.attributes.contains(Attributes::DIRTY);
            if flags_are_set && context.permits(&hit, access) {
                self.counters.hits += 1;
                return Ok(hit);
            }
            self.evict_address(tag, gva);
        }
        let long = matches!(
            context.mode(),
            PagingMode::FourLevel | PagingMode::FiveLevel
        );
        let start = self.structures.lookup_deepest(tag, gva).filter(|_| long);
        if let Some(start) = start {
            let mut recorded = WalkRecorder::new(observer);
            let result = x86::walk_from(memory, context, gva, access, &mut recorded, start);
            self.counters.references += recorded.loads;
            if let Ok(translation) = result {
                self.counters.short_walks += 1;
                let entries = recorded.entries;
                self.insert(tag, gva, translation, &entries, Some(start.denied));
                return Ok(translation);
            }
            self.evict_address(tag, gva);
        }
        let mut recorded = WalkRecorder::new(observer);
        let result = x86::walk(memory, context, gva, access, &mut recorded);
        self.counters.full_walks += 1;
        self.counters.references += recorded.loads;
        let entries = recorded.entries;
        let translation = result?;
        let denied = long.then_some(0);
        self.insert(tag, gva, translation, &entries, denied);
        Ok(translation)
    }

    /// Returns the cached translation for the address, if there is one.
    pub fn lookup(&self, tag: Tag, gva: Gva) -> Option<Translation> {
        // The set index depends on the page size, which is not known yet, so try each size.
        PAGE_SIZES.iter().find_map(|&size| {
            let page = gva.0 & !size.offset_mask();
            let entry = self.slots[self.set_range(page, size)]
                .iter()
                .flatten()
                .find(|entry| {
                    entry.gva == page && entry.translation.size == size && entry.matches_tag(tag)
                })?;
            let offset_mask = gva.0 & size.offset_mask();
            let first = entry.translation.gpa.0 & !size.offset_mask();
            Some(Translation {
                gpa: Gpa(first | offset_mask),
                ..entry.translation
            })
        })
    }

    /// Handles MOV to CR3 by dropping all non-global translations for the PCID in `tag`. Do not
    /// call this if CR4.PCIDE is set and the operand had the no-flush bit (bit 63) set.
    pub fn load_cr3(&mut self, tag: Tag) {
        self.invpcid(tag, Invpcid::SingleContext(tag.pcid));
    }

    /// Handles INVLPG (SDM 4.10.4.1). Drops the page's translation for the current PCID, and its
    /// global translations for all PCIDs. Also clears the current PCID's paging-structure cache
    /// entries. Combined mappings are dropped regardless of their nested root.
    pub fn invlpg(&mut self, tag: Tag, gva: Gva) {
        self.evict_if(|entry| {
            entry.tag.vpid == tag.vpid
                && (entry.tag.pcid == tag.pcid || entry.is_global())
                && entry.covers(gva)
        });
        self.structures
            .evict_if(|cached| cached.tag.vpid == tag.vpid && cached.tag.pcid == tag.pcid);
    }

    /// Handles INVPCID for the VPID in `tag`.
    pub fn invpcid(&mut self, tag: Tag, scope: Invpcid) {
        let in_scope = |other: Tag| {
            other.vpid == tag.vpid
                && match scope {
                    Invpcid::Address(pcid, _) | Invpcid::SingleContext(pcid) => other.pcid == pcid,
                    Invpcid::AllContexts | Invpcid::AllExceptGlobals => true,
                }
        };
        self.evict_if(|entry| {
            in_scope(entry.tag)
                && match scope {
                    Invpcid::Address(_, gva) => entry.covers(gva) && !entry.is_global(),
                    Invpcid::SingleContext(_) | Invpcid::AllExceptGlobals => !entry.is_global(),
                    Invpcid::AllContexts => true,
                }
        });
        self.structures.evict_if(|cached| in_scope(cached.tag));
    }

    /// INVVPID: drops the translations and paging-structure cache entries in the given scope.
    pub fn invvpid(&mut self, scope: Invvpid) {
        let in_scope = |tag: Tag| match scope {
            Invvpid::Address(vpid, _)
            | Invvpid::SingleContext(vpid)
            | Invvpid::SingleExceptGlobals(vpid) => tag.vpid == vpid,
            Invvpid::AllContexts => tag.vpid != 0,
        };
        self.evict_if(|entry| {
            in_scope(entry.tag)
                && match scope {
                    Invvpid::Address(_, gva) => entry.covers(gva),
                    Invvpid::SingleExceptGlobals(_) => !entry.is_global(),
                    Invvpid::SingleContext(_) | Invvpid::AllContexts => true,
                }
        });
        self.structures.evict_if(|cached| in_scope(cached.tag));
    }

    /// INVLPGA: like [`invlpg`](Self::invlpg), but for a given ASID and all its PCIDs (APM volume
    /// 3, INVLPGA).
    pub fn invlpga(&mut self, gva: Gva, asid: u16) {
        self.invvpid(Invvpid::Address(asid, gva));
    }

    /// Handles INVEPT. Drops the translations that were made through EPT (combined mappings), and
    /// keeps linear mappings.
    pub fn invept(&mut self, scope: Invept) {
        let in_scope = |tag: Tag| match scope {
            Invept::SingleContext(root) => tag.nested_root == root && root != 0,
            Invept::AllContexts => tag.nested_root != 0,
        };
        self.evict_if(|entry| in_scope(entry.tag));
        self.structures.evict_if(|cached| in_scope(cached.tag));
    }

    /// Returns the counters of TLB hits and page walks.
    pub fn counters(&self) -> &TlbCounters {
        &self.counters
    }

    /// Drops the cached entries for `gva`, as a page fault does (SDM 4.10.4.1).
    fn evict_address(&mut self, tag: Tag, gva: Gva) {
        self.evict_if(|entry| entry.matches_tag(tag) && entry.covers(gva));
        self.structures
            .evict_if(|cached| cached.tag == tag && cached.covers(gva));
    }

    fn evict_if(&mut self, should_evict: impl Fn(&Entry) -> bool) {
        for slot in &mut self.slots {
            if slot.as_ref().is_some_and(&should_evict) {
                *slot = None;
            }
        }
    }

    fn insert(
        &mut self,
        tag: Tag,
        gva: Gva,
        translation: Translation,
        recorded: &[Option<u64>; 6],
        denied: Option<u64>,
    ) {
        if let Some(mut denied) = denied {
            let leaf = match translation.size {
                PageSize::Size4K => 1,
                PageSize::Size2M | PageSize::Size4M => 2,
                PageSize::Size1G => 3,
            };
            for level in (leaf + 1..=5_u8).rev() {
                if let Some(entry) = recorded[usize::from(level)] {
                    denied = deny(denied, entry);
                    let table = Gpa(entry & ADDRESS);
                    self.structures.insert(tag, gva, level, table, denied);
                }
            }
        }
        if self.size.ways == 0 {
            return;
        }
        let page = gva.0 & !translation.size.offset_mask();
        // Remove any older translation of the address, so that it cannot hide the new entry.
        self.evict_if(|entry| entry.matches_tag(tag) && entry.covers(gva));
        let set = self.set_range(page, translation.size);
        self.next_way = (self.next_way + 1) % self.size.ways;
        let ways = &mut self.slots[set];
        let way = ways
            .iter()
            .position(Option::is_none)
            .unwrap_or(self.next_way);
        ways[way] = Some(Entry {
            tag,
            gva: page,
            translation,
        });
    }

    fn set_range(&self, page: u64, size: PageSize) -> core::ops::Range<usize> {
        let number = usize::try_from(page >> size as u8).unwrap_or(0);
        let set = number & (self.size.sets - 1);
        set * self.size.ways..(set + 1) * self.size.ways
    }
}

impl Entry {
    fn is_global(&self) -> bool {
        self.translation.attributes.contains(Attributes::GLOBAL)
    }

    fn covers(&self, gva: Gva) -> bool {
        gva.0 & !self.translation.size.offset_mask() == self.gva
    }

    /// Returns whether an access with `tag` may use this TLB entry. Global entries match every
    /// PCID.
    fn matches_tag(&self, tag: Tag) -> bool {
        let effective_tag = Tag {
            pcid: if self.is_global() {
                self.tag.pcid
            } else {
                tag.pcid
            },
            ..tag
        };
        self.tag == effective_tag
    }
}

/// An observer that records the last entry seen at each level and forwards all references to the
/// caller's observer.
struct WalkRecorder<'o, O> {
    observer: &'o mut O,
    entries: [Option<u64>; 6],
    loads: u64,
}

impl<'o, O> WalkRecorder<'o, O> {
    fn new(observer: &'o mut O) -> Self {
        Self {
            observer,
            entries: [None; 6],
            loads: 0,
        }
    }
}

impl<O: Observer> Observer for WalkRecorder<'_, O> {
    fn reference(&mut self, reference: Reference) {
        let entry = match reference.kind {
            ReferenceKind::Update(written) => written,
            ReferenceKind::Load | ReferenceKind::LostUpdate => reference.entry,
        };
        self.loads += u64::from(reference.kind == ReferenceKind::Load);
        self.entries[usize::from(reference.level)] = Some(entry);
        self.observer.reference(reference);
    }
}

const PAGE_SIZES: [PageSize; 4] = [
    PageSize::Size4K,
    PageSize::Size2M,
    PageSize::Size4M,
    PageSize::Size1G,
];
