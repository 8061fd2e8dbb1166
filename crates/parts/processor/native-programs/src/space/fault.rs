//! Handles page faults in a stub by mapping the page and its neighbours, if the guest's page tables
//! map them.
//!
//! No page is both writable and executable in a stub, so code is scanned again after every write.

use std::ops::Range;

use crate::stubs::{Rights, Stub, StubError};
use x86_dbt::Cpu;
use x86_dbt::guest_paging::x86::spec::{ACCESSED, ADDRESS, DIRTY, NO_EXECUTE, WRITE};

use super::mappings::{SEARCHED, index};
use super::{AddressSpace, PAGE, REGION, traps};
use crate::code_page::CodePage;
use crate::files::MemoryFiles;
use crate::scans::{PageUse, Scan, Scans};

/// The outcome of a page fault in the stub.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultOutcome {
    /// The guest maps the page but the stub did not. The stub now maps it too.
    Mapped,
    /// Like `Mapped`, but the fault was a write to a page that contained code.
    CodeWritten,
    /// A guest page fault, or an MMIO access.
    Guest,
    /// The code must be emulated, because it has a sensitive instruction or writes to a page that
    /// is still used as code.
    Translate,
    /// The instruction must be emulated, because the stub has only a masked copy of the page.
    ReadOfMasked,
    /// The page cannot be mapped in the stub.
    Unmappable,
}

/// A fault also maps the accessed pages in the surrounding 64 KiB.
const FAULT_AROUND_PAGES: usize = 16;
const REPEATS_MAX: u32 = 3;
const INSTRUCTION_MAX: u64 = 15;

impl AddressSpace {
    /// Maps the page of a fault at `rip` if the guest's page tables, which must be current, allow
    /// the access.
    pub(crate) fn handle_fault(
        &mut self,
        cpu: &mut Cpu,
        files: &MemoryFiles,
        scans: &mut Scans,
        rip: u64,
        (address, error): (u64, u32),
    ) -> Result<FaultOutcome, StubError> {
        let (write, execute) = (error & 1 << 1 != 0, error & 1 << 4 != 0);
        if !cpu.native_mut().touch_page(address, write, execute) {
            return Ok(FaultOutcome::Guest);
        }
        let page = address & !(PAGE - 1);
        if !Stub::has_room(page, PAGE) {
            return Ok(FaultOutcome::Unmappable);
        }
        if execute && self.is_translated(page) {
            return Ok(FaultOutcome::Translate);
        }
        if !write && !execute && self.record_masked_read(page) {
            return Ok(FaultOutcome::ReadOfMasked);
        }
        let mut entries = [0; 512];
        cpu.native().page_table_entries(address, &mut entries);
        let entry = entries[index(page)];
        let gpa = entry & ADDRESS;
        // Another vCPU may have removed the entry since the walk.
        if entry == 0 || files.find(gpa).is_none() {
            return Ok(FaultOutcome::Guest);
        }
        let writes_code = write && cpu.native().has_code(gpa);
        if writes_code && !invalidate_code_for_write(cpu, gpa, rip) {
            return Ok(FaultOutcome::Translate);
        }
        let before = self.mappings.get(page);
        let pages = self.pages_to_map(files, page, &entries, execute);
        let code = pages.iter().filter(|(_, entry)| entry & NO_EXECUTE == 0);
        cpu.native_mut()
            .watch_code_pages(&code.map(|(_, entry)| entry & ADDRESS).collect::<Vec<_>>());
        for (linear, entry) in pages {
            match entry & NO_EXECUTE {
                0 => self.map_code(cpu, files, scans, linear, entry & !WRITE, rip)?,
                _ => self.map(cpu, files, linear, data_mapping(cpu, entry))?,
            }
        }
        let is_repeated = self.mappings.get(page) == before && self.repeated.0 == address;
        self.repeated = (address, if is_repeated { self.repeated.1 + 1 } else { 0 });
        Ok(if execute && self.is_translated(page) {
            FaultOutcome::Translate
        } else if self.repeated.1 > REPEATS_MAX {
            FaultOutcome::Unmappable
        } else if writes_code {
            FaultOutcome::CodeWritten
        } else {
            FaultOutcome::Mapped
        })
    }

    /// Whether the page of `linear` is known to have a sensitive instruction.
    pub(crate) fn is_translated(&self, linear: u64) -> bool {
        self.mappings.get(linear) & (SEARCHED | NO_EXECUTE) == SEARCHED | NO_EXECUTE
    }

    /// Returns the linear addresses and PTEs to map for a fault on `page`: the page itself, and its
    /// neighbours that are not mapped yet. They are executable only if `execute` is set.
    fn pages_to_map(
        &self,
        files: &MemoryFiles,
        page: u64,
        entries: &[u64; 512],
        execute: bool,
    ) -> Vec<(u64, u64)> {
        let mut pages = Vec::new();
        let mapped = self.mappings.region(page / REGION).unwrap_or(&[0; 512]);
        for near in fault_around(index(page), entries) {
            let (linear, entry) = (page - page % REGION + near as u64 * PAGE, entries[near]);
            // Do not premap writable, executable neighbours. Whether they hold code or data is
            // known only at their first use.
            let is_ambiguous = execute && entry & (WRITE | NO_EXECUTE) == WRITE;
            let is_wanted = entry & ACCESSED != 0
                && !is_ambiguous
                && mapped[near] == 0
                && Stub::has_room(linear, PAGE)
                && files.find(entry & ADDRESS).is_some();
            if linear == page || is_wanted {
                pages.push((linear, if execute { entry } else { entry | NO_EXECUTE }));
            }
        }
        pages
    }

    /// Scans the page at `linear` and maps it. A harmless page becomes executable, and a sensitive
    /// page is replaced by a masked copy if possible. Any other page is mapped non-executable.
    fn map_code(
        &mut self,
        cpu: &Cpu,
        files: &MemoryFiles,
        scans: &mut Scans,
        linear: u64,
        entry: u64,
        rip: u64,
    ) -> Result<(), StubError> {
        let code = CodePage::read(cpu, linear);
        let is_reached = (linear - INSTRUCTION_MAX..linear + PAGE).contains(&rip);
        let start = (rip / PAGE == linear / PAGE).then_some((rip % PAGE) as usize);
        let page_use = if is_reached {
            PageUse::Running(start)
        } else {
            PageUse::Neighbour
        };
        let bits = match scans.scan(&code, page_use, self.traps) {
            Scan::Harmless => SEARCHED,
            Scan::Postponed => NO_EXECUTE,
            Scan::Sensitive(mask) => {
                if self.map_masked(linear, entry | SEARCHED, &code, mask.as_ref())? {
                    return Ok(());
                }
                SEARCHED | NO_EXECUTE | traps::required_trap_bits(&code, start)
            }
        };
        self.map(cpu, files, linear, entry | bits)
    }

    fn map(
        &mut self,
        cpu: &Cpu,
        files: &MemoryFiles,
        linear: u64,
        mapping: u64,
    ) -> Result<(), StubError> {
        let location = files
            .find(mapping & ADDRESS)
            .expect("only pages in files are chosen");
        let rights = Rights {
            write: mapping & WRITE != 0,
            execute: mapping & NO_EXECUTE == 0,
        };
        if rights.write {
            cpu.ram().before_write(mapping & ADDRESS, PAGE);
        }
        if self.mappings.get(linear - PAGE).wrapping_add(PAGE) != mapping {
            self.cost.add_mapping();
        }
        self.mappings.set(linear, mapping);
        self.stub.map(linear, PAGE, location, rights)
    }
}

/// Invalidates the code in page `gpa`. Returns whether the instruction at `rip` may write there
/// natively.
fn invalidate_code_for_write(cpu: &mut Cpu, gpa: u64, rip: u64) -> bool {
    let is_here = |linear| {
        cpu.physical_address(linear)
            .is_some_and(|at| at & ADDRESS == gpa)
    };
    if is_here(rip) || is_here(rip.wrapping_add(INSTRUCTION_MAX - 1)) {
        return false;
    }
    cpu.memory_written(gpa, PAGE);
    // The page may still count as code, because other vCPUs invalidate their translations later.
    !cpu.native().has_code(gpa)
}

/// The pages to map for a fault on page `at`: its neighbours, and all pages that are physically
/// contiguous with it, as in a large page.
fn fault_around(at: usize, entries: &[u64; 512]) -> Range<usize> {
    let is_contiguous = |from: usize, to: usize| {
        let flags = ACCESSED | DIRTY | WRITE | NO_EXECUTE;
        entries[to] & ACCESSED != 0
            && entries[from] & ADDRESS == (entries[to] & ADDRESS).wrapping_add(PAGE)
            && (entries[from] ^ entries[to]) & flags == 0
    };
    let first = (1..=at).rev().find(|&here| !is_contiguous(here, here - 1));
    let last = (at..511).find(|&here| !is_contiguous(here + 1, here));
    let near = at - at % FAULT_AROUND_PAGES;
    near.min(first.unwrap_or(0))..(near + FAULT_AROUND_PAGES).max(last.map_or(512, |last| last + 1))
}

/// The stub's mapping for the guest's `entry`: writable only if the page is dirty and has no code.
fn data_mapping(cpu: &Cpu, entry: u64) -> u64 {
    let is_writable = entry & DIRTY != 0 && !cpu.native().has_code(entry & ADDRESS);
    if is_writable { entry } else { entry & !WRITE }
}

#[cfg(test)]
mod tests {
    use x86_dbt::guest_paging::x86::spec::PRESENT;

    use super::*;

    #[test]
    fn large_page_is_mapped_whole() {
        let mut entries = [0; 512];
        assert_eq!(fault_around(17, &entries), 16..32);
        for (at, entry) in (0..).zip(&mut entries) {
            *entry = (0x20_0000 + at * PAGE) | PRESENT | ACCESSED;
        }
        assert_eq!(fault_around(300, &entries), 0..512);
        entries[100] = 0;
        assert_eq!(fault_around(300, &entries), 101..512);
        assert_eq!(fault_around(0, &entries), 0..100);
    }
}
