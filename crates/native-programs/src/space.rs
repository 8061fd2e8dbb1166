//! An address space of the guest's whose user code runs in a stub: what is mapped there, which is a
//! TLB of its own.

mod fault;

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use user_stubs::{Stub, StubError};
use x86_dbt::Cpu;
use x86_dbt::guest_paging::x86::spec::{ACCESSED, ADDRESS, DIRTY, NO_EXECUTE, PRESENT, WRITE};

use crate::code_page::CodePage;
use crate::features::CopiedPage;
use crate::files::Files;
use crate::pace::Pace;
use crate::traps::{Trapped, Traps};
pub(crate) use fault::Fault;

/// Last-level entries for 2 MiB, as the stub has them mapped: R/W is only set where it may write. 0
/// is not mapped.
type Region = Box<[u64; 512]>;

pub(crate) struct Space {
    /// Where its page tables begin.
    pub(crate) root: u64,
    pub(crate) stub: Stub,
    /// Stops the stub from other threads.
    pub(crate) interrupter: Arc<dyn Fn() + Send + Sync>,
    /// The buffer for pages that are examined.
    code: Box<CodePage>,
    traps: Traps,
    /// The stub's present setting.
    pub(crate) trapped: Trapped,
    /// By linear address over 2 MiB.
    regions: BTreeMap<u64, Region>,
    /// Guest-physical pages that were mapped writable, and may be still.
    written: HashSet<u64>,
    /// Linear pages that were ever mapped for execution.
    executed: HashSet<u64>,
    /// Pages that it has copies of, by linear address.
    copied: BTreeMap<u64, Rc<CopiedPage>>,
    /// Regions to be compared with the page tables before the stub runs.
    stale: Vec<u64>,
    all_stale: bool,
    /// The latest fault, and how often it came again though its page was mapped.
    repeated: (u64, u32),
    /// How often a page that the program may both write and execute was mapped for the other of the
    /// two, since this was 0.
    pub(crate) turns: u32,
    /// The latest fault that was for the guest's kernel: the instruction, the address and the error
    /// code.
    pub(crate) awaited: Option<(u64, u64, u32)>,
    pub(crate) entered: Instant,
    /// When the program was taken over.
    pub(crate) began: Instant,
    pub(crate) pace: Pace,
}

impl Space {
    pub(crate) fn new(root: u64, files: &Files, pace: Pace) -> Result<Self, StubError> {
        let stub = Stub::new(&files.all())?;
        Ok(Self {
            root,
            interrupter: Arc::new(stub.interrupter()),
            stub,
            code: Box::new(CodePage::EMPTY),
            traps: Traps::default(),
            trapped: Trapped::ALL,
            regions: BTreeMap::new(),
            written: HashSet::new(),
            executed: HashSet::new(),
            copied: BTreeMap::new(),
            stale: Vec::new(),
            all_stale: false,
            repeated: (0, 0),
            turns: 0,
            awaited: None,
            entered: Instant::now(),
            began: Instant::now(),
            pace,
        })
    }

    /// Has all mappings looked at again.
    pub(crate) fn doubt_all(&mut self) {
        self.all_stale = true;
    }

    /// Has that of a linear address looked at again.
    pub(crate) fn doubt(&mut self, linear: u64) {
        let region = linear / REGION;
        if self.stale.last() != Some(&region) && self.regions.contains_key(&region) {
            self.stale.push(region);
        }
    }

    /// Takes away what the page tables, which must be the present ones, no longer have. `false` if
    /// nothing is left: the program has ended, and another has its page tables' place.
    pub(crate) fn refresh(&mut self, cpu: &Cpu) -> Result<bool, StubError> {
        let was_empty = self.regions.is_empty();
        let stale = match std::mem::take(&mut self.all_stale) {
            true => self.regions.keys().copied().collect(),
            false => std::mem::take(&mut self.stale),
        };
        self.stale.clear();
        let mut entries = [0; 512];
        for number in stale {
            let Some(region) = self.regions.get_mut(&number) else {
                continue;
            };
            cpu.user_entries(number * REGION, &mut entries);
            let mut is_empty = true;
            for ((at, mapped), &entry) in (0..).zip(region.iter_mut()).zip(&entries) {
                // Pages with new code are not listed if there were too many changes.
                let writes_code = || *mapped & WRITE != 0 && cpu.has_code(*mapped & ADDRESS);
                if *mapped != 0 && (!holds(*mapped, entry) || writes_code()) {
                    *mapped = 0;
                    let linear = number * REGION + at * PAGE;
                    self.copied.remove(&linear);
                    self.stub.unmap(linear, PAGE)?;
                }
                is_empty &= *mapped == 0;
            }
            if is_empty {
                self.regions.remove(&number);
            }
        }
        Ok(was_empty || !self.regions.is_empty())
    }

    /// Has copies be what their pages are now.
    pub(crate) fn renew_copies(&self, cpu: &Cpu, files: &Files) -> Result<(), StubError> {
        for page in self.copied.values() {
            files.copies.renew(cpu.ram(), page)?;
        }
        Ok(())
    }

    /// Must come before each entry, after pages were mapped: turns the traps on or off.
    pub(crate) fn set_traps(&mut self) -> Result<(), StubError> {
        for linear in self.traps.enter() {
            if let Some(region) = self.regions.get_mut(&(linear / REGION)) {
                region[(linear % REGION / PAGE) as usize] = 0;
                self.copied.remove(&linear);
                self.stub.unmap(linear, PAGE)?;
            }
        }
        let needed = self.traps.needed();
        if needed.cpuid != self.trapped.cpuid {
            self.stub.trap_cpuid(needed.cpuid);
        }
        if needed.rdtsc != self.trapped.rdtsc {
            self.stub.trap_rdtsc(needed.rdtsc);
        }
        self.trapped = needed;
        Ok(())
    }

    /// Takes away writable mappings of a guest-physical page: code was decoded from there.
    pub(crate) fn protect(&mut self, gpa: u64) -> Result<(), StubError> {
        match self.written.remove(&gpa) {
            true => self.protect_where(|entry| entry & ADDRESS == gpa),
            false => Ok(()),
        }
    }

    /// Takes away all writable mappings: the next write to each page is to be seen.
    pub(crate) fn protect_all(&mut self) -> Result<(), StubError> {
        self.written.clear();
        self.protect_where(|_| true)
    }

    fn protect_where(&mut self, is_meant: impl Fn(u64) -> bool) -> Result<(), StubError> {
        for (&number, region) in &mut self.regions {
            for (at, mapped) in (0..).zip(region.iter_mut()) {
                if *mapped & WRITE != 0 && is_meant(*mapped) {
                    *mapped = 0;
                    self.stub.unmap(number * REGION + at * PAGE, PAGE)?;
                }
            }
        }
        Ok(())
    }
}

impl fmt::Debug for Space {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Space")
            .field("root", &self.root)
            .finish_non_exhaustive()
    }
}

/// Whether all that a mapping allows is still so.
fn holds(mapped: u64, entry: u64) -> bool {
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
    fn a_mapping_holds_while_the_guest_allows_as_much() {
        let page = 0x5000 | PRESENT | ACCESSED;
        let written = page | WRITE | DIRTY;
        assert!(
            holds(page, page) && holds(page, written),
            "more is no matter"
        );
        assert!(!holds(written, page | WRITE), "it was cleaned");
        assert!(!holds(written, page | DIRTY), "it is read-only now");
        assert!(!holds(page, page + 0x1000) && !holds(page, 0));
        assert!(
            !holds(page, page & !ACCESSED),
            "the guest looks who uses it"
        );
        assert!(!holds(page, page | NO_EXECUTE) && holds(page | NO_EXECUTE, page));
    }
}
