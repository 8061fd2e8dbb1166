//! A guest address space whose user code runs in a stub. The stub's mappings act as a TLB for the
//! guest's page tables.

mod clock;
mod fault;
mod mappings;
mod masked;
mod traps;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use crate::stubs::{FILES_MAX, Stub, StubError};
use x86_dbt::Cpu;
use x86_dbt::guest_paging::x86::spec::{ACCESSED, ADDRESS, DIRTY, NO_EXECUTE, PRESENT, WRITE};
use x86_dbt::internal::native::UserChanges;

use crate::cost::CostTracker;
use crate::files::MemoryFiles;
use crate::page_budget::PageBudget;
use crate::sensitive::Traps;
use clock::ClockPatch;
pub(crate) use fault::FaultOutcome;
use mappings::{Mappings, SEARCHED};
use masked::MaskedPages;

pub(crate) struct AddressSpace {
    /// The page-table root.
    pub(crate) root: u64,
    pub(crate) stub: Stub,
    /// Stops the stub from other threads.
    pub(crate) interrupter: Arc<dyn Fn() + Send + Sync>,
    mappings: Mappings,
    /// The 2 MiB regions whose mappings must be compared with the guest's page tables before the
    /// stub runs.
    stale: BTreeSet<u64>,
    all_stale: bool,
    /// The last fault address, and how often it recurred without a change of its mapping.
    repeated: (u64, u32),
    /// The last page fault that was forwarded to the guest kernel, as RIP, faulting address and
    /// error code. Its page is mapped in the stub once the kernel has handled it.
    pub(crate) awaited: Option<(u64, u64, u32)>,
    pub(crate) entered: Instant,
    /// When the program went native.
    pub(crate) began: Instant,
    pub(crate) cost: CostTracker,
    pub(crate) page_budget: PageBudget,
    /// Whether the program currently runs in the translator instead of its stub.
    pub(crate) is_paused: bool,
    masked: Option<MaskedPages>,
    clock: Option<ClockPatch>,
    traps: Traps,
    /// The number of stops that a CPUID or RDTSC trap might avoid, minus the number of other stops.
    avoidable_stops: u32,
}

impl AddressSpace {
    pub(crate) fn new(
        root: u64,
        files: &MemoryFiles,
        cost: CostTracker,
        can_mask: bool,
    ) -> Result<Self, StubError> {
        let (stub, masked) = new_stub(files, can_mask)?;
        Ok(Self {
            root,
            interrupter: Arc::new(stub.interrupter()),
            stub,
            mappings: Mappings::default(),
            stale: BTreeSet::new(),
            all_stale: false,
            repeated: (0, 0),
            awaited: None,
            entered: Instant::now(),
            began: Instant::now(),
            cost,
            page_budget: PageBudget::default(),
            is_paused: false,
            masked,
            clock: None,
            traps: Traps::default(),
            avoidable_stops: 0,
        })
    }

    /// Returns a paused program to native execution.
    pub(crate) fn resume(&mut self) {
        let now = Instant::now();
        (self.is_paused, self.awaited) = (false, None);
        (self.began, self.entered) = (now, now);
    }

    /// Applies the vCPU's invalidations. `written` lists scanned code pages that were modified.
    pub(crate) fn apply_invalidations(
        &mut self,
        changes: &UserChanges,
        written: &[u64],
    ) -> Result<(), StubError> {
        self.all_stale |= changes.everything || changes.spaces.contains(&self.root);
        for &linear in &changes.pages {
            self.stale.extend(self.mappings.regions_of_page(linear));
        }
        for &gpa in &changes.code {
            self.unmap(self.mappings.find_aliases(gpa, gpa, WRITE))?;
        }
        for &gpa in written {
            self.unmap(self.mappings.find_aliases(gpa, gpa, SEARCHED))?;
        }
        Ok(())
    }

    /// Unmaps pages whose guest PTEs have changed. This address space must be the current one.
    /// Returns `false` if that removes every mapping, which means that another program has reused
    /// the page-table root.
    pub(crate) fn unmap_changed_pages(&mut self, cpu: &Cpu) -> Result<bool, StubError> {
        let was_empty = self.mappings.is_empty();
        if std::mem::take(&mut self.all_stale) {
            self.stale = self.mappings.region_numbers().collect();
        }
        for number in std::mem::take(&mut self.stale) {
            let Some(region) = self.mappings.region(number) else {
                continue;
            };
            let mut entries = [0; 512];
            cpu.native()
                .page_table_entries(number * REGION, &mut entries);
            let mut outdated = Vec::new();
            for ((at, &mapped), &entry) in (0..).zip(region).zip(&entries) {
                // Also unmap writable pages that now contain code. The vCPU normally reports such
                // pages, but stops listing them individually after too many changes.
                let writes_code = || mapped & WRITE != 0 && cpu.native().has_code(mapped & ADDRESS);
                if mapped != 0 && (!is_mapping_valid(mapped, entry) || writes_code()) {
                    outdated.push(number * REGION + at * PAGE);
                }
            }
            self.unmap(outdated)?;
            self.mappings.remove_if_empty(number);
        }
        Ok(was_empty || !self.mappings.is_empty())
    }

    /// Unmaps all writable pages, so that the next write to each is seen.
    pub(crate) fn unmap_writable_pages(&mut self) -> Result<(), StubError> {
        self.unmap(self.mappings.find_aliases(0, u64::MAX, WRITE))
    }

    fn unmap(&mut self, pages: Vec<u64>) -> Result<(), StubError> {
        for linear in pages {
            self.mappings.set(linear, 0);
            self.stub.unmap(linear, PAGE)?;
        }
        Ok(())
    }
}

impl fmt::Debug for AddressSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AddressSpace")
            .field("root", &self.root)
            .finish_non_exhaustive()
    }
}

/// Starts a stub with no traps enabled. It gets a file for masked pages if `can_mask` is set and a
/// file slot is free.
pub(crate) fn new_stub(
    files: &MemoryFiles,
    can_mask: bool,
) -> Result<(Stub, Option<MaskedPages>), StubError> {
    let mut all = files.borrowed_fds();
    let masked = (can_mask && all.len() < FILES_MAX)
        .then(|| MaskedPages::new(all.len()).ok())
        .flatten();
    all.extend(masked.as_ref().map(MaskedPages::file));
    let mut stub = Stub::new(&all)?;
    stub.trap_cpuid(false);
    stub.trap_rdtsc(false);
    Ok((stub, masked))
}

/// Whether the guest PTE `entry` still permits every access that `mapped` allows.
fn is_mapping_valid(mapped: u64, entry: u64) -> bool {
    let is_same = (mapped ^ entry) & (ADDRESS | PRESENT) == 0;
    let writes = mapped & WRITE == 0 || entry & WRITE != 0 && entry & DIRTY != 0;
    let executes = mapped & NO_EXECUTE != 0 || entry & NO_EXECUTE == 0;
    is_same && entry & ACCESSED != 0 && writes && executes
}

const PAGE: u64 = 4096;
const REGION: u64 = 2 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_mapping_stays_valid_while_guest_pte_grants_its_permissions() {
        let page = 0x5000 | PRESENT | ACCESSED;
        let written = page | WRITE | DIRTY;
        assert!(
            is_mapping_valid(page, page) && is_mapping_valid(page, written),
            "extra guest permissions are harmless"
        );
        assert!(
            !is_mapping_valid(written, page | WRITE),
            "the dirty bit was cleared"
        );
        assert!(
            !is_mapping_valid(written, page | DIRTY),
            "it is read-only now"
        );
        assert!(!is_mapping_valid(page, page + 0x1000) && !is_mapping_valid(page, 0));
        assert!(
            !is_mapping_valid(page, page & !ACCESSED),
            "the accessed bit was cleared"
        );
        assert!(
            !is_mapping_valid(page, page | NO_EXECUTE) && is_mapping_valid(page | NO_EXECUTE, page)
        );
    }
}
