//! A TLB for guest physical addresses.

use alloc::vec;
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};

use crate::nested::{Mapping, Purpose, StageAccess, StageFault, Structures};
use crate::{Gpa, Observer, TableMemory, WalkError};

/// Wraps a stage's page tables in a direct-mapped cache of guest-physical mappings (SDM 28.4.1).
///
/// Each kind of access is cached separately. The first write to a page therefore always walks the
/// tables and sets the dirty flag, even if the page was read before.
#[derive(Debug)]
pub struct StageCache<'s, S> {
    structures: &'s S,
    slots: RefCell<Vec<Option<Slot>>>,
    hits: Cell<u64>,
    walks: Cell<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    page: u64,
    access: StageAccess,
    frame: Gpa,
    inside_bits: u8,
}

impl<'s, S> StageCache<'s, S> {
    /// Creates an empty cache with `slots` entries in front of `structures`.
    ///
    /// # Panics
    ///
    /// Panics if `slots` is not a power of two.
    pub fn new(structures: &'s S, slots: usize) -> Self {
        assert!(slots.is_power_of_two(), "the slots are a power of two");
        Self {
            structures,
            slots: RefCell::new(vec![None; slots]),
            hits: Cell::new(0),
            walks: Cell::new(0),
        }
    }

    /// Drops all cached mappings. Call this on INVEPT or an ASID flush.
    pub fn invalidate(&self) {
        self.slots.borrow_mut().fill(None);
    }

    /// Returns the number of translations found in the cache.
    pub fn hits(&self) -> u64 {
        self.hits.get()
    }

    /// Returns the number of translations that needed a walk.
    pub fn walks(&self) -> u64 {
        self.walks.get()
    }

    fn slot(&self, input: Gpa, access: StageAccess) -> usize {
        let purpose = match access.purpose {
            Purpose::Translated => 0,
            Purpose::Table => 1,
            Purpose::Physical => 2,
        };
        let access_class = access.kind as u64 * 3 + purpose;
        let hash = (input.0 >> 12 << 4 | access_class).wrapping_mul(HASH_MULTIPLIER) >> 32;
        let slots = self.slots.borrow().len();
        usize::try_from(hash).unwrap_or(0) & (slots - 1)
    }
}

impl<S: Structures> Structures for StageCache<'_, S> {
    fn walk<M: TableMemory, O: Observer, const SET_FLAGS: bool>(
        &self,
        memory: &M,
        input: Gpa,
        access: StageAccess,
        observer: &mut O,
    ) -> Result<Mapping, WalkError<StageFault, M::Error>> {
        let (page, index) = (input.0 & !0xfff, self.slot(input, access));
        let cached = self.slots.borrow()[index];
        if let Some(slot) = cached.filter(|slot| slot.page == page && slot.access == access) {
            self.hits.set(self.hits.get() + 1);
            return Ok(Mapping {
                address: Gpa(slot.frame.0 | input.0 & 0xfff),
                inside_bits: slot.inside_bits,
            });
        }
        self.walks.set(self.walks.get() + 1);
        let structures = self.structures;
        let mapping = structures.walk::<M, O, SET_FLAGS>(memory, input, access, observer)?;
        // Do not cache the result of a probe. A later hit would skip setting the accessed and dirty
        // flags.
        if SET_FLAGS {
            self.slots.borrow_mut()[index] = Some(Slot {
                page,
                access,
                frame: Gpa(mapping.address.0 & !0xfff),
                inside_bits: mapping.inside_bits,
            });
        }
        Ok(mapping)
    }
}

/// The multiplier for Fibonacci hashing: 2^64 divided by the golden ratio. It spreads adjacent keys
/// across the cache (Knuth, volume 3, 6.4).
const HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
