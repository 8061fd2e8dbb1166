//! Composed (shadow) nested page tables: an L2 guest walks one set of nested tables instead of both
//! L1's and L0's.
//!
//! The emulator itself needs no composed tables, because its TLB caches the combined translation.
//! This module measures what they would save a hypervisor on hardware. It simulates L0's tables as
//! an identity mapping with 2 MiB pages.
//!
//! Composed entries have the same lifetime as TLB entries. After removing permissions or changing
//! addresses in its nested tables, L1 must either flush the ASID through VMRUN's TLB control or
//! switch to a new ASID (AMD APM volume 2, 15.16.1). Both actions clear the composed tables, as
//! does INVLPGA. Adding permissions needs no flush, because a denied access causes the entry to be
//! composed again.

use std::cell::{Cell, RefCell};

use guest_paging::nested::{
    BackingMemory, Composed, ComposedNpt, Mapping, Stage, StageAccess, StageFault, Structures,
};
use guest_paging::npt::{self, NestedPageFault};
use guest_paging::x86::{self, Access, Processor, Registers, Translation, Vendor};
use guest_paging::{Exchange, Gpa, Gva, Observer, RegionHint, TableMemory, Unbacked, WalkError};

use super::paging::NestedPaging;
use crate::cpu::control::{CR0_PG, CR0_WP, CR4_PAE, EFER_LMA, EFER_NXE};
use crate::exec::Cpu;
use crate::exec::nested_walk::{
    NestedWalkError, OpenBusMemory, final_access, guest_walk_error, host_walk_error,
};
use crate::exec::views::Nested;
use crate::memory::ram::Ram;

/// The method that translates a nested guest's physical addresses while page walks are
/// [measured](crate::internal::nested::Nested::measure_walks).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum NestedWalks {
    /// Walk L1's nested page tables. This is the default.
    TwoDimensional,
    /// Walk tables that combine L1's and L0's nested page tables. The combined tables have four
    /// levels, so a vCPU with more than 48 [physical address
    /// bits](crate::Cpuid::with_physical_bits) uses [`TwoDimensional`](Self::TwoDimensional)
    /// instead.
    Composed,
}

/// The cost of page walks for nested guests, under nested paging.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NestedWalkCounters {
    /// Number of page walks, each caused by a TLB miss.
    pub walks: u64,
    /// Number of entries read from L2's page tables and from the nested tables (L1's or the
    /// composed tables).
    pub references: u64,
    /// Number of additional entries that hardware would read from L0's nested tables. This is zero
    /// with composed tables.
    pub references_below: u64,
    /// Number of entries created in the composed tables.
    pub fills: u64,
    /// Source table entries read while composing, including attempts that faulted.
    pub fill_references: u64,
    /// Number of times that the composed tables were cleared.
    pub emptied: u64,
}

impl NestedWalkCounters {
    /// Returns the counts accumulated since `before`, an earlier reading from the same vCPU.
    #[must_use]
    pub fn since(self, before: Self) -> Self {
        Self {
            walks: self.walks.saturating_sub(before.walks),
            references: self.references.saturating_sub(before.references),
            references_below: self
                .references_below
                .saturating_sub(before.references_below),
            fills: self.fills.saturating_sub(before.fills),
            fill_references: self.fill_references.saturating_sub(before.fill_references),
            emptied: self.emptied.saturating_sub(before.emptied),
        }
    }
}

/// A measurement in progress.
#[derive(Debug)]
pub(super) struct WalkMeasurement {
    policy: NestedWalks,
    counters: NestedWalkCounters,
    tables: ComposedNpt,
    /// The ASID and the registers for which the tables were composed.
    source_key: Option<(u32, [u64; 4])>,
}

/// Maximum number of composed tables in use at once: 8 MiB.
const TABLES_MAX: u16 = 2048;
/// Physical address bits that four levels of tables translate.
const COMPOSED_BITS: u8 = 48;

impl WalkMeasurement {
    fn new(policy: NestedWalks) -> Self {
        let tables_max = match policy {
            NestedWalks::TwoDimensional => 4,
            NestedWalks::Composed => TABLES_MAX,
        };
        Self {
            policy,
            counters: NestedWalkCounters::default(),
            tables: ComposedNpt::new(tables_max),
            source_key: None,
        }
    }

    /// Invalidates the composed tables, as their source tables may have changed.
    pub(super) fn invalidate(&mut self) {
        if self.source_key.take().is_some() {
            self.tables.invept();
        }
    }
}

impl Nested {
    /// Starts measuring the cost of nested page walks, using the method given by `policy`. Both
    /// methods produce the same translations, but they set accessed and dirty bits in L1's nested
    /// tables at different times. The counters are not part of the saved state.
    pub fn measure_walks(&mut self, policy: NestedWalks) {
        self.0.svm.measurement = Some(Box::new(WalkMeasurement::new(policy)));
    }

    /// Returns the cost of nested page walks so far, or `None` if they are not being
    /// [measured](Self::measure_walks).
    #[must_use]
    pub fn walk_counters(&self) -> Option<NestedWalkCounters> {
        let measurement = self.0.svm.measurement.as_ref()?;
        let composed = measurement.tables.counters();
        Some(NestedWalkCounters {
            fills: composed.filled,
            emptied: composed.emptied,
            ..measurement.counters
        })
    }
}

impl Cpu {
    /// Counts the cost of translating `linear`. With composed tables, returns the translations of
    /// both stages. Otherwise returns `None`, and the caller performs the walk.
    pub(super) fn walk_measured(
        &self,
        measurement: &mut WalkMeasurement,
        nested_paging: &NestedPaging,
        asid: u32,
        (linear, access): (u64, Access),
    ) -> Option<Result<(Translation, Translation), NestedWalkError<NestedPageFault>>> {
        measurement.counters.walks += 1;
        let counts = ReadCounts::default();
        let is_covered = self.cpuid.processor().maxphyaddr <= COMPOSED_BITS;
        let walked = match measurement.policy {
            NestedWalks::Composed if is_covered => {
                let source_key = (asid, nested_paging.source_registers);
                if measurement.source_key != Some(source_key) {
                    measurement.invalidate();
                    measurement.source_key = Some(source_key);
                }
                Some(self.walk_composed(measurement, nested_paging, &counts, (linear, access)))
            }
            _ => {
                self.count_references(nested_paging, &counts, (linear, access));
                None
            }
        };
        let counters = &mut measurement.counters;
        counters.references += counts.walked.get();
        counters.references_below += counts.l0.get();
        counters.fill_references += counts.composing.get();
        walked
    }

    /// Simulates a walk through the tables of L2, L1 and L0 to count the entries read. Does not set
    /// accessed or dirty bits.
    fn count_references(
        &self,
        nested_paging: &NestedPaging,
        counts: &ReadCounts,
        (linear, access): (u64, Access),
    ) {
        let l0 = l0_context();
        let backing = BackingMemory::new(
            CountingMemory::new(&self.ram, &counts.walked, &counts.l0),
            2,
        );
        let host = Stage::new(2, &l0, backing, ()).probing();
        let guest = Stage::new(1, &nested_paging.context, host, ()).probing();
        // Only the number of reads matters here.
        let _ =
            guest_paging::nested::probe(&guest, &self.derived.paging, Gva(linear), access, &mut ());
    }

    fn walk_composed(
        &self,
        measurement: &mut WalkMeasurement,
        nested_paging: &NestedPaging,
        counts: &ReadCounts,
        (linear, access): (u64, Access),
    ) -> Result<(Translation, Translation), NestedWalkError<NestedPageFault>> {
        let composing = OnDemandTables {
            tables: RefCell::new(&mut measurement.tables),
            context: ComposedNpt::context(),
            l0: l0_context(),
            host: &nested_paging.context,
            memory: CountingMemory::new(&self.ram, &counts.composing, &counts.composing),
            counts,
        };
        let memory = CountingMemory::new(&self.ram, &counts.walked, &counts.walked);
        let stage = || Stage::new(1, &composing, BackingMemory::new(memory, 1), ());
        // Probe first, so that a fault in either stage leaves the guest's accessed and dirty bits
        // unchanged.
        let found = x86::probe(
            &stage().probing(),
            &self.derived.paging,
            Gva(linear),
            access,
            &mut (),
        )
        .map_err(guest_walk_error)?;
        let final_access = final_access(access.kind, &found);
        composing
            .translate(found.gpa, final_access)
            .map_err(host_walk_error)?;
        // Do not count the repeated walk: hardware reads these entries only once.
        let once = counts.walked.get();
        let guest = x86::walk(&stage(), &self.derived.paging, Gva(linear), access, &mut ())
            .map_err(guest_walk_error)?;
        let host = composing
            .translate(guest.gpa, final_access)
            .map_err(host_walk_error)?;
        counts.walked.set(once);
        Ok((guest, host))
    }
}

/// Counts of the page table entries that were read.
#[derive(Debug, Default)]
struct ReadCounts {
    walked: Cell<u64>,
    l0: Cell<u64>,
    composing: Cell<u64>,
}

/// Nested tables that are composed on demand.
struct OnDemandTables<'a> {
    tables: RefCell<&'a mut ComposedNpt>,
    context: npt::Context,
    l0: npt::Context,
    host: &'a npt::Context,
    /// The memory that holds the source tables.
    memory: CountingMemory<'a>,
    counts: &'a ReadCounts,
}

impl OnDemandTables<'_> {
    fn translate(
        &self,
        gpa: Gpa,
        access: StageAccess,
    ) -> Result<Translation, WalkError<NestedPageFault, Unbacked>> {
        let mut tables = self.tables.borrow_mut();
        // If the first walk fails, compose the missing entry and retry once.
        for _ in 0..2 {
            let composed = CountedTables(&tables, &self.counts.walked);
            if let Ok(found) = npt::walk(&composed, &self.context, gpa, access, &mut ()) {
                return Ok(found);
            }
            match tables.violation(&self.memory, &self.l0, self.host, gpa, access) {
                Composed::Filled => {}
                Composed::Reflect(fault) => return Err(WalkError::Fault(fault)),
                Composed::Own(_) => break,
            }
        }
        Err(WalkError::Contended)
    }
}

impl Structures for OnDemandTables<'_> {
    fn walk<M: TableMemory, O: Observer, const SET_FLAGS: bool>(
        &self,
        _: &M,
        input: Gpa,
        access: StageAccess,
        _: &mut O,
    ) -> Result<Mapping, WalkError<StageFault, M::Error>> {
        match self.translate(input, access) {
            Ok(found) => Ok(found.into()),
            Err(WalkError::Fault(fault)) => Err(WalkError::Fault(StageFault::Npt(fault))),
            Err(_) => Err(WalkError::Contended),
        }
    }
}

/// A wrapper that counts reads from the composed tables.
struct CountedTables<'a>(&'a ComposedNpt, &'a Cell<u64>);

impl TableMemory for CountedTables<'_> {
    type Error = Unbacked;

    fn load_u32(&self, at: Gpa) -> Result<u32, Unbacked> {
        self.0.load_u32(at)
    }

    fn load_u64(&self, at: Gpa) -> Result<u64, Unbacked> {
        self.1.set(self.1.get() + 1);
        self.0.load_u64(at)
    }

    fn peek_u64(&self, _: RegionHint, _: Gpa, _: u64) -> Option<u64> {
        None
    }

    fn compare_exchange_u32(&self, at: Gpa, old: u32, new: u32) -> Exchange<u32, Unbacked> {
        self.0.compare_exchange_u32(at, old, new)
    }

    fn compare_exchange_u64(&self, at: Gpa, old: u64, new: u64) -> Exchange<u64, Unbacked> {
        self.0.compare_exchange_u64(at, old, new)
    }
}

/// A view of RAM and L0's simulated page tables that counts the reads from each.
#[derive(Clone, Copy)]
struct CountingMemory<'a> {
    ram: OpenBusMemory<'a>,
    reads: &'a Cell<u64>,
    l0_reads: &'a Cell<u64>,
}

/// The base address of L0's simulated page tables. It lies above the 48-bit range that composed
/// tables cover.
const L0_TABLES_BASE: u64 = 1 << 50;

/// Returns the paging context of L0's simulated page tables.
fn l0_context() -> npt::Context {
    let processor = Processor {
        vendor: Vendor::Amd,
        maxphyaddr: 52,
        gib_pages: true,
        pse36: false,
    };
    let registers = Registers {
        cr0: CR0_PG | CR0_WP,
        cr3: L0_TABLES_BASE,
        cr4: CR4_PAE,
        efer: EFER_LMA | EFER_NXE,
        ..Registers::default()
    };
    npt::Context::new(&processor, &registers).expect("CR0.PG is set")
}

/// Computes an entry of L0's simulated identity mapping. The level 4 table is at page 0, level 3
/// tables start at page 1, and level 2 tables at page 1,024.
fn l0_entry(at: u64) -> u64 {
    const RIGHTS: u64 = 0x67;
    const PAGE_SIZE: u64 = 1 << 7;
    let (page, slot) = (at >> 12, at >> 3 & 511);
    match page {
        0 => L0_TABLES_BASE | (1 + slot) << 12 | RIGHTS,
        1..1024 => L0_TABLES_BASE | (1024 + (page - 1) * 512 + slot) << 12 | RIGHTS,
        _ => ((page - 1024) * 512 + slot) << 21 | RIGHTS | PAGE_SIZE,
    }
}

impl<'a> CountingMemory<'a> {
    fn new(ram: &'a Ram, reads: &'a Cell<u64>, l0_reads: &'a Cell<u64>) -> Self {
        Self {
            ram: OpenBusMemory(ram),
            reads,
            l0_reads,
        }
    }
}

impl TableMemory for CountingMemory<'_> {
    type Error = Unbacked;

    fn load_u32(&self, at: Gpa) -> Result<u32, Unbacked> {
        self.reads.set(self.reads.get() + 1);
        self.ram.load_u32(at)
    }

    fn load_u64(&self, at: Gpa) -> Result<u64, Unbacked> {
        match at.0.checked_sub(L0_TABLES_BASE) {
            Some(at) => {
                self.l0_reads.set(self.l0_reads.get() + 1);
                Ok(l0_entry(at))
            }
            None => {
                self.reads.set(self.reads.get() + 1);
                self.ram.load_u64(at)
            }
        }
    }

    fn peek_u32(&self, _: RegionHint, _: Gpa, _: u64) -> Option<u32> {
        None
    }

    fn peek_u64(&self, _: RegionHint, _: Gpa, _: u64) -> Option<u64> {
        None
    }

    fn compare_exchange_u32(&self, at: Gpa, old: u32, new: u32) -> Exchange<u32, Unbacked> {
        self.ram.compare_exchange_u32(at, old, new)
    }

    fn compare_exchange_u64(&self, at: Gpa, old: u64, new: u64) -> Exchange<u64, Unbacked> {
        self.ram.compare_exchange_u64(at, old, new)
    }
}
