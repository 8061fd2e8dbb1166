//! The IOTLB, which caches translations by address space, page and page size (VT-d 6.2.4).
//!
//! An address space is either a domain's second stage, or the first stage of one PASID in a domain.
//! Each address space is assigned a unique number, its *generation*, and its entries are tagged
//! with that number.
//!
//! To invalidate an address space, the IOTLB discards its generation. The old entries then no
//! longer match any lookup and are eventually overwritten. Global, domain and PASID invalidations
//! therefore take constant time, regardless of the number of entries.

mod spaces;

pub use spaces::{Kind, Space};

use spaces::SpaceGenerations;

/// Width of a generation number in bits. A slot stores 17 bits in `tag` and the other 19 in
/// `value`.
const GENERATION_BITS: u32 = 36;

/// The largest number of pages that are invalidated individually. A larger page-selective
/// invalidation drops the whole address space.
pub(crate) const PRECISE_PAGES_MAX: u64 = 1024;

/// A fixed-size cache of DMA translations.
///
/// The cache is four-way set-associative, and each set fills one cache line. All entries are
/// allocated in [`new`](Self::new). A table of PASIDs is allocated once, when the first PASID is
/// used.
///
/// ```
/// use vtd::internal::{Entry, Iotlb, Kind, Rights, Space};
///
/// let mut iotlb = Iotlb::new(64, 8);
/// let space = Space { domain: 1, pasid: 0, kind: Kind::Second };
/// iotlb.insert(space, 0x1000, Entry { page: 0x9000, inside_bits: 12, rights: Rights::READ });
/// assert_eq!(iotlb.lookup(space, 0x1234).unwrap().translate(0x1234), 0x9234);
/// ```
#[derive(Clone, Debug)]
pub struct Iotlb {
    sets: Vec<Set>,
    /// Logarithm of the number of sets.
    set_bits: u32,
    spaces: SpaceGenerations,
    /// For each page size, whether entries were added since the cache was last cleared.
    sizes: [bool; PAGE_SHIFTS.len()],
    victim: u8,
    counters: IotlbCounters,
}

/// Counters of an [`Iotlb`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IotlbCounters {
    /// Lookups that found an entry.
    pub hits: u64,
    /// Lookups that found no entry.
    pub misses: u64,
    /// Entries overwritten to make room. This includes entries whose address space was already
    /// invalidated.
    pub evictions: u64,
    /// Global invalidations.
    pub global_invalidations: u64,
    /// Domain-selective and PASID-selective invalidations.
    pub space_invalidations: u64,
    /// Page-selective invalidations.
    pub page_invalidations: u64,
}

/// A cached translation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Entry {
    /// The physical address of the page. Only bits 51:12 are stored.
    pub page: u64,
    /// Base-2 logarithm of the page size: 12, 21 or 30.
    pub inside_bits: u8,
    /// The accesses that the cached translation permits.
    pub rights: Rights,
}

bitflags::bitflags! {
    /// The accesses that a cached translation permits.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub struct Rights: u8 {
        /// DMA reads are permitted.
        const READ = 1 << 0;
        /// DMA writes are permitted. If the page has a dirty flag, it is already set.
        const WRITE = 1 << 1;
        /// Unprivileged requests are permitted. This is always set for second-stage translations,
        /// which ignore privilege.
        const USER = 1 << 2;
        /// Privileged requests may write.
        const PRIVILEGED_WRITE = 1 << 3;
        /// The leaf forces snooping.
        const SNOOP = 1 << 4;
    }
}

impl Entry {
    /// Translates an address in the page.
    #[inline]
    #[must_use]
    pub fn translate(&self, iova: u64) -> u64 {
        self.page | iova & ((1 << self.inside_bits) - 1)
    }
}

const WAYS: usize = 4;

#[derive(Clone, Copy, Debug, Default)]
#[repr(C, align(64))]
struct Set([Slot; WAYS]);

/// An IOTLB entry packed into two words.
///
/// In `tag`, bits 63:19 hold the input page number, in units of the page size. Bits 18:17 hold the
/// index into `PAGE_SHIFTS` plus one. Bits 16:0 hold the low bits of the generation.
///
/// In `value`, bits 51:12 hold the output page and bits 4:0 hold the permissions. Bits 63:52 and
/// 11:5 hold the rest of the generation.
#[derive(Clone, Copy, Debug, Default)]
struct Slot {
    tag: u64,
    value: u64,
}

/// Base-2 logarithms of the page sizes, with the most common size first.
const PAGE_SHIFTS: [u8; 3] = [12, 21, 30];
const ADDRESS_MASK: u64 = 0x000f_ffff_ffff_f000;
const RIGHTS: u64 = 0x1f;
const TAG_GENERATION_BITS: u32 = 17;

impl Iotlb {
    /// Creates an empty cache with room for `entries` translations. `domain_bits` is the width of a
    /// domain ID.
    ///
    /// Allocates 16 bytes per entry and 32 bytes per possible domain.
    ///
    /// # Panics
    ///
    /// Panics if `entries` is not a power of two from 4 to 262,144, or `domain_bits` is above 16.
    #[must_use]
    pub fn new(entries: u32, domain_bits: u8) -> Self {
        let is_valid = entries.is_power_of_two() && (4..=1 << 18).contains(&entries);
        assert!(
            is_valid,
            "{entries} entries: a power of two from 4 to 262,144"
        );
        assert!(domain_bits <= 16, "a domain id has 16 bits");
        let entries = usize::try_from(entries).expect("18 bits");
        Self {
            sets: vec![Set::default(); entries / WAYS],
            set_bits: (entries / WAYS).trailing_zeros(),
            spaces: SpaceGenerations::new(domain_bits),
            sizes: [false; PAGE_SHIFTS.len()],
            victim: 0,
            counters: IotlbCounters::default(),
        }
    }

    /// Returns the cumulative IOTLB counters.
    #[must_use]
    pub(crate) fn counters(&self) -> IotlbCounters {
        self.counters
    }

    pub(crate) fn has_large_pages(&self) -> bool {
        self.sizes[1..].contains(&true)
    }

    /// Returns the cached translation of `iova` in `space`, regardless of permissions. `iova` must
    /// be less than 2^57, or have bits 63:57 equal to bit 56.
    #[inline]
    pub fn lookup(&mut self, space: Space, iova: u64) -> Option<Entry> {
        if let Some(generation) = self.spaces.generation(space) {
            for (size, used) in self.sizes.iter().enumerate() {
                if *used && let Some(entry) = self.probe(generation, size, iova) {
                    self.counters.hits += 1;
                    return Some(entry);
                }
            }
        }
        self.counters.misses += 1;
        None
    }

    #[inline]
    fn probe(&self, generation: u64, size: usize, iova: u64) -> Option<Entry> {
        let (tag, high) = key(generation, size, iova);
        let set = &self.sets[self.index(tag, high)].0;
        // Select the way without branching, because the branch would be unpredictable.
        let mut way = 0;
        for (other, slot) in set.iter().enumerate().skip(1) {
            way = if slot.tag == tag { other } else { way };
        }
        let mut value = set[way].value;
        if !set[way].matches(tag, high) {
            // The tag holds only part of the generation, so the selected way may belong to a
            // different generation. Search the whole set before reporting a miss.
            value = set.iter().find(|slot| slot.matches(tag, high))?.value;
        }
        Some(Entry {
            page: value & ADDRESS_MASK,
            inside_bits: PAGE_SHIFTS[size],
            rights: Rights::from_bits_retain((value & RIGHTS).to_le_bytes()[0]),
        })
    }

    /// Returns an entry's set index. Four consecutive pages share a set, and only the higher
    /// address bits are hashed, so a contiguous range causes few conflicts.
    #[inline]
    fn index(&self, tag: u64, high: u64) -> usize {
        let group = tag >> (19 + 2);
        let block = group >> self.set_bits;
        let seed = block << 19 ^ tag & ((1 << 19) - 1) ^ high.rotate_left(7);
        let hash = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        let set = (group ^ hash) & (self.sets.len() as u64 - 1);
        usize::try_from(set).expect("below the number of sets")
    }

    /// Caches a translation. It replaces any entry for `iova` that has the same or a smaller page
    /// size.
    ///
    /// # Panics
    ///
    /// Panics if the page size is not 4 KiB, 2 MiB or 1 GiB.
    pub fn insert(&mut self, space: Space, iova: u64, entry: Entry) {
        let size = PAGE_SHIFTS
            .iter()
            .position(|&size| size == entry.inside_bits);
        let size = size.expect("pages of 4 KiB, 2 MiB and 1 GiB");
        let generation = match self.spaces.generation(space) {
            Some(generation) => generation,
            None => self.allocate_generation(space),
        };
        self.sizes[size] = true;
        // Lookups try small pages first, so a stale small page would hide the new entry.
        for smaller in 0..size {
            self.remove(generation, smaller, iova);
        }
        let (tag, high) = key(generation, size, iova);
        let index = self.index(tag, high);
        let set = &mut self.sets[index].0;
        let same = set.iter().position(|slot| slot.matches(tag, high));
        let way = same.or_else(|| set.iter().position(|slot| slot.tag == 0));
        let way = way.unwrap_or_else(|| {
            self.victim = (self.victim + 1) % 4;
            self.counters.evictions += 1;
            usize::from(self.victim)
        });
        let rights = u64::from(entry.rights.bits()) & RIGHTS;
        set[way] = Slot {
            tag,
            value: entry.page & ADDRESS_MASK | high | rights,
        };
    }

    #[cold]
    fn allocate_generation(&mut self, space: Space) -> u64 {
        if self.spaces.is_exhausted() {
            self.invalidate_all();
            self.clear();
        }
        self.spaces.allocate_generation(space)
    }

    /// Removes all entries, so that generation numbers can be reused.
    fn clear(&mut self) {
        self.sets.fill(Set::default());
        self.sizes = [false; PAGE_SHIFTS.len()];
        self.spaces.restart();
    }

    /// Invalidates everything.
    pub(crate) fn invalidate_all(&mut self) {
        self.counters.global_invalidations += 1;
        self.spaces.invalidate_all();
    }

    /// Invalidates all translations of a domain.
    pub(crate) fn invalidate_domain(&mut self, domain: u16) {
        self.counters.space_invalidations += 1;
        self.spaces.invalidate_domain(domain);
    }

    /// Invalidates the first-stage and nested translations of a PASID in a domain.
    pub(crate) fn invalidate_pasid(&mut self, domain: u16, pasid: u32) {
        self.counters.space_invalidations += 1;
        for kind in [Kind::First, Kind::Nested] {
            self.spaces.invalidate_space(Space {
                domain,
                pasid,
                kind,
            });
        }
    }

    /// Invalidates a domain's second-stage translations in the aligned range of `2^mask` 4 KiB
    /// pages that contains `iova`. This includes large pages that overlap the range.
    ///
    /// All of the domain's nested translations are invalidated too, because they cannot be looked
    /// up by second-stage address.
    ///
    /// For more than [`PRECISE_PAGES_MAX`] pages, invalidates the domain's whole second stage.
    pub(crate) fn invalidate_second_pages(&mut self, domain: u16, iova: u64, mask: u8) {
        self.counters.page_invalidations += 1;
        self.spaces.invalidate_nested(domain);
        for kind in [Kind::Second, Kind::SecondFlags] {
            self.invalidate_pages(
                Space {
                    domain,
                    pasid: 0,
                    kind,
                },
                iova,
                mask,
            );
        }
    }

    /// Like [`invalidate_second_pages`](Self::invalidate_second_pages), for the first-stage and
    /// nested translations of a PASID.
    pub(crate) fn invalidate_first_pages(&mut self, domain: u16, pasid: u32, iova: u64, mask: u8) {
        self.counters.page_invalidations += 1;
        for kind in [Kind::First, Kind::Nested] {
            self.invalidate_pages(
                Space {
                    domain,
                    pasid,
                    kind,
                },
                iova,
                mask,
            );
        }
    }

    fn invalidate_pages(&mut self, space: Space, iova: u64, mask: u8) {
        if mask >= 52 || 1 << mask > PRECISE_PAGES_MAX {
            return self.spaces.invalidate_space(space);
        }
        let Some(generation) = self.spaces.generation(space) else {
            return;
        };
        let bytes = 1_u64 << (12 + mask);
        let first = iova & !(bytes - 1);
        for (size, bits) in PAGE_SHIFTS.iter().enumerate() {
            if !self.sizes[size] {
                continue;
            }
            for page in 0..=(bytes - 1) >> bits {
                self.remove(generation, size, first + (page << bits));
            }
        }
    }

    fn remove(&mut self, generation: u64, size: usize, iova: u64) {
        let (tag, high) = key(generation, size, iova);
        let index = self.index(tag, high);
        for slot in &mut self.sets[index].0 {
            if slot.matches(tag, high) {
                *slot = Slot::default();
            }
        }
    }
}

impl Slot {
    #[inline]
    fn matches(&self, tag: u64, high: u64) -> bool {
        (self.tag ^ tag) | (self.value & !(ADDRESS_MASK | RIGHTS) ^ high) == 0
    }
}

/// Returns the two parts of a lookup key: the slot's `tag`, and the upper generation bits at their
/// positions in the slot's `value`.
#[inline]
fn key(generation: u64, size: usize, iova: u64) -> (u64, u64) {
    let page = (iova & ((1 << 57) - 1)) >> PAGE_SHIFTS[size];
    let tag = page << 19
        | (size as u64 + 1) << TAG_GENERATION_BITS
        | generation & ((1 << TAG_GENERATION_BITS) - 1);
    let rest = generation >> TAG_GENERATION_BITS;
    (tag, (rest & 0xfff) << 52 | (rest >> 12) << 5)
}

#[cfg(test)]
mod tests;
