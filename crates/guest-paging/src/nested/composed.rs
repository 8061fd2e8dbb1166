//! Shadow EPT and NPT for nested guests.
//!
//! L0 is the host, L1 is the guest hypervisor, and L2 is the nested guest. This module combines
//! L1's tables for L2 (EPT1-2) with the host's tables for L1 (EPT0-1) into one set of tables
//! (EPT0-2).
//!
//! A nested guest needs two second-stage translations, but hardware provides only one (Ben-Yehuda
//! et al., "The Turtles Project", OSDI 2010, 3.3). The composed tables are filled on demand, and
//! cleared when L1 executes INVEPT or flushes the ASID.

use alloc::vec;
use alloc::vec::Vec;
use core::marker::PhantomData;

use super::{BackingMemory, Cause, Failure, Purpose, Stage, StageAccess, StageFault, Structures};
use crate::ept::{self, MemoryType, Rights};
use crate::memory::Exchange;
use crate::table64::PAGE_SIZE_BIT;
use crate::x86::spec::{ACCESSED, CR0_PG, CR0_WP, CR4_PAE, DIRTY, EFER_LMA, EFER_NXE};
use crate::x86::spec::{NO_EXECUTE, PRESENT, USER, WRITE};
use crate::x86::{self, AccessKind, Attributes, Processor, Registers, Vendor};
use crate::{Gpa, Paging, TableMemory, Unbacked, WalkError, npt, walk};

/// A second-stage format, EPT or NPT, in which two translations can be merged into one entry.
pub trait Composable: Paging<Input = Gpa, Access = StageAccess> + Structures {
    /// Extracts the address, page size and permissions of a translation.
    fn part(&self, translation: &Self::Translation) -> StageLeaf;

    /// The flags of a composed non-leaf entry.
    const TABLE: u64;
    /// An entry is present if any of these bits is set.
    const PRESENCE: u64;
    /// The bits of [`StageLeaf::granted`] that are inverted in an entry, such as no-execute.
    const DENYING: u64;
    /// Flags preset in every composed leaf, so that hardware never has to update it.
    const MARKED: u64;

    /// Given an access that L1's tables (`self`) translate, returns the access to check against the
    /// host's tables.
    fn below(&self, access: StageAccess) -> StageAccess {
        access
    }
}

/// One stage's contribution to a composed entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StageLeaf {
    /// The output address.
    pub address: Gpa,
    /// Base-2 logarithm of the page size: 12 for a 4 KiB page.
    pub inside_bits: u8,
    /// The granted permissions, at their bit positions in an entry. Write permission is withheld
    /// while the dirty flag still has to be set.
    pub granted: u64,
    /// Other entry bits, such as the memory type. The composed entry takes them from the host's
    /// stage.
    pub attributes: u64,
}

/// Second-stage tables that map L2 physical addresses directly to host addresses. They occupy a
/// private address space, with the root at address 0.
///
/// This type implements [`TableMemory`], so it can hold the tables of a [`Stage`]. Walk it with the
/// context that the hardware would use.
#[derive(Clone, Debug)]
pub struct ComposedTables<C> {
    words: Vec<u64>,
    table_count: usize,
    counters: ComposedCounters,
    format: PhantomData<fn(&C)>,
}

/// Shadow EPT (EPT0-2), which maps an L2 guest's physical addresses to the host's.
pub type ComposedEpt = ComposedTables<ept::Context>;

/// 4-level shadow nested page tables for L2, which combine L1's tables with the host's tables.
pub type ComposedNpt = ComposedTables<npt::Context>;

/// The result of handling an EPT violation or nested page fault on the composed tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Composed<E = Unbacked, F = ept::Fault> {
    /// The missing entry was filled in. The caller should resume L2.
    Filled,
    /// L1's tables deny the access. The caller should reflect this exit to L1.
    Reflect(F),
    /// The host's tables deny the access, a table is not backed by memory, or the address is too
    /// wide. The host must handle the failure itself.
    Own(Failure<E>),
}

/// Cumulative counters of the composed tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ComposedCounters {
    /// Violations resolved by filling an entry.
    pub filled: u64,
    /// Violations that the L1 hypervisor must handle.
    pub reflected: u64,
    /// Violations that the host must handle itself.
    pub own: u64,
    /// Number of times all tables were cleared, either by INVEPT or because the table pool ran low.
    pub emptied: u64,
}

impl ComposedEpt {
    /// The 4-level EPTP for walking the composed tables when L1's EPT does not enable accessed and
    /// dirty flags.
    pub const EPTP: u64 = 3 << 3 | 6;

    /// Returns the EPTP for walking the composed tables.
    ///
    /// The EPTP enables accessed and dirty flags if `level_1_2` does, so that accesses to L2's page
    /// tables count as writes. The real flags are maintained in the two source EPTs. Composed
    /// entries always have their flags set.
    ///
    /// The host may offer accessed and dirty flags to L1 if the host's own EPT uses them.
    pub fn eptp(level_1_2: &ept::Context) -> u64 {
        let flags = if level_1_2.flags() { 1 << 6 } else { 0 };
        Self::EPTP | flags
    }
}

impl ComposedNpt {
    /// Returns the context for walking the composed tables. Its nCR3 is 0. A walk never writes to
    /// the tables, because their accessed and dirty flags are preset.
    pub fn context() -> npt::Context {
        let processor = Processor {
            vendor: Vendor::Amd,
            maxphyaddr: 52,
            gib_pages: true,
            pse36: false,
        };
        let registers = Registers {
            cr0: CR0_PG | CR0_WP,
            cr4: CR4_PAE,
            efer: EFER_LMA | EFER_NXE,
            ..Registers::default()
        };
        npt::Context::new(&processor, &registers).expect("CR0.PG is set")
    }
}

impl<C: Composable> ComposedTables<C>
where
    StageFault: From<C::Fault>,
{
    /// Creates an empty instance with room for `tables_max` tables.
    ///
    /// # Panics
    ///
    /// Panics if `tables_max` is less than 4.
    pub fn new(tables_max: u16) -> Self {
        assert!(tables_max >= 4, "one access needs a table of each level");
        Self {
            words: vec![0; usize::from(tables_max) * 512],
            table_count: 1,
            counters: ComposedCounters::default(),
            format: PhantomData,
        }
    }

    /// Handles an EPT violation or nested page fault at the L2 address `gpa`. `level_1_2` describes
    /// L1's tables for L2, and `level_0_1` the host's tables for L1.
    pub fn violation<M: TableMemory>(
        &mut self,
        memory: &M,
        level_0_1: &C,
        level_1_2: &C,
        gpa: Gpa,
        access: StageAccess,
    ) -> Composed<M::Error, C::Fault> {
        let outcome = self.compose(memory, level_0_1, level_1_2, gpa, access);
        *match outcome {
            Composed::Filled => &mut self.counters.filled,
            Composed::Reflect(_) => &mut self.counters.reflected,
            Composed::Own(_) => &mut self.counters.own,
        } += 1;
        outcome
    }

    /// Clears the composed tables. Call this when L1 executes INVEPT or flushes the ASID, and when
    /// the host's own tables change.
    pub fn invept(&mut self) {
        self.words[..self.table_count * 512].fill(0);
        self.table_count = 1;
        self.counters.emptied += 1;
    }

    /// Returns the cumulative counters of the composed tables.
    pub fn counters(&self) -> &ComposedCounters {
        &self.counters
    }

    /// Returns the total size in bytes of the tables in use.
    pub fn table_bytes(&self) -> u64 {
        self.table_count as u64 * 4096
    }

    fn compose<M: TableMemory>(
        &mut self,
        memory: &M,
        level_0_1: &C,
        level_1_2: &C,
        gpa: Gpa,
        access: StageAccess,
    ) -> Composed<M::Error, C::Fault> {
        let backing = BackingMemory::new(memory, 2);
        // L1's tables are at L1 physical addresses, so each entry is read through EPT0-1.
        let level_1 = Stage::new(2, level_0_1, &backing, ());
        let upper = match walk(&level_1, level_1_2, gpa, access, &mut ()) {
            Ok(upper) => level_1_2.part(&upper),
            Err(WalkError::Fault(fault)) => return Composed::Reflect(fault),
            Err(error) => return Composed::Own(host_failure(1, error)),
        };
        if gpa.0 >> 48 != 0 {
            return Composed::Own(Failure {
                dimension: 1,
                cause: Cause::TooWideToCompose(gpa),
            });
        }
        let lower = match walk(
            &backing,
            level_0_1,
            upper.address,
            level_1_2.below(access),
            &mut (),
        ) {
            Ok(lower) => level_0_1.part(&lower),
            Err(error) => return Composed::Own(host_failure(2, error)),
        };
        // The mapping is only contiguous within the smaller of the two pages.
        let (level, inside_bits) = match upper.inside_bits.min(lower.inside_bits) {
            0..21 => (1, 12),
            21..30 => (2, 21),
            30.. => (3, 30),
        };
        let frame = lower.address.0 >> inside_bits << inside_bits;
        // Both stages must grant a permission. The XOR restores the polarity of no-execute.
        let rights = upper.granted & lower.granted ^ C::DENYING;
        let mut entry = frame | rights | lower.attributes | C::MARKED;
        if level > 1 {
            entry |= PAGE_SIZE_BIT;
        }
        self.insert(gpa, level, entry);
        Composed::Filled
    }

    fn insert(&mut self, gpa: Gpa, leaf: u32, entry: u64) {
        // Tables are never freed individually. They are only a cache, so drop them all when the
        // pool runs low.
        if (self.table_count + 4) * 512 > self.words.len() {
            self.invept();
        }
        let mut table = 0;
        for level in (leaf + 1..=4).rev() {
            table = self.child(table * 512 + index(gpa, level));
        }
        self.words[table * 512 + index(gpa, leaf)] = entry;
    }

    /// Returns the child table of the entry at index `word`. Allocates one if the entry is absent
    /// or maps a large page.
    fn child(&mut self, word: usize) -> usize {
        let entry = self.words[word];
        if entry & C::PRESENCE != 0 && entry & PAGE_SIZE_BIT == 0 {
            return usize::try_from(entry >> 12).expect("the number of a table");
        }
        let child = self.table_count;
        self.table_count += 1;
        self.words[word] = (child as u64) << 12 | C::TABLE;
        child
    }
}

impl Composable for ept::Context {
    const TABLE: u64 = EPT_RIGHTS | EPT_ACCESSED;
    const PRESENCE: u64 = EPT_RIGHTS;
    const DENYING: u64 = 0;
    const MARKED: u64 = EPT_ACCESSED | EPT_DIRTY;

    /// When EPT accessed and dirty flags are enabled, hardware treats every access to a guest page
    /// table as a write.
    fn below(&self, access: StageAccess) -> StageAccess {
        let is_write = self.flags() && access.purpose == Purpose::Table;
        StageAccess {
            kind: if is_write {
                AccessKind::Write
            } else {
                access.kind
            },
            ..access
        }
    }

    fn part(&self, translation: &ept::Translation) -> StageLeaf {
        let rights = translation.rights;
        // Map a clean page read-only, so that the first write causes a violation and sets the dirty
        // flag.
        let rights = if self.flags() && !rights.contains(Rights::DIRTY) {
            rights - Rights::WRITE
        } else {
            rights
        };
        StageLeaf {
            address: translation.address,
            inside_bits: translation.size as u8,
            granted: ept_bits(rights),
            attributes: memory_type(translation.memory_type) << 3,
        }
    }
}

impl Composable for npt::Context {
    const TABLE: u64 = PRESENT | WRITE | USER | ACCESSED;
    const PRESENCE: u64 = PRESENT;
    const DENYING: u64 = NO_EXECUTE;
    const MARKED: u64 = PRESENT | ACCESSED | DIRTY;

    fn part(&self, translation: &x86::Translation) -> StageLeaf {
        let has = |right| translation.attributes.contains(right);
        let mut granted = 0;
        for (is_granted, bit) in [
            (has(Attributes::WRITE | Attributes::DIRTY), WRITE),
            (has(Attributes::USER), USER),
            (has(Attributes::EXECUTE), NO_EXECUTE),
        ] {
            granted |= if is_granted { bit } else { 0 };
        }
        StageLeaf {
            address: translation.gpa,
            inside_bits: translation.size as u8,
            granted,
            attributes: 0,
        }
    }
}

fn ept_bits(rights: Rights) -> u64 {
    let bits = [
        (Rights::READ, 1 << 0),
        (Rights::WRITE, 1 << 1),
        (Rights::EXECUTE, 1 << 2),
        (Rights::EXECUTE_USER, 1 << 10),
    ];
    bits.iter()
        .filter(|(right, _)| rights.contains(*right))
        .fold(0, |all, (_, bit)| all | bit)
}

fn memory_type(memory_type: MemoryType) -> u64 {
    match memory_type {
        MemoryType::Uncacheable => 0,
        MemoryType::WriteCombining => 1,
        MemoryType::WriteThrough => 4,
        MemoryType::WriteProtected => 5,
        MemoryType::WriteBack => 6,
    }
}

fn host_failure<E, F>(dimension: u8, error: WalkError<F, Failure<E>>) -> Failure<E>
where
    StageFault: From<F>,
{
    Failure::from_stage_error(dimension, error.map_fault(StageFault::from))
}

fn index(gpa: Gpa, level: u32) -> usize {
    usize::try_from(gpa.0 >> (3 + 9 * level) & 511).expect("nine bits")
}

impl<C> TableMemory for ComposedTables<C> {
    type Error = Unbacked;

    fn load_u32(&self, _: Gpa) -> Result<u32, Unbacked> {
        Err(Unbacked)
    }

    fn load_u64(&self, at: Gpa) -> Result<u64, Unbacked> {
        let word = usize::try_from(at.0 / 8).map_err(|_| Unbacked)?;
        self.words.get(word).copied().ok_or(Unbacked)
    }

    fn compare_exchange_u32(&self, _: Gpa, _: u32, _: u32) -> Exchange<u32, Unbacked> {
        Err(Unbacked)
    }

    /// Never called: composed entries have their accessed and dirty flags preset.
    fn compare_exchange_u64(&self, _: Gpa, _: u64, _: u64) -> Exchange<u64, Unbacked> {
        Err(Unbacked)
    }
}

/// The read, write and execute bits, plus the user-execute bit for mode-based execute control.
const EPT_RIGHTS: u64 = 7 | 1 << 10;
const EPT_ACCESSED: u64 = 1 << 8;
const EPT_DIRTY: u64 = 1 << 9;
