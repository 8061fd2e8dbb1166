//! An address space of the guest's whose user code runs in a stub: what is mapped there, which is a
//! TLB of its own.

mod fault;
mod mappings;

use std::collections::{BTreeSet, HashSet};
use std::fmt;
use std::sync::Arc;
use std::time::Instant;

use user_stubs::{Stub, StubError};
use x86_dbt::guest_paging::x86::spec::{ACCESSED, ADDRESS, DIRTY, NO_EXECUTE, PRESENT, WRITE};
use x86_dbt::{Cpu, UserChanges};

use crate::cost::CostTracker;
use crate::files::MemoryFiles;
pub(crate) use fault::FaultOutcome;
use mappings::{Mappings, SEARCHED};

pub(crate) struct AddressSpace {
    /// Where its page tables begin.
    pub(crate) root: u64,
    pub(crate) stub: Stub,
    /// Stops the stub from other threads.
    pub(crate) interrupter: Arc<dyn Fn() + Send + Sync>,
    mappings: Mappings,
    /// Linear pages that were ever mapped for execution.
    executed: HashSet<u64>,
    /// Regions to be compared with the page tables before the stub runs.
    stale: BTreeSet<u64>,
    all_stale: bool,
    /// The latest fault, and how often it came again though its page was mapped.
    repeated: (u64, u32),
    /// The latest fault that was for the guest's kernel: the instruction, the address and the error
    /// code.
    pub(crate) awaited: Option<(u64, u64, u32)>,
    pub(crate) entered: Instant,
    /// When the program was taken over.
    pub(crate) began: Instant,
    pub(crate) cost: CostTracker,
}

impl AddressSpace {
    pub(crate) fn new(
        root: u64,
        files: &MemoryFiles,
        cost: CostTracker,
    ) -> Result<Self, StubError> {
        let stub = Stub::new(&files.all())?;
        Ok(Self {
            root,
            interrupter: Arc::new(stub.interrupter()),
            stub,
            mappings: Mappings::default(),
            executed: HashSet::new(),
            stale: BTreeSet::new(),
            all_stale: false,
            repeated: (0, 0),
            awaited: None,
            entered: Instant::now(),
            began: Instant::now(),
            cost,
        })
    }

    /// Applies the processor's invalidations. `written` are searched pages that have changed.
    pub(crate) fn apply(
        &mut self,
        changes: &UserChanges,
        written: &[u64],
    ) -> Result<(), StubError> {
        self.all_stale |= changes.everything || changes.spaces.contains(&self.root);
        for &linear in &changes.pages {
            self.stale.extend(self.mappings.regions_of_page(linear));
        }
        for &gpa in &changes.code {
            self.unmap(self.mappings.aliases(gpa, gpa, WRITE))?;
        }
        for &gpa in written {
            self.unmap(self.mappings.aliases(gpa, gpa, SEARCHED))?;
        }
        Ok(())
    }

    /// Unmaps pages that the page tables, which must be the current ones, no longer have. `false`
    /// if none is left: the program has ended, and another uses its page tables' address.
    pub(crate) fn refresh(&mut self, cpu: &Cpu) -> Result<bool, StubError> {
        let was_empty = self.mappings.is_empty();
        if std::mem::take(&mut self.all_stale) {
            self.stale = self.mappings.region_numbers().collect();
        }
        for number in std::mem::take(&mut self.stale) {
            let Some(region) = self.mappings.region(number) else {
                continue;
            };
            let mut entries = [0; 512];
            cpu.user_entries(number * REGION, &mut entries);
            let mut outdated = Vec::new();
            for ((at, &mapped), &entry) in (0..).zip(region).zip(&entries) {
                // Pages with new code are not listed if there were too many changes.
                let writes_code = || mapped & WRITE != 0 && cpu.has_code(mapped & ADDRESS);
                if mapped != 0 && (!is_still_valid(mapped, entry) || writes_code()) {
                    outdated.push(number * REGION + at * PAGE);
                }
            }
            self.unmap(outdated)?;
            self.mappings.remove_if_empty(number);
        }
        Ok(was_empty || !self.mappings.is_empty())
    }

    /// Unmaps all writable pages, so that the next write to each is seen.
    pub(crate) fn protect_all(&mut self) -> Result<(), StubError> {
        self.unmap(self.mappings.aliases(0, u64::MAX, WRITE))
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
        f.debug_struct("Space")
            .field("root", &self.root)
            .finish_non_exhaustive()
    }
}

/// Whether all that a mapping allows is still so.
fn is_still_valid(mapped: u64, entry: u64) -> bool {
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
    fn mapping_is_valid_while_guest_pte_permits() {
        let page = 0x5000 | PRESENT | ACCESSED;
        let written = page | WRITE | DIRTY;
        assert!(
            is_still_valid(page, page) && is_still_valid(page, written),
            "more is no matter"
        );
        assert!(!is_still_valid(written, page | WRITE), "it was cleaned");
        assert!(
            !is_still_valid(written, page | DIRTY),
            "it is read-only now"
        );
        assert!(!is_still_valid(page, page + 0x1000) && !is_still_valid(page, 0));
        assert!(
            !is_still_valid(page, page & !ACCESSED),
            "the guest looks who uses it"
        );
        assert!(
            !is_still_valid(page, page | NO_EXECUTE) && is_still_valid(page | NO_EXECUTE, page)
        );
    }
}
