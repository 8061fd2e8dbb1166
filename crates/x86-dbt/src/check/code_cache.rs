//! Executable memory that holds only checked code.
//!
//! Callers refer to checked units and links only by ID, and cannot pass bytes or offsets. All
//! patches therefore come from this module, and are written to locations that the checker has
//! verified.

use std::ops::Range;

use super::{Checker, Level2, UncheckedUnit, Violation};
use crate::codegen::unit::{Mode, UnitId};
use crate::host::arena::{Arena, Parts};
use crate::memory::entry_point::{CallEntry, JumpEntry};

/// A link is two instructions of this length: [`NOP`], then a jump or call to the unit's exit.
pub(super) const HALF_LINK_BYTES: usize = 5;
pub(super) const NOP: [u8; HALF_LINK_BYTES] = [0x0f, 0x1f, 0x44, 0, 0];
/// A single NOP that covers both halves of a link. This is safe for jump links, because no branch
/// targets their second half (invariant 7).
const LONG_NOP: [[u8; HALF_LINK_BYTES]; 2] = [[0x66, 0x2e, 0x0f, 0x1f, 0x84], [0; HALF_LINK_BYTES]];
const CALL: u8 = 0xe8;
const JUMP: u8 = 0xe9;

pub(crate) struct CodeCache {
    arena: Arena,
    checker: Checker,
    units: Vec<Unit>,
    links: Vec<Link>,
    relocations: Vec<u32>,
}

/// The verified offsets of an [`UncheckedUnit`].
struct Unit {
    mode: Mode,
    hot: Range<u32>,
    checked_entry: u32,
    start: u32,
    /// Indices in [`CodeCache::relocations`].
    relocations: Range<u32>,
}

impl Unit {
    fn call_entry(&self) -> Option<u32> {
        (self.hot.start != self.checked_entry).then_some(self.hot.start)
    }
}

#[derive(Clone, Copy)]
struct Link {
    at: u32,
    /// Offset of the exit stub that the link branches to while it is not chained.
    exit: u32,
    mode: Mode,
    is_call: bool,
}

impl Link {
    fn end(self) -> u32 {
        self.at + 2 * HALF_LINK_BYTES as u32
    }

    fn jump_to_exit(self) -> [u8; HALF_LINK_BYTES] {
        branch(JUMP, self.at + HALF_LINK_BYTES as u32, self.exit)
    }
}

impl CodeCache {
    pub(crate) fn new(arena: Arena, level2: Level2) -> Self {
        Self {
            arena,
            checker: Checker {
                level2,
                ..Checker::default()
            },
            units: Vec::new(),
            links: Vec::new(),
            relocations: Vec::new(),
        }
    }

    /// Returns the offsets at which the next unit's hot and cold code will be placed, or `None` if
    /// the cache is full.
    pub(crate) fn room(&self, hot: usize, cold: usize) -> Option<Parts> {
        self.arena.room(hot, cold)
    }

    /// Checks `unit` and makes it executable. Units and links are numbered in order, from 0.
    pub(crate) fn insert(&mut self, unit: UncheckedUnit) -> Result<(), Violation> {
        self.checker.check(&unit)?;
        let (mode, first) = (unit.mode, self.relocations.len() as u32);
        self.relocations.extend_from_slice(&unit.relocations);
        self.units.push(Unit {
            mode,
            hot: unit.at.hot..unit.at.hot + unit.hot.len() as u32,
            checked_entry: unit.checked_entry,
            start: unit.start,
            relocations: first..self.relocations.len() as u32,
        });
        self.arena.push_parts(unit.at, (unit.hot, unit.cold));
        for at in unit.links {
            let bytes = self.arena.bytes(at, 2 * HALF_LINK_BYTES);
            let distance = i32::from_le_bytes(*bytes.last_chunk().expect("ten bytes"));
            let exit = (at + bytes.len() as u32).wrapping_add_signed(distance);
            let is_call = bytes[HALF_LINK_BYTES] == CALL;
            self.links.push(Link {
                at,
                exit,
                mode,
                is_call,
            });
        }
        Ok(())
    }

    /// Patches `link` to branch directly to `unit`. Returns `false` if the unit has no entry point
    /// for the link's mode and calling convention.
    ///
    /// If `is_same_page` is set, a jump skips the check that the unit's pages are mapped.
    pub(crate) fn chain(&mut self, link: u32, unit: UnitId, is_same_page: bool) -> bool {
        let (link, to) = (self.links[link as usize], self.unit(unit));
        let halves = match (link.is_call, to.call_entry()) {
            // A different mode may use a different TLB bank, so chaining across modes could bypass
            // permission checks.
            _ if link.mode != to.mode => return false,
            (true, None) => return false,
            (true, Some(entry)) => [branch(CALL, link.at, entry), NOP],
            // The target follows directly, so fall through to it.
            (false, _) if link.end() == to.checked_entry => LONG_NOP,
            (false, _) => {
                let entry = if is_same_page {
                    to.start
                } else {
                    to.checked_entry
                };
                [branch(JUMP, link.at, entry), link.jump_to_exit()]
            }
        };
        self.arena.patch(link.at, halves.as_flattened());
        true
    }

    /// Undoes the chaining of `link`, so that it exits from translated code again.
    pub(crate) fn unchain(&mut self, link: u32) {
        let link = self.links[link as usize];
        let halves = match link.is_call {
            // The return cache may still point to the second half of the link. Keep the CALL in the
            // first half, so that a return does not repeat it.
            true => [branch(CALL, link.at, link.exit), NOP],
            false => [NOP, link.jump_to_exit()],
        };
        self.arena.patch(link.at, halves.as_flattened());
    }

    /// Adds `distance` to the guest addresses in `unit`.
    pub(crate) fn relocate(&mut self, unit: UnitId, distance: u64) {
        for index in self.unit(unit).relocations.clone() {
            self.arena
                .add_to_word(self.relocations[index as usize], distance);
        }
    }

    /// Makes patches visible to instruction fetch. Must be called between patching code and running
    /// it.
    pub(crate) fn publish(&mut self) {
        self.arena.publish();
    }

    /// Drops all units. The caller must drop their entry points.
    pub(crate) fn clear(&mut self, reuse_addresses: bool) {
        self.units.clear();
        self.links.clear();
        self.relocations.clear();
        if reuse_addresses {
            self.arena.flush();
        }
    }

    /// Allocates huge pages for this many bytes of code.
    pub(crate) fn preallocate(&mut self, hot: usize, cold: usize) {
        self.arena.expect(hot, cold);
    }

    /// Returns the entry point that skips the entry check. The caller must know that the unit's
    /// guest pages are mapped.
    pub(crate) fn start(&self, unit: UnitId) -> JumpEntry {
        self.jump_entry(self.unit(unit).start)
    }

    /// Returns the entry point that first checks that the unit's guest pages are mapped.
    pub(crate) fn checked_entry(&self, unit: UnitId) -> JumpEntry {
        self.jump_entry(self.unit(unit).checked_entry)
    }

    fn jump_entry(&self, offset: u32) -> JumpEntry {
        // SAFETY: level 1 of the checker has verified both of the unit's jump entry points.
        unsafe { JumpEntry::new(self.arena.address(offset)) }
    }

    /// Returns the entry point for host calls, if the unit has one.
    pub(crate) fn call_entry(&self, unit: UnitId) -> Option<CallEntry> {
        let address = self.arena.address(self.unit(unit).call_entry()?);
        // SAFETY: level 1 of the checker has verified that the code before the checked entry point
        // is a single POP.
        Some(unsafe { CallEntry::new(address) })
    }

    /// Returns whether `unit`'s hot code ends with `link`.
    pub(crate) fn ends_with(&self, unit: UnitId, link: u32) -> bool {
        self.links[link as usize].end() == self.unit(unit).hot.end
    }

    /// Returns the address of a unit's hot code, for profilers.
    pub(crate) fn address(&self, unit: UnitId) -> usize {
        self.arena.address(self.unit(unit).hot.start).addr()
    }

    #[cfg(any(debug_assertions, test))]
    pub(crate) fn bytes(&self, offset: u32, length: usize) -> &[u8] {
        self.arena.bytes(offset, length)
    }

    fn unit(&self, unit: UnitId) -> &Unit {
        &self.units[unit.0 as usize]
    }
}

fn branch(opcode: u8, at: u32, target: u32) -> [u8; HALF_LINK_BYTES] {
    let distance = i64::from(target) - i64::from(at + HALF_LINK_BYTES as u32);
    let distance = i32::try_from(distance).expect("the cache spans less than 2 GiB");
    let [a, b, c, d] = distance.to_le_bytes();
    [opcode, a, b, c, d]
}
