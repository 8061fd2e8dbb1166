//! Lists the pages of an address space, by a depth-first search that reads whole tables.
#![expect(
    clippy::cast_possible_truncation,
    reason = "a table has at most 2^17 entries"
)]

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::iter::FusedIterator;
use core::ops::{Bound, Range, RangeBounds};

use super::layout::{Half, Walk};
use super::tables::{EntryKind, Tables};
use super::{AddressError, AddressSpace, Mapping, identity, mapping};
use crate::{Gpa, Gva, PhysicalMemory, Rights};

/// The iterator of [`AddressSpace::mappings`].
///
/// It reads the entries that it needs of a table with one call, and reads them again only if
/// entries that are not adjacent share the table. The work for one item is bounded by the number of
/// tables.
#[derive(Debug)]
#[must_use = "an iterator does nothing until it is consumed"]
pub struct Mappings<'s, M, A = Gva> {
    memory: &'s M,
    /// The halves that are still to be listed.
    halves: [Option<Half>; 2],
    /// The tables of the current half.
    tables: Option<Tables>,
    /// The requested addresses.
    range_first: u64,
    range_last: u64,
    /// Those of them that lie in the current half.
    first: u64,
    last: u64,
    /// The tables from the root down to `level`, each at the index `level - 1`.
    path: [Cursor; 5],
    level: u8,
    /// Tables that would yield nothing, or with `is_distinct` nothing new.
    skipped: BTreeSet<TableUse>,
    is_distinct: bool,
    /// The latest page that was decoded in full. Between items, the level 1 table is either at its
    /// end or holds this page.
    latest: Mapping<A>,
    similar: Similar,
}

/// The bits by which a level 1 entry is compared with another.
#[derive(Debug, Default)]
struct Similar {
    presence_bits: u64,
    shared_bits: u64,
    address_bits: u64,
    /// The part of the latest page's address that comes from displaced bits.
    high_address: u64,
}

/// A position in a table.
#[derive(Debug, Default)]
struct Cursor {
    /// The table and the indices that `entries` holds, which are those in the requested range.
    loaded: Option<(Gpa, Range<u64>)>,
    entries: Vec<[u8; 8]>,
    /// The address that the first of `entries` translates.
    base: u64,
    restrictions: u64,
    next: usize,
    /// The range includes the table's start, and none of its entries has yielded anything.
    may_be_empty: bool,
}

/// A table, with all else that determines which pages and rights it yields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TableUse {
    table: Gpa,
    level: u8,
    restrictions: u64,
}

/// A step of the search, which may have found a page.
type Step<M, A> = Result<Option<Mapping<A>>, AddressError<<M as PhysicalMemory>::Error>>;

impl<'s, M: PhysicalMemory, A: Copy + From<u64> + Into<u64>> Mappings<'s, M, A> {
    pub(super) fn new(space: &'s AddressSpace<M, A>, range: &impl RangeBounds<A>) -> Self {
        let mut first = match range.start_bound().map(|&address| address.into()) {
            Bound::Included(first) => Some(first),
            Bound::Excluded(before) => before.checked_add(1),
            Bound::Unbounded => Some(0),
        };
        let mut last = match range.end_bound().map(|&address| address.into()) {
            Bound::Included(last) => Some(last),
            Bound::Excluded(after) => after.checked_sub(1),
            Bound::Unbounded => Some(u64::MAX),
        };
        // The end of a range without a tag may be any number, such as 2^63.
        let untagged = |address| space.layout.without_tag(address);
        if first.map(untagged) != first {
            first = first.map(untagged);
            last = last.map(untagged);
        }
        let overlapping = |half: Option<Half>| {
            half.filter(|half| {
                let overlap = first.zip(last);
                overlap.is_some_and(|(first, last)| first.max(half.first) <= last.min(half.last))
            })
        };
        Self {
            memory: &space.memory,
            halves: space.layout.halves.map(overlapping),
            tables: None,
            range_first: first.unwrap_or(0),
            range_last: last.unwrap_or(0),
            first: 0,
            last: 0,
            path: Default::default(),
            level: 0,
            skipped: BTreeSet::new(),
            is_distinct: false,
            latest: Mapping {
                address: 0.into(),
                gpa: Gpa(0),
                page_size: 0,
                rights: Rights::empty(),
                leaf: 0,
            },
            similar: Similar::default(),
        }
    }

    /// Skips the aliases of tables, so that the number of tables bounds the whole listing.
    ///
    /// In each half of the address space, a table is then listed only at its lowest address, unless
    /// it is also used at another level or inherits other rights. Every combination of physical
    /// page, size and rights therefore still appears.
    pub fn distinct(mut self) -> Self {
        self.is_distinct = true;
        self
    }

    /// Returns the next page of the current level 1 table if it differs from the latest page only
    /// in its address. That holds for nearly all pages, and needs no decoding of the format.
    #[inline(always)]
    fn next_similar_page(&mut self) -> Option<Mapping<A>> {
        let cursor = &mut self.path[0];
        let similar = &self.similar;
        let (index, entry) = cursor.find_present(similar.presence_bits)?;
        if (entry ^ self.latest.leaf) & similar.shared_bits != 0 {
            return None;
        }
        cursor.next = index + 1;
        let offset = index as u64 * self.latest.page_size;
        Some(Mapping {
            address: (cursor.base + offset).into(),
            gpa: Gpa(entry & similar.address_bits | similar.high_address),
            leaf: entry,
            ..self.latest
        })
    }

    /// Searches for the next page, and makes it the latest. Returns whether there was one.
    #[inline(never)]
    fn search(&mut self) -> Result<bool, AddressError<M::Error>> {
        loop {
            let found = if let Some(tables) = self.tables {
                self.advance(&tables)?
            } else if let Some(half) = self.halves.iter_mut().find_map(Option::take) {
                self.begin(&half)?
            } else {
                return Ok(false);
            };
            if let Some(page) = found {
                self.latest = page;
                self.similar.high_address = page.gpa.0 & !self.similar.address_bits;
                return Ok(true);
            }
        }
    }

    /// Begins to list `half`. Returns its only page if paging is off.
    fn begin(&mut self, half: &Half) -> Step<M, A> {
        self.first = self.range_first.max(half.first);
        self.last = self.range_last.min(half.last);
        match half.walk {
            Walk::Tables(tables) => {
                let geometry = &tables.geometry;
                // The halves of Arm can differ in their format.
                self.skipped.clear();
                self.similar = Similar {
                    presence_bits: tables.presence_bits(),
                    shared_bits: tables.attribute_bits(),
                    address_bits: geometry.address.in_place,
                    high_address: 0,
                };
                let base = half.first & u64::MAX << geometry.input_bits;
                self.enter(&tables, geometry.root, geometry.levels, base, 0)?;
                self.tables = Some(tables);
                Ok(None)
            }
            Walk::Identity => Ok(Some(identity(half, 0))),
            Walk::Disabled => Ok(None),
            Walk::Invalid(source) => Err(AddressError::Registers {
                address: self.first,
                source,
            }),
        }
    }

    /// Follows the next present entry of the current table, or leaves the table at its end.
    fn advance(&mut self, tables: &Tables) -> Step<M, A> {
        let level = self.level;
        let cursor = &mut self.path[usize::from(level) - 1];
        let Some((index, entry)) = cursor.find_present(tables.presence_bits()) else {
            self.leave(tables);
            return Ok(None);
        };
        let address = cursor.base + ((index as u64) << tables.geometry.shift(level));
        cursor.next = index + 1;
        match tables.kind(level, entry) {
            EntryKind::Absent => Ok(None),
            EntryKind::Leaf => {
                cursor.may_be_empty = false;
                Ok(Some(mapping(
                    tables,
                    level,
                    address,
                    cursor.restrictions,
                    entry,
                )))
            }
            EntryKind::Table => {
                let restrictions = cursor.restrictions | tables.restrictions(level, entry);
                self.enter(
                    tables,
                    tables.table(entry),
                    level - 1,
                    address,
                    restrictions,
                )
                .inspect_err(|_| self.path[usize::from(level) - 1].may_be_empty = false)?;
                Ok(None)
            }
        }
    }

    /// Makes `table` the current table, unless it is to be skipped.
    fn enter(
        &mut self,
        tables: &Tables,
        table: Gpa,
        level: u8,
        base: u64,
        restrictions: u64,
    ) -> Result<(), AddressError<M::Error>> {
        let table_use = TableUse {
            table,
            level,
            restrictions: if self.is_distinct { restrictions } else { 0 },
        };
        if self.skipped.contains(&table_use) {
            return Ok(());
        }
        let count = tables.geometry.entries(level);
        let shift = tables.geometry.shift(level);
        // A table that begins before the range is incomplete, so it hides no later alias.
        let is_complete = base >= self.first;
        if self.is_distinct && is_complete {
            self.skipped.insert(table_use);
        }
        let cursor = &mut self.path[usize::from(level) - 1];
        let start = self.first.saturating_sub(base) >> shift;
        let end = ((self.last - base) >> shift).min(count - 1) + 1;
        let loaded = cursor.load(self.memory, tables, table, start..end);
        loaded.map_err(|source| AddressError::Table {
            address: base.max(self.first),
            level,
            table,
            source,
        })?;
        cursor.base = base + (start << shift);
        cursor.restrictions = restrictions;
        cursor.next = 0;
        cursor.may_be_empty = is_complete;
        self.level = level;
        Ok(())
    }

    /// Returns from the current table to its parent.
    fn leave(&mut self, tables: &Tables) {
        let level = self.level;
        if level == tables.geometry.levels {
            self.tables = None;
            return;
        }
        let cursor = &self.path[usize::from(level) - 1];
        if !cursor.may_be_empty {
            self.path[usize::from(level)].may_be_empty = false;
        } else if !self.is_distinct
            && let Some((table, _)) = cursor.loaded
        {
            // Otherwise, aliases of an empty table could take 2^45 steps to yield nothing.
            self.skipped.insert(TableUse {
                table,
                level,
                restrictions: 0,
            });
        }
        self.level += 1;
    }
}

impl Cursor {
    /// Returns the index of the next entry that has any of `presence_bits`, and that entry.
    #[inline(always)]
    fn find_present(&mut self, presence_bits: u64) -> Option<(usize, u64)> {
        let mut index = self.next;
        while let Some(&entry) = self.entries.get(index) {
            let entry = u64::from_le_bytes(entry);
            if entry & presence_bits != 0 {
                return Some((index, entry));
            }
            index += 1;
        }
        self.next = index;
        None
    }

    /// Reads the entries of `table` at `indices`, unless they are the ones that it holds.
    fn load<M: PhysicalMemory>(
        &mut self,
        memory: &M,
        tables: &Tables,
        table: Gpa,
        indices: Range<u64>,
    ) -> Result<(), M::Error> {
        let wanted = Some((table, indices.clone()));
        if self.loaded == wanted {
            return Ok(());
        }
        let count = (indices.end - indices.start) as usize;
        self.loaded = None;
        self.entries.resize(count, [0; 8]);
        // After a failure, no entry may be used.
        self.next = count;
        let bytes = self.entries.as_flattened_mut();
        if tables.has_32_bit_entries() {
            memory.read_physical(Gpa(table.0 + 4 * indices.start), &mut bytes[..4 * count])?;
            // Widening from the end overwrites no entry before it has been moved.
            for index in (0..count).rev() {
                bytes.copy_within(4 * index..4 * index + 4, 8 * index);
                bytes[8 * index + 4..8 * index + 8].fill(0);
            }
        } else {
            memory.read_physical(Gpa(table.0 + 8 * indices.start), bytes)?;
        }
        self.loaded = wanted;
        Ok(())
    }
}

impl<M: PhysicalMemory, A: Copy + From<u64> + Into<u64>> Iterator for Mappings<'_, M, A> {
    type Item = Result<Mapping<A>, AddressError<M::Error>>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if let Some(page) = self.next_similar_page() {
            return Some(Ok(page));
        }
        match self.search() {
            Ok(true) => Some(Ok(self.latest)),
            Ok(false) => None,
            Err(error) => Some(Err(error)),
        }
    }
}

impl<M: PhysicalMemory, A: Copy + From<u64> + Into<u64>> FusedIterator for Mappings<'_, M, A> {}
