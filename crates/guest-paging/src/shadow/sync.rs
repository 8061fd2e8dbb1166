//! Keeps the shadow in sync with the guest's writes to its tables.

use super::engine::{Guest, Shadow, Step};
use super::entry::ShadowEntry;
use super::fill::Page;
use super::layout::{GuestLayout, Target};
use super::policy::WritePolicy;
use super::sink::{MachineMap, ShadowSink};
use super::store::{ENTRIES, EntryId, Kind, NONE, Role, TableId};
use crate::x86::Context;
use crate::x86::spec::ACCESSED;
use crate::{Gpa, TableMemory};

impl<S: ShadowSink> Shadow<S> {
    /// Updates the shadow tables after the VMM has emulated a trapped write of `size` bytes at
    /// `gpa`.
    pub fn entry_written<M: TableMemory, P: MachineMap>(
        &mut self,
        guest: Guest<'_, M, P>,
        gpa: Gpa,
        size: u64,
    ) {
        let end = gpa.0.saturating_add(size);
        let mut at = gpa.0;
        while let Some(gfn) = self.gfn(Gpa(at))
            && at < end
        {
            let page_end = (at | 0xfff) + 1;
            self.frame_written(guest, gfn, at & 0xfff, page_end.min(end) - at);
            at = page_end;
        }
        self.flush();
    }

    /// Reports a write to guest memory that did not trap, such as DMA, or a store that a binary
    /// translator has instrumented.
    pub fn announce_write<M: TableMemory, P: MachineMap>(
        &mut self,
        guest: Guest<'_, M, P>,
        gpa: Gpa,
        size: u64,
    ) {
        self.counters.announced_writes += 1;
        self.entry_written(guest, gpa, size);
    }

    fn frame_written<M: TableMemory, P: MachineMap>(
        &mut self,
        guest: Guest<'_, M, P>,
        gfn: u32,
        offset: u64,
        size: u64,
    ) {
        // Copy the list first, because synchronizing an entry may free another shadow table in it.
        let mut tables = [None; SHADOWS_MAX];
        let shadows = self.store.tables_for_frame(gfn);
        let shadows = shadows.filter(|&id| self.store.table(id).role.is_guest());
        for (slot, id) in tables.iter_mut().zip(shadows) {
            *slot = Some((id, self.store.table(id).role));
        }
        for (table, role) in tables.into_iter().flatten() {
            let Some(layout) = GuestLayout::from_context(guest.context) else {
                break;
            };
            let updates_before = self.counters.updates;
            let mut entries = layout.entries(role, offset, offset + size - 1);
            if !self.is_step_enabled(Step::FollowBothHalves) {
                entries.end = entries.end.min(entries.start + 1);
            }
            if entries.is_empty() {
                continue;
            }
            for index in entries {
                let now = self.store.table(table);
                if now.live && now.role == role && self.is_step_enabled(Step::RefreshWritten) {
                    let prefetch = self.config.writes == WritePolicy::Update;
                    self.sync_entry(guest, EntryId::new(table, index), prefetch);
                }
            }
            // Do not count the write towards flooding if it updated a shadow entry. The next access
            // will not fault, so nothing would reset the count.
            if self.counters.updates == updates_before {
                self.count_write(table, role);
            }
        }
    }

    /// Counts a write to a guest table, and frees the shadow table if the count exceeds the
    /// flooding threshold.
    fn count_write(&mut self, id: TableId, role: Role) {
        let table = self.store.table_mut(id);
        if !table.live || table.role != role {
            return;
        }
        table.writes = table.writes.saturating_add(1);
        if self.config.flood_writes == 0 || table.writes <= self.config.flood_writes {
            return;
        }
        self.counters.floods += 1;
        self.zap_table(id);
    }

    fn zap_table(&mut self, id: TableId) {
        let current_root = self.current.and_then(|slot| self.roots[slot]);
        if current_root.is_some_and(|root| root.table == id) {
            return;
        }
        // Unlink all parents. Removing the last parent frees the table, unless it is also a cached
        // root.
        while self.store.table(id).parents != NONE {
            let last = self.store.next(EntryId(self.store.table(id).parents)) == NONE;
            let freed = last && self.store.table(id).roots == 0;
            self.clear(EntryId(self.store.table(id).parents));
            if freed {
                return;
            }
        }
        for slot in 0..self.roots.len() {
            if self.roots[slot].is_some_and(|root| root.table == id) {
                self.drop_root(slot);
            }
        }
    }

    /// Synchronizes one shadow entry with the guest's entry. An empty shadow entry is only filled
    /// in if `prefetch` is set.
    pub(super) fn sync_entry<M: TableMemory, P: MachineMap>(
        &mut self,
        guest: Guest<'_, M, P>,
        id: EntryId,
        prefetch: bool,
    ) {
        let old = self.store.entry(id);
        if !old.is_present() && !prefetch {
            return;
        }
        let role = self.store.table(id.table()).role;
        let level = role.level;
        let Some(layout) = GuestLayout::from_context(guest.context) else {
            return;
        };
        // An unreadable guest entry is treated as not present.
        let entry = layout.load(guest.memory, id, role).unwrap_or(0);
        let shadow = match layout.target(level, id.index(), entry) {
            Target::Page { gfn } if level == 1 => self.make_leaf_entry(guest, entry, gfn),
            // Large pages are filled by the next access.
            Target::Page { .. } => None,
            Target::Table { gfn, quadrant } => {
                let child = (gfn, Kind::Guest { quadrant });
                self.make_table_entry(guest.context, level, entry, old, child)
            }
        };
        match shadow {
            Some((shadow, target)) if level == 1 => {
                self.counters.updates += u64::from(old != shadow);
                self.set_page(id, shadow, target);
            }
            Some((shadow, _)) => self.rewrite(id, shadow),
            None if old.is_present() => {
                self.counters.zaps += 1;
                self.clear(id);
            }
            None => {}
        }
    }

    /// Builds the shadow entry for a guest PTE, and returns it with the guest frame number that it
    /// maps.
    fn make_leaf_entry<M: TableMemory, P: MachineMap>(
        &self,
        guest: Guest<'_, M, P>,
        entry: u64,
        gfn: u64,
    ) -> Option<(ShadowEntry, u32)> {
        let checked_entry = if self.is_step_enabled(Step::AccessedBeforePresent) {
            entry
        } else {
            entry | ACCESSED
        };
        // An entry without the accessed flag must fault, so that the walk sets the flag.
        if !guest.context.is_valid_and_accessed(1, checked_entry) {
            return None;
        }
        let page = Page {
            gfn: self.gfn(Gpa(gfn << 12))?,
            rights: self.writable_if_dirty(entry),
            key: guest.context.protection_key(entry),
        };
        Some((self.page_entry(guest, page)?, page.gfn))
    }

    /// Recomputes the non-leaf shadow entry `old` after the guest changed its `entry`. Returns
    /// `None` if the shadow entry must be cleared instead.
    fn make_table_entry(
        &self,
        context: &Context,
        level: u8,
        entry: u64,
        old: ShadowEntry,
        child: (u64, Kind),
    ) -> Option<(ShadowEntry, u32)> {
        if !old.is_present() || old.is_page(level) {
            return None;
        }
        let table = old.child();
        let role = self.store.table(table).role;
        let same = (u64::from(role.gfn), role.kind) == child;
        let new = ShadowEntry::table(table, entry);
        (same && context.is_valid_and_accessed(level, entry) && !self.needs_relink(old, new))
            .then_some((new, table.0))
    }

    /// Returns whether the caller must relink the child table instead of updating the entry in
    /// place. This is needed if `new` grants more than `old` while any table is out of sync,
    /// because stale entries below must not inherit the added permissions.
    pub(super) fn needs_relink(&self, old: ShadowEntry, new: ShadowEntry) -> bool {
        !self.unsync.is_empty() && !new.is_subset_of(old)
    }

    /// Synchronizes every table.
    pub(super) fn resync_all<M: TableMemory, P: MachineMap>(&mut self, guest: Guest<'_, M, P>) {
        while let Some(&id) = self.unsync.last() {
            self.resync(guest, id);
        }
    }

    /// Synchronizes all out-of-sync shadow tables for frame `gfn`.
    pub(super) fn resync_frame<M: TableMemory, P: MachineMap>(
        &mut self,
        guest: Guest<'_, M, P>,
        gfn: u32,
    ) {
        while let Some(id) = self.unsync_table(gfn) {
            self.resync(guest, id);
        }
    }

    fn unsync_table(&self, gfn: u32) -> Option<TableId> {
        let mut tables = self.store.tables_for_frame(gfn);
        tables.find(|&id| self.store.table(id).unsync)
    }

    /// Write-protects an out-of-sync guest table again, and updates its shadow entries.
    fn resync<M: TableMemory, P: MachineMap>(&mut self, guest: Guest<'_, M, P>, id: TableId) {
        let position = self.unsync.iter().rposition(|&other| other == id);
        self.unsync
            .swap_remove(position.expect("a table out of sync"));
        self.counters.resyncs += 1;
        let table = self.store.table_mut(id);
        table.unsync = false;
        let gfn = table.role.gfn;
        // Write-protect the frame first. If the table maps itself, `sync_entry` must make that
        // mapping read-only.
        self.change_protection(gfn, |frame| frame.synced_tables += 1);
        for index in 0..ENTRIES {
            self.sync_entry(guest, EntryId::new(id, index), false);
        }
    }
}

/// Maximum number of shadow tables for one guest table: one per level in long mode, or four
/// directory quadrants and two page-table quadrants in 32-bit paging.
const SHADOWS_MAX: usize = 6;
