//! Second-level structures for a nested guest: EPT0-2, composed of the guest hypervisor's EPT1-2
//! and EPT0-1; likewise for nested page tables.
//!
//! The hardware has one stage and two are needed (Ben-Yehuda et al., "The Turtles Project", OSDI
//! 2010, 3.3). Level 0 is the monitor, 1 its guest hypervisor, and 2 the latter's guest. The
//! composed structures are filled on violations and cleared when level 1 executes INVEPT or flushes
//! the ASID, which is when its changes must take effect.

use std::marker::PhantomData;

use super::{BackingMemory, Failure, Purpose, Stage, StageAccess, StageFault, Structures};
use crate::ept::{self, MemoryType, Rights};
use crate::memory::Exchange;
use crate::nine_bits::PAGE;
use crate::x86::spec::{ACCESSED, CR0_PG, CR0_WP, CR4_PAE, DIRTY, EFER_LMA, EFER_NXE};
use crate::x86::spec::{NO_EXECUTE, PRESENT, USER, WRITE};
use crate::x86::{self, AccessKind, Attributes, Processor, Registers, Vendor};
use crate::{Gpa, Paging, TableMemory, Unbacked, WalkError, npt, walk};

/// Structures of a stage that can be composed of two others of the same format, level by level.
pub trait Composable: Paging<Input = Gpa, Access = StageAccess> + Structures {
    /// Returns the part of a translation that matters for composing.
    fn part(&self, translation: &Self::Translation) -> Part;

    /// A four-level entry that references a table, without its address.
    const TABLE: u64;
    /// A present entry has at least one of these bits.
    const PRESENCE: u64;
    /// Those bits of [`Part::granted`] that deny when they are set.
    const DENYING: u64;
    /// Bits set in every entry that maps a page: flags, so that none need to be updated.
    const MARKED: u64;

    /// Converts an access to this (upper) stage into the access that the lower stage sees.
    fn below(&self, access: StageAccess) -> StageAccess {
        access
    }
}

/// The translation of one stage, as far as it matters to an entry composed of two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    /// The output address.
    pub address: Gpa,
    /// Number of address bits inside the page that the leaf maps.
    pub inside_bits: u8,
    /// Permissions as entry bits, set if granted. Write permission is granted only if a write sets
    /// no flag.
    pub granted: u64,
    /// Other bits of the entry, taken from the lower stage.
    pub attributes: u64,
}

/// Composed structures in their own memory, with table n in page n and the root in page 0.
///
/// Composed tables are a [`TableMemory`] that is walked with the hardware's context, so they can be
/// used below a [`Stage`].
#[derive(Clone, Debug)]
pub struct ComposedTables<C> {
    words: Vec<u64>,
    used: usize,
    counters: ComposedCounters,
    of: PhantomData<fn(&C)>,
}

/// Shadow EPT (EPT0-2), which maps an L2 guest's physical addresses to the host's.
pub type ComposedEpt = ComposedTables<ept::Context>;

/// Shadow nested page tables for L2, composed of L1's and L0's, in 4-level paging.
pub type ComposedNpt = ComposedTables<npt::Context>;

/// The result of handling a violation in composed structures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Composed<E = Unbacked, F = ept::Fault> {
    /// The missing entry was filled: resume L2.
    Filled,
    /// L1's tables do not permit the access: reflect this exit to L1.
    Reflect(F),
    /// L0's tables do not permit the access, or a table is absent: L0 must handle this.
    Own(Failure<E>),
}

/// Cumulative counters of the composed tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ComposedCounters {
    /// Violations resolved by filling an entry.
    pub filled: u64,
    /// Violations that the L1 hypervisor must handle.
    pub reflected: u64,
    /// Violations of the monitor's own structures.
    pub own: u64,
    /// Number of times that all structures were cleared: by INVEPT, or because no table was free.
    pub emptied: u64,
}

impl ComposedEpt {
    /// The EPTP of the structures for an EPT1-2 without accessed and dirty flags: 4 levels.
    pub const EPTP: u64 = 3 << 3 | 6;

    /// The EPTP of the structures. It enables accessed and dirty flags if `level_1_2` does, since
    /// otherwise accesses to the paging structures of level 2 would not count as writes. The actual
    /// flags are kept in the two source EPTs, and all flags are set here.
    ///
    /// A monitor may offer accessed and dirty flags to L1 if its own EPT has them.
    pub fn eptp(level_1_2: &ept::Context) -> u64 {
        let flags = if level_1_2.flags() { 1 << 6 } else { 0 };
        Self::EPTP | flags
    }
}

impl ComposedNpt {
    /// The context for the hardware's walk of the structures: nCR3 is 0, and all flags are set.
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
        npt::Context::new(&processor, &registers)
    }
}

impl<C: Composable> ComposedTables<C>
where
    StageFault: From<C::Fault>,
{
    /// Creates empty structures with at most `tables_max` tables.
    ///
    /// # Panics
    ///
    /// Panics if `tables_max` is less than 4.
    pub fn new(tables_max: u16) -> Self {
        assert!(tables_max >= 4, "one access needs a table of each level");
        Self {
            words: vec![0; usize::from(tables_max) * 512],
            used: 1,
            counters: ComposedCounters::default(),
            of: PhantomData,
        }
    }

    /// Handles a violation for an access to the level 2 address `gpa`. The tables of `level_1_2`
    /// use level 1 addresses, which `level_0_1` translates to addresses of `memory`.
    ///
    /// # Panics
    ///
    /// Panics if `level_1_2` translates more than 48 address bits, and `gpa` uses them.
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

    /// Clears everything. Must be called when level 1 executes INVEPT or flushes the ASID, and when
    /// the monitor's own structures change.
    pub fn invept(&mut self) {
        self.words[..self.used * 512].fill(0);
        self.used = 1;
        self.counters.emptied += 1;
    }

    /// Cumulative counters of the composed tables.
    pub fn counters(&self) -> &ComposedCounters {
        &self.counters
    }

    /// Size of the tables in use in bytes.
    pub fn table_bytes(&self) -> u64 {
        self.used as u64 * 4096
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
        let level_1 = Stage::new(2, level_0_1, &backing, ());
        let upper = match walk(&level_1, level_1_2, gpa, access, &mut ()) {
            Ok(upper) => level_1_2.part(&upper),
            Err(WalkError::Fault(fault)) => return Composed::Reflect(fault),
            Err(error) => return Composed::Own(own(1, error)),
        };
        assert!(gpa.0 >> 48 == 0, "composed structures have 4 levels");
        let lower = match walk(
            &backing,
            level_0_1,
            upper.address,
            level_1_2.below(access),
            &mut (),
        ) {
            Ok(lower) => level_0_1.part(&lower),
            Err(error) => return Composed::Own(own(2, error)),
        };
        let (level, inside_bits) = match upper.inside_bits.min(lower.inside_bits) {
            0..21 => (1, 12),
            21..30 => (2, 21),
            30.. => (3, 30),
        };
        let frame = lower.address.0 >> inside_bits << inside_bits;
        let rights = upper.granted & lower.granted ^ C::DENYING;
        let mut entry = frame | rights | lower.attributes | C::MARKED;
        if level > 1 {
            entry |= PAGE;
        }
        self.insert(gpa, level, entry);
        Composed::Filled
    }

    fn insert(&mut self, gpa: Gpa, leaf: u32, entry: u64) {
        if (self.used + 4) * 512 > self.words.len() {
            self.invept();
        }
        let mut table = 0;
        for level in (leaf + 1..=4).rev() {
            table = self.child(table * 512 + index(gpa, level));
        }
        self.words[table * 512 + index(gpa, leaf)] = entry;
    }

    /// Returns the table that the entry references, and creates it if necessary. It replaces a page
    /// that covered its range.
    fn child(&mut self, word: usize) -> usize {
        let entry = self.words[word];
        if entry & C::PRESENCE != 0 && entry & PAGE == 0 {
            return usize::try_from(entry >> 12).expect("the number of a table");
        }
        let child = self.used;
        self.used += 1;
        self.words[word] = (child as u64) << 12 | C::TABLE;
        child
    }
}

impl Composable for ept::Context {
    const TABLE: u64 = EPT_RIGHTS | EPT_ACCESSED;
    const PRESENCE: u64 = EPT_RIGHTS;
    const DENYING: u64 = 0;
    const MARKED: u64 = EPT_ACCESSED | EPT_DIRTY;

    /// With accessed and dirty flags, the hardware permits an access to paging structures only if a
    /// write is permitted.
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

    fn part(&self, translation: &ept::Translation) -> Part {
        let rights = translation.rights;
        // A write through an entry that is not dirty must cause a violation, so that the flag is
        // set.
        let rights = if self.flags() && !rights.contains(Rights::DIRTY) {
            rights - Rights::WRITE
        } else {
            rights
        };
        Part {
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

    fn part(&self, translation: &x86::Translation) -> Part {
        let has = |right| translation.attributes.contains(right);
        let mut granted = 0;
        for (given, bit) in [
            (has(Attributes::WRITE | Attributes::DIRTY), WRITE),
            (has(Attributes::USER), USER),
            (has(Attributes::EXECUTE), NO_EXECUTE),
        ] {
            granted |= if given { bit } else { 0 };
        }
        Part {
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

fn own<E, F>(dimension: u8, error: WalkError<F, Failure<E>>) -> Failure<E>
where
    StageFault: From<F>,
{
    Failure::of_stage_walk(dimension, error.map_fault(StageFault::from))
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

    /// Never called, as there is no flag left to set.
    fn compare_exchange_u64(&self, _: Gpa, _: u64, _: u64) -> Exchange<u64, Unbacked> {
        Err(Unbacked)
    }
}

/// Read, write, execute; and execute for user addresses, which is used with mode-based execute
/// control.
const EPT_RIGHTS: u64 = 7 | 1 << 10;
const EPT_ACCESSED: u64 = 1 << 8;
const EPT_DIRTY: u64 = 1 << 9;
