//! Storage for the shadow tables and their reverse map.
//!
//! All arrays are allocated up front. Each present entry is linked into the reverse-map list of its
//! target: a 4 KiB frame, a 2 MiB region or a child table.

use alloc::vec;
use alloc::vec::Vec;

use super::entry::ShadowEntry;

/// A shadow table's number, less than [`Config::tables_max`](super::Config::tables_max).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TableId(pub u32);

/// Identifies what a shadow table shadows. Shadow tables are looked up and shared by role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Role {
    /// The frame that holds the guest's table, or the first frame of a split large page.
    pub(super) gfn: u32,
    /// Level of the table's entries.
    pub(super) level: u8,
    pub(super) kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Kind {
    /// Shadows a guest table. In 32-bit paging, `quadrant` selects which part of the table.
    Guest { quadrant: u8 },
    /// The shadow root of a PAE or 32-bit guest. `slot` holds bits 11:5 of CR3.
    Pdpt { slot: u8 },
    /// Maps a guest large page with smaller pages, which inherit its protection key.
    Direct { key: u8 },
}

impl Role {
    /// Returns whether the table shadows a page table in guest memory.
    pub(super) fn is_guest(self) -> bool {
        matches!(self.kind, Kind::Guest { .. })
    }

    /// Returns whether the table's entries are PDPTEs of PAE paging.
    pub(super) fn has_pdptes(self) -> bool {
        matches!(self.kind, Kind::Pdpt { .. })
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Table {
    pub(super) role: Role,
    pub(super) live: bool,
    /// Whether the guest can write to its table without trapping. If so, this shadow table may be
    /// stale.
    pub(super) unsync: bool,
    /// Number of root slots that reference the table.
    pub(super) roots: u16,
    /// Number of guest writes to the table since it was last used to resolve a fault.
    pub(super) writes: u16,
    pub(super) present: u16,
    /// Head of the list of parent entries that reference this table.
    pub(super) parents: u32,
    /// The next shadow table in the list for the same guest frame.
    next_for_frame: u32,
}

/// The engine's bookkeeping for one guest frame.
#[derive(Clone, Copy, Debug)]
pub(super) struct Frame {
    /// Head of the reverse-map list of 4 KiB shadow entries that map this frame.
    pub(super) rmap_head: u32,
    /// Head of the list of shadow tables for this frame.
    pub(super) tables: u32,
    /// Number of shadow tables that require the frame to be write-protected.
    pub(super) synced_tables: u16,
    pub(super) write_traces: u16,
    pub(super) access_traces: u16,
}

/// A 2 MiB region of 512 guest frames.
#[derive(Clone, Copy, Debug)]
pub(super) struct Region {
    /// Head of the reverse-map list of 2 MiB shadow entries that map this region.
    pub(super) rmap_head: u32,
    /// Number of the region's frames that must not be writable.
    pub(super) protected: u16,
}

#[derive(Clone, Copy, Debug)]
struct Link {
    next: u32,
    prev: u32,
    /// The frame, region or child table that the entry points to. The entry is in this target's
    /// reverse-map list.
    target: u32,
}

/// Identifies a shadow entry: `table * 512 + index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryId(pub(super) u32);

impl EntryId {
    pub(super) fn new(table: TableId, index: u32) -> Self {
        Self(table.0 * ENTRIES + index)
    }

    pub(super) fn table(self) -> TableId {
        TableId(self.0 / ENTRIES)
    }

    pub(super) fn index(self) -> u32 {
        self.0 % ENTRIES
    }

    fn at(self) -> usize {
        self.0 as usize
    }
}

#[derive(Clone, Debug)]
pub(super) struct Store {
    entries: Vec<ShadowEntry>,
    links: Vec<Link>,
    tables: Vec<Table>,
    free: Vec<TableId>,
    frames: Vec<Frame>,
    regions: Vec<Region>,
}

impl Store {
    pub(super) fn new(tables_max: u32, frames: u32) -> Self {
        let entries = (tables_max * ENTRIES) as usize;
        let table = Table {
            role: Role {
                gfn: 0,
                level: 0,
                kind: Kind::Pdpt { slot: 0 },
            },
            live: false,
            unsync: false,
            roots: 0,
            writes: 0,
            present: 0,
            parents: NONE,
            next_for_frame: NONE,
        };
        let frame = Frame {
            rmap_head: NONE,
            tables: NONE,
            synced_tables: 0,
            write_traces: 0,
            access_traces: 0,
        };
        let region = Region {
            rmap_head: NONE,
            protected: 0,
        };
        Self {
            entries: vec![ShadowEntry::ABSENT; entries],
            links: vec![
                Link {
                    next: 0,
                    prev: 0,
                    target: 0
                };
                entries
            ],
            tables: vec![table; tables_max as usize],
            free: (0..tables_max).rev().map(TableId).collect(),
            frames: vec![frame; frames as usize],
            regions: vec![region; frames.div_ceil(ENTRIES) as usize],
        }
    }

    pub(super) fn tables_max(&self) -> u32 {
        u32::try_from(self.tables.len()).expect("made from a u32")
    }

    pub(super) fn free_tables(&self) -> u32 {
        u32::try_from(self.free.len()).expect("at most all tables")
    }

    #[inline]
    pub(super) fn frame_count(&self) -> u32 {
        u32::try_from(self.frames.len()).expect("made from a u32")
    }

    #[inline]
    pub(super) fn table(&self, id: TableId) -> &Table {
        &self.tables[id.0 as usize]
    }

    #[inline]
    pub(super) fn table_mut(&mut self, id: TableId) -> &mut Table {
        &mut self.tables[id.0 as usize]
    }

    #[inline]
    pub(super) fn frame(&self, gfn: u32) -> &Frame {
        &self.frames[gfn as usize]
    }

    #[inline]
    pub(super) fn frame_mut(&mut self, gfn: u32) -> &mut Frame {
        &mut self.frames[gfn as usize]
    }

    #[inline]
    pub(super) fn region(&self, gfn: u32) -> &Region {
        &self.regions[(gfn / ENTRIES) as usize]
    }

    #[inline]
    pub(super) fn region_mut(&mut self, gfn: u32) -> &mut Region {
        &mut self.regions[(gfn / ENTRIES) as usize]
    }

    #[inline]
    pub(super) fn entry(&self, id: EntryId) -> ShadowEntry {
        self.entries[id.at()]
    }

    /// Returns the frame, region or table that a present entry refers to.
    pub(super) fn target(&self, id: EntryId) -> u32 {
        self.links[id.at()].target
    }

    /// Overwrites a present entry. The new value must have the same target.
    pub(super) fn rewrite(&mut self, id: EntryId, entry: ShadowEntry) {
        self.entries[id.at()] = entry;
    }

    /// Stores `entry` in an empty slot and adds it to its target's reverse-map list.
    pub(super) fn insert(&mut self, id: EntryId, entry: ShadowEntry, target: u32) {
        debug_assert!(!self.entry(id).is_present() && entry.is_present());
        self.entries[id.at()] = entry;
        let head = core::mem::replace(self.head(id, entry, target), id.0);
        self.links[id.at()] = Link {
            next: head,
            prev: NONE,
            target,
        };
        if head != NONE {
            self.links[head as usize].prev = id.0;
        }
        self.table_mut(id.table()).present += 1;
    }

    /// Clears a present entry, and removes it from its list.
    pub(super) fn remove(&mut self, id: EntryId) -> ShadowEntry {
        let entry = core::mem::take(&mut self.entries[id.at()]);
        let Link { next, prev, target } = self.links[id.at()];
        if prev == NONE {
            *self.head(id, entry, target) = next;
        } else {
            self.links[prev as usize].next = next;
        }
        if next != NONE {
            self.links[next as usize].prev = prev;
        }
        self.table_mut(id.table()).present -= 1;
        entry
    }

    fn head(&mut self, id: EntryId, entry: ShadowEntry, target: u32) -> &mut u32 {
        match self.table(id.table()).role.level {
            1 => &mut self.frames[target as usize].rmap_head,
            level if entry.is_page(level) => &mut self.regions[target as usize].rmap_head,
            _ => &mut self.tables[target as usize].parents,
        }
    }

    /// Iterates over the reverse-map list that starts at `head`.
    pub(super) fn list(&self, head: u32) -> impl Iterator<Item = EntryId> + '_ {
        core::iter::successors(non_null(head), |&id| non_null(self.links[id as usize].next))
            .map(EntryId)
    }

    /// Returns the successor of `id` in its reverse-map list, or [`NONE`].
    pub(super) fn next(&self, id: EntryId) -> u32 {
        self.links[id.at()].next
    }

    pub(super) fn present_entries(&self, id: TableId) -> impl Iterator<Item = EntryId> + '_ {
        (0..ENTRIES)
            .map(move |index| EntryId::new(id, index))
            .filter(|&entry| self.entry(entry).is_present())
            .take(usize::from(self.table(id).present))
    }

    /// Iterates over the shadow tables for a guest frame. There is at most one table per role.
    pub(super) fn tables_for_frame(&self, gfn: u32) -> impl Iterator<Item = TableId> + '_ {
        let first = non_null(self.frame(gfn).tables);
        core::iter::successors(first, |&id| {
            non_null(self.tables[id as usize].next_for_frame)
        })
        .map(TableId)
    }

    pub(super) fn find(&self, role: Role) -> Option<TableId> {
        self.tables_for_frame(role.gfn)
            .find(|&id| self.table(id).role == role)
    }

    pub(super) fn live_tables(&self) -> impl Iterator<Item = TableId> + '_ {
        (0..self.tables_max())
            .map(TableId)
            .filter(|&id| self.table(id).live)
    }

    /// Allocates an empty table. The caller must ensure that a free table is available.
    pub(super) fn create(&mut self, role: Role) -> TableId {
        let id = self.free.pop().expect("room was made before");
        let first = core::mem::replace(&mut self.frame_mut(role.gfn).tables, id.0);
        *self.table_mut(id) = Table {
            role,
            live: true,
            unsync: false,
            roots: 0,
            writes: 0,
            present: 0,
            parents: NONE,
            next_for_frame: first,
        };
        id
    }

    /// Frees a table, which must be empty and have no parents.
    pub(super) fn release(&mut self, id: TableId) {
        let table = *self.table(id);
        debug_assert!(table.live && table.present == 0 && table.parents == NONE);
        let before = self
            .tables_for_frame(table.role.gfn)
            .find(|&other| self.table(other).next_for_frame == id.0);
        match before {
            Some(before) => self.table_mut(before).next_for_frame = table.next_for_frame,
            None => self.frame_mut(table.role.gfn).tables = table.next_for_frame,
        }
        self.table_mut(id).live = false;
        self.free.push(id);
    }
}

impl Frame {
    pub(super) fn is_write_protected(&self) -> bool {
        self.synced_tables != 0 || self.write_traces != 0 || self.access_traces != 0
    }
}

fn non_null(head: u32) -> Option<u32> {
    (head != NONE).then_some(head)
}

/// Number of entries in a table.
pub(super) const ENTRIES: u32 = 512;
/// The end of a list.
pub(super) const NONE: u32 = u32::MAX;
