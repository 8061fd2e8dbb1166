//! Page faults in a stub: maps the page and its neighbours, if the guest's page tables have them.

use std::ops::Range;

use user_stubs::{Rights, Stub, StubError};
use x86_dbt::Cpu;
use x86_dbt::guest_paging::x86::spec::{ACCESSED, ADDRESS, DIRTY, NO_EXECUTE, WRITE};

use super::{PAGE, REGION, Space};
use crate::code_page::Needs;
use crate::files::Files;
use crate::traps::Trapped;

/// What became of a page fault in the stub.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// It was the stub's alone, and the page is there now.
    Mapped,
    /// It is for the guest's kernel, or a device.
    Guest,
    /// Its code must run on our own processor: the host's would tell of itself.
    Ours,
    /// The stub cannot have this page.
    Unmappable,
}

/// Neighbours that are mapped with a page, as far as the guest uses them: pages of 64 KiB.
const AROUND: usize = 16;
const REPEATS_MAX: u32 = 3;
/// Pages of code that count in a program's favour: as many as a large compiler runs.
const EXECUTED_MAX: usize = 4096;
const INSTRUCTION_MAX: u64 = 15;

impl Space {
    /// Maps the page of a fault at `rip` if the guest's page tables, which must be the present
    /// ones, allow the access.
    pub(crate) fn fault(
        &mut self,
        cpu: &mut Cpu,
        files: &mut Files,
        rip: u64,
        (address, error): (u64, u32),
    ) -> Result<Fault, StubError> {
        let (write, execute) = (error & 1 << 1 != 0, error & 1 << 4 != 0);
        if !cpu.touch_user_page(address, write, execute) {
            return Ok(Fault::Guest);
        }
        if !Stub::has_room(address & !(PAGE - 1), PAGE) {
            return Ok(Fault::Unmappable);
        }
        let mut entries = [0; 512];
        cpu.user_entries(address, &mut entries);
        let (number, at) = (address / REGION, (address % REGION / PAGE) as usize);
        let entry = entries[at];
        if files.find(entry & ADDRESS).is_none() {
            return Ok(Fault::Guest);
        }
        let follows_code = |at: usize| at == 0 || entries[at - 1] & NO_EXECUTE == 0;
        let executed = execute.then(|| {
            self.code.read(cpu, address & !(PAGE - 1), follows_code(at));
            self.code.needs(&files.copies)
        });
        if executed.is_some_and(|needs| needs.translator) {
            return Ok(Fault::Ours);
        }
        if write && cpu.has_code(entry & ADDRESS) {
            cpu.memory_written(entry & ADDRESS, PAGE);
            if cpu.has_code(entry & ADDRESS) {
                // Another processor's, which has yet to drop it.
                return Ok(Fault::Ours);
            }
        }
        // Code that a program writes may ask what nobody sees but here: such a page is mapped for
        // writing or for execution.
        let are_copied = files.copies.are_needed_for_new_code();
        let is_apart = |mapping: u64| are_copied && mapping & (WRITE | NO_EXECUTE) == WRITE;
        let is_here = |rip: u64| rip & !(PAGE - 1) == address & !(PAGE - 1);
        let is_split = is_apart(entry) || self.copied.contains_key(&(address & !(PAGE - 1)));
        if write && is_split && (is_here(rip) || is_here(rip + INSTRUCTION_MAX - 1)) {
            // The instruction needs both.
            return Ok(Fault::Ours);
        }
        let region = self
            .regions
            .entry(number)
            .or_insert_with(|| Box::new([0; 512]));
        let wanted = mapping(cpu, entry);
        if region[at] == wanted && self.repeated.0 == address {
            self.repeated.1 += 1;
            if self.repeated.1 > REPEATS_MAX {
                return Ok(Fault::Unmappable);
            }
        } else {
            self.repeated = (address, 0);
        }
        for near in around(at, &entries) {
            let entry = entries[near];
            let linear = number * REGION + near as u64 * PAGE;
            let is_new = region[near] == 0 && entry & ACCESSED != 0;
            if near != at && !(is_new && Stub::has_room(linear, PAGE)) {
                continue;
            }
            let Some(mut place) = files.find(entry & ADDRESS) else {
                continue;
            };
            let mut mapping = mapping(cpu, entry);
            if is_apart(mapping) {
                mapping ^= if execute { WRITE } else { NO_EXECUTE };
                let turns = region[near] != 0 && (region[near] ^ mapping) & NO_EXECUTE != 0;
                self.turns += u32::from(turns);
            }
            self.copied.remove(&linear);
            if mapping & NO_EXECUTE == 0 {
                let known = executed.filter(|_| near == at);
                let is_executed = known.is_some();
                if known.is_none_or(|needs| needs.copy) {
                    self.code.read(cpu, linear, follows_code(near));
                }
                let needs = known.unwrap_or_else(|| self.code.needs(&files.copies));
                if needs.traps != Trapped::NONE && is_executed {
                    self.traps.add_page(linear, needs.traps);
                }
                if needs.copy && is_executed {
                    let Some(copy) = files.copies.copy(entry & ADDRESS, self.code.code())? else {
                        return Ok(Fault::Unmappable);
                    };
                    place = (files.copied(), copy.offset);
                    mapping &= !WRITE;
                    self.copied.insert(linear, copy);
                } else if !is_executed && needs != Needs::default() {
                    // Until it is executed.
                    mapping |= NO_EXECUTE;
                }
            }
            let is_counted = mapping & NO_EXECUTE == 0 && self.executed.len() < EXECUTED_MAX;
            if is_counted && self.executed.insert(linear) {
                self.pace.add_code_page();
            }
            region[near] = mapping;
            let rights = Rights {
                write: mapping & WRITE != 0,
                execute: mapping & NO_EXECUTE == 0,
            };
            if rights.write {
                self.written.insert(entry & ADDRESS);
                cpu.ram().before_write(entry & ADDRESS, PAGE);
            }
            // The guest's kernel writes for the program, too, where the stub cannot.
            let gpa = entry & ADDRESS;
            let is_written = entry & WRITE != 0 || self.written.contains(&gpa);
            self.traps.add_mapping(gpa, rights.execute, is_written);
            self.stub.map(linear, PAGE, place, rights)?;
        }
        Ok(Fault::Mapped)
    }
}

/// The pages to map for a fault on page `at`: its neighbours, and all pages that are physically
/// contiguous with it, as in a large page.
fn around(at: usize, entries: &[u64; 512]) -> Range<usize> {
    let goes_on = |from: usize, to: usize| {
        let flags = ACCESSED | DIRTY | WRITE | NO_EXECUTE;
        entries[to] & ACCESSED != 0
            && entries[from] & ADDRESS == (entries[to] & ADDRESS).wrapping_add(PAGE)
            && (entries[from] ^ entries[to]) & flags == 0
    };
    let first = (1..=at).rev().find(|&here| !goes_on(here, here - 1));
    let last = (at..511).find(|&here| !goes_on(here + 1, here));
    let near = at - at % AROUND;
    near.min(first.unwrap_or(0))..(near + AROUND).max(last.map_or(512, |last| last + 1))
}

/// What the stub has of an entry: pages are written only once they are dirty, and no code has been
/// decoded from them.
fn mapping(cpu: &Cpu, entry: u64) -> u64 {
    let is_writable = entry & DIRTY != 0 && !cpu.has_code(entry & ADDRESS);
    entry & if is_writable { u64::MAX } else { !WRITE }
}

#[cfg(test)]
mod tests {
    use x86_dbt::guest_paging::x86::spec::PRESENT;

    use super::*;

    #[test]
    fn a_large_page_is_mapped_whole() {
        let mut entries = [0; 512];
        assert_eq!(around(17, &entries), 16..32);
        for (at, entry) in (0..).zip(&mut entries) {
            *entry = (0x20_0000 + at * PAGE) | PRESENT | ACCESSED;
        }
        assert_eq!(around(300, &entries), 0..512);
        entries[100] = 0;
        assert_eq!(around(300, &entries), 101..512);
        assert_eq!(around(0, &entries), 0..100);
    }
}
