//! The operations that the kernel needs from its (virtual) machine, and their cost.

use anyhow::{Result, bail};
use guest_paging::tlb::{Tlb, TlbSize};
use guest_paging::vm_memory::{GuestAddress, GuestMemoryMmap};
use guest_paging::x86::{Context, Processor, Registers, Vendor};

/// One of the three ways to run a kernel that manages its own page tables.
pub(crate) trait Machine {
    /// Whether the kernel maps all memory for itself, and writes to its page tables through this
    /// mapping.
    const KERNEL_MAPS_MEMORY: bool = true;

    /// The kernel writes a page-table entry at a guest physical address.
    fn write_entry(&mut self, at: u64, entry: u64) -> Result<()>;

    /// All entries written so far must take effect now.
    fn commit(&mut self) -> Result<()> {
        Ok(())
    }

    /// A program reads or writes memory.
    fn access(&mut self, gva: u64, write: bool) -> Result<Outcome>;

    /// The kernel loads CR3.
    fn switch(&mut self, root: u64, pcid: u16) -> Result<()>;

    /// The kernel flushes a page.
    fn invlpg(&mut self, gva: u64) -> Result<()>;

    /// The kernel no longer uses a root.
    fn release(&mut self, root: u64) -> Result<()>;

    /// The cost so far.
    fn cost(&self) -> Cost;
}

/// The result of a memory access by a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Done,
    /// The access caused a page fault, which the guest must handle.
    PageFault,
}

/// The cost of a run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cost {
    pub(crate) exits: u64,
    /// How many of the exits were caused by the guest's page faults, by writes to its tables, and
    /// by CR3 and INVLPG.
    pub(crate) fault_exits: u64,
    pub(crate) write_exits: u64,
    pub(crate) flush_exits: u64,
    /// Number of table entries that page walks read, by the processor or the hypervisor.
    pub(crate) references: u64,
    /// Memory that the hypervisor uses for paging at the end, in bytes.
    pub(crate) monitor_bytes: u64,
}

impl Cost {
    /// The total in cycles, given the cycles per exit and per reference.
    pub(crate) fn cycles(&self, exit: u64, reference: u64) -> u64 {
        self.exits * exit + self.references * reference
    }
}

/// Number of guest frames: 64 MiB.
pub(crate) const GUEST_FRAMES: u64 = 16384;

/// Allocates guest memory, and `more` frames for the hypervisor above it.
pub(crate) fn memory(more: u64) -> Result<GuestMemoryMmap> {
    let size = usize::try_from((GUEST_FRAMES + more) << 12)?;
    match GuestMemoryMmap::from_ranges(&[(GuestAddress(0), size)]) {
        Ok(memory) => Ok(memory),
        Err(error) => bail!("no memory for the guest: {error}"),
    }
}

/// All designs have the same TLB: 1,536 translations, and no paging-structure caches, which would
/// hide the difference in references.
pub(crate) fn tlb() -> Tlb {
    Tlb::new(TlbSize {
        sets: 128,
        ways: 12,
        structure_entries: 0,
    })
}

/// 4-level paging with PCIDs, global pages, CR0.WP and NX.
pub(crate) fn context() -> Context {
    let registers = Registers {
        cr0: 1 << 31 | 1 << 16,
        cr4: 1 << 5 | 1 << 7 | 1 << 17,
        efer: 1 << 10 | 1 << 11,
        ..Registers::default()
    };
    Context::new(&processor(), &registers)
}

pub(crate) fn processor() -> Processor {
    Processor {
        vendor: Vendor::Intel,
        maxphyaddr: 40,
        gib_pages: true,
        pse36: true,
    }
}
