//! Enumerates the mapped pages of an address space.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::{Access, AccessKind, Context, PageSize, PagingMode, Privilege, Translation};
use crate::{Gpa, Gva, Observer, Reference, TableMemory, WalkError, probe};

/// A mapped page of an address space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Mapping {
    /// Start address of the page.
    pub gva: Gva,
    /// The page's translation and permissions.
    pub translation: Translation,
}

/// Lists the mapped pages that overlap `range` in ascending order, without writing to memory.
/// Unmapped ranges are skipped with one walk per missing table or page.
///
/// A table that several entries point to is listed for each of them, so four tables can yield 2^36
/// pages. Use [`distinct_mappings`] for the whole address space of an unknown guest.
///
/// Protection keys are ignored. A table that is not backed by memory is treated as empty.
///
/// Reserved bit 5 is tolerated in PAE PDPTEs, because QEMU 7.2's TCG sets it as an accessed flag. A
/// processor would not fault either, since it only checks PDPTEs when it loads them (SDM 4.4.1).
///
/// This example performs a write access, then lists all mapped pages:
///
/// ```rust
/// use guest_paging::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
/// use guest_paging::x86::{
///     self, Access, AccessKind, Context, Privilege, Processor, Registers, Vendor,
/// };
/// use guest_paging::{Gpa, Gva, PinnedMemory};
///
/// let memory = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), 0x80_0000)]).unwrap();
/// for (at, entry) in [(0x1000, 0x2007_u64), (0x2000, 0x3007), (0x3008, 0x60_0087)] {
///     memory.write_obj(entry, GuestAddress(at)).unwrap();
/// }
/// let processor = Processor {
///     vendor: Vendor::Intel,
///     maxphyaddr: 48,
///     gib_pages: true,
///     pse36: true,
/// };
/// let registers = Registers {
///     cr0: 0x8001_0001,
///     cr3: 0x1000,
///     cr4: 0x20,
///     efer: 0xd00,
///     ..Default::default()
/// };
/// let context = Context::new(&processor, &registers);
/// let write = Access::new(AccessKind::Write, Privilege::User);
///
/// let pinned = PinnedMemory::new(&memory).unwrap();
/// let translation = x86::walk(&pinned, &context, Gva(0x20_1234), write, &mut ()).unwrap();
/// assert_eq!(translation.gpa, Gpa(0x60_1234));
/// assert_eq!(
///     memory.read_obj::<u64>(GuestAddress(0x3008)).unwrap(),
///     0x60_00e7
/// ); // accessed and dirty
///
/// // List every mapped page. Each item also has the page's size and permissions.
/// let pages: Vec<_> = x86::mappings(&pinned, &context, 0..=u64::MAX)
///     .map(|page| page.gva)
///     .collect();
/// assert_eq!(pages, [Gva(0x20_0000)]);
/// ```
pub fn mappings<M: TableMemory>(
    memory: M,
    context: &Context,
    range: RangeInclusive<u64>,
) -> impl Iterator<Item = Mapping> {
    list(memory, context, range, |_, _| None)
}

/// Like [`mappings`], but skips aliased tables, so the number of tables bounds the work.
///
/// A table is listed only at its lowest address, unless it is also used at another level or
/// inherits other permissions. Every combination of frame, size and permissions that `mappings`
/// yields therefore still appears.
pub fn distinct_mappings<M: TableMemory>(
    memory: M,
    context: &Context,
    range: RangeInclusive<u64>,
) -> impl Iterator<Item = Mapping> {
    const WRITABLE_AND_USER: u64 = 0b110;
    const EXECUTE_DISABLE: u64 = 1 << 63;
    let (mode, first) = (context.mode(), *range.start());
    let root_level = match mode {
        PagingMode::Off | PagingMode::Legacy => 2,
        PagingMode::Pae => 3,
        PagingMode::FourLevel => 4,
        PagingMode::FiveLevel => 5,
    };
    let mut listed_at = BTreeMap::new();
    list(memory, context, range, move |at, path| {
        let mut denied = 0;
        for reference in path.0.iter().rev().flatten() {
            if reference.level < root_level {
                let bits = level_shift(mode, reference.level + 1);
                let start = at >> bits << bits;
                let table = (reference.at.0 >> 12, reference.level, denied);
                // A table that begins before the range is incomplete, and hides no later alias.
                if start >= first && *listed_at.entry(table).or_insert(start) != start {
                    return Some(bits);
                }
            }
            denied |= !reference.entry & WRITABLE_AND_USER | reference.entry & EXECUTE_DISABLE;
        }
        None
    })
}

/// Lists the mappings in `range`. Given an address and its walk, `skip` may return the base-2
/// logarithm of the size of an aligned range around it that must be left out.
fn list<M: TableMemory>(
    memory: M,
    context: &Context,
    range: RangeInclusive<u64>,
    mut skip: impl FnMut(u64, &Path) -> Option<u8>,
) -> impl Iterator<Item = Mapping> {
    let mut context = context.clone();
    context.set_key_rights(0, 0);
    context.accept_accessed_pdptes();
    let last = match context.mode() {
        PagingMode::FourLevel | PagingMode::FiveLevel => *range.end(),
        PagingMode::Off | PagingMode::Legacy | PagingMode::Pae => u32::MAX.into(),
    };
    let last = last.min(*range.end());
    let mut next = Some(*range.start());
    std::iter::from_fn(move || {
        while let Some(at) = next.filter(|&at| at <= last) {
            let at = canonical(&context, at);
            let mut path = Path::default();
            let found = lookup(&memory, &context, at, &mut path);
            let (found, bits) = skip(at, &path).map_or(found, |bits| (None, bits));
            let start = at >> bits << bits;
            next = start.checked_add(1 << bits);
            if let Some(mapping) = found.filter(|_| at <= last) {
                return Some(mapping);
            }
        }
        None
    })
}

/// Looks up the mapping at `at`. Also returns the base-2 logarithm of the size of the page or
/// unmapped range.
fn lookup<M: TableMemory>(
    memory: &M,
    context: &Context,
    at: u64,
    path: &mut Path,
) -> (Option<Mapping>, u8) {
    let read = Access::new(AccessKind::Read, Privilege::Supervisor).with_ac(true);
    match probe(memory, context, Gva(at), read, path) {
        Ok(mut translation) => {
            let offset_mask = translation.size.offset_mask();
            translation.gpa = Gpa(translation.gpa.0 & !offset_mask);
            let gva = Gva(at & !offset_mask);
            let mapping = Mapping { gva, translation };
            (Some(mapping), translation.size as u8)
        }
        Err(WalkError::Table { level, .. }) => (None, level_shift(context.mode(), level)),
        // If the walk loaded no entry, it faulted on a latched PDPTE, which is level 3.
        Err(_) => {
            let lowest = path.0.iter().flatten().next();
            (
                None,
                level_shift(context.mode(), lowest.map_or(3, |entry| entry.level)),
            )
        }
    }
}

/// Returns the base-2 logarithm of the number of bytes covered by one entry at `level`.
fn level_shift(mode: PagingMode, level: u8) -> u8 {
    match mode {
        PagingMode::Legacy if level > 1 => PageSize::Size4M as u8,
        _ => 12 + 9 * (level - 1),
    }
}

/// Rounds a non-canonical address up to the start of the upper half.
fn canonical(context: &Context, at: u64) -> u64 {
    let bits = match context.mode() {
        PagingMode::FourLevel => 47,
        PagingMode::FiveLevel => 56,
        _ => return at,
    };
    let upper_half = u64::MAX << bits;
    if at >> bits == 0 || at >= upper_half {
        at
    } else {
        upper_half
    }
}

/// An observer that records the entries that a walk reads, from level 1 up.
#[derive(Default)]
struct Path([Option<Reference>; 5]);

impl Observer for Path {
    fn reference(&mut self, reference: Reference) {
        self.0[usize::from(reference.level) - 1] = Some(reference);
    }
}
