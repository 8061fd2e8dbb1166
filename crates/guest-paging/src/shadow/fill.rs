//! Installs shadow entries after a fault, and frees unused shadow tables.

use super::engine::{Cause, Guest, Shadow, Step, index, shift};
use super::entry::{ALL_RIGHTS, ShadowEntry};
use super::layout::GuestLayout;
use super::path::Path;
use super::sink::{MachineMap, ShadowSink};
use super::store::{ENTRIES, EntryId, Kind, NONE, Role, TableId};
use crate::x86::spec::{DIRTY, WRITE};
use crate::x86::{Access, AccessKind, Attributes, Translation};
use crate::{Gpa, Gva, TableMemory};

/// A page mapped by the guest.
#[derive(Clone, Copy, Debug)]
pub(super) struct Page {
    pub(super) gfn: u32,
    /// The permissions in page-table entry format. The writable bit is only set if the guest's leaf
    /// is dirty.
    pub(super) rights: u64,
    pub(super) key: u8,
}

impl<S: ShadowSink> Shadow<S> {
    /// Installs the shadow entries that are needed to translate `gva`. Returns an error if the
    /// access must be emulated instead.
    pub(super) fn fill<M: TableMemory, P: MachineMap>(
        &mut self,
        guest: Guest<'_, M, P>,
        gva: Gva,
        access: Access,
        translation: &Translation,
        path: &Path,
    ) -> Result<(), Cause> {
        let layout = GuestLayout::from_context(guest.context).ok_or(Cause::Unshadowed)?;
        let root = self.root_for(guest)?;
        let (top, leaf) = (layout.top_level(), path.leaf_level());
        if (leaf..=top).any(|level| self.gfn(path.table(level)).is_none()) {
            return Err(Cause::TableOutside);
        }
        let gfn = self.gfn(translation.gpa).ok_or(Cause::Device)?;
        let block = guest.map.block(translation.gpa).ok_or(Cause::Device)?;
        // Reclaim first, so that no table on the path is evicted while it is being linked.
        self.reclaim_tables();
        let table = self.descend(guest, gva, root, path, layout);
        if self.store.frame(gfn).access_traces != 0 && self.is_step_enabled(Step::HideTraced) {
            return Err(Cause::Trace);
        }
        if access.kind == AccessKind::Write {
            if !block.writable {
                return Err(Cause::ReadOnly);
            }
            // If the page or its key forbids writes, the guest's walk only succeeded because CR0.WP
            // is clear. The shadow tables are used with CR0.WP set, so retrying the write would
            // fault forever.
            if !translation.attributes.contains(Attributes::WRITE)
                || guest.context.key_disables_writes(translation)
            {
                return Err(Cause::WriteProtectOff);
            }
            self.try_unsync(gfn)?;
        }
        let page = Page {
            gfn,
            rights: self.writable_if_dirty(path.entry(leaf)),
            key: translation.key,
        };
        self.fill_page(guest, gva, table, leaf, page);
        self.counters.fills += 1;
        Ok(())
    }

    fn root_for<M, P>(&self, guest: Guest<'_, M, P>) -> Result<TableId, Cause> {
        let slot = self.current.ok_or(Cause::TableOutside)?;
        let root = self.roots[slot].expect("the root in force");
        let loaded = guest.context.root().0 >> 12;
        let role = self.store.table(root.table).role;
        assert_eq!(u64::from(role.gfn), loaded, "CR3 changed without a switch");
        Ok(root.table)
    }

    /// Clears the writable bit if the guest's leaf is clean. The first write then faults, which
    /// lets the engine set the guest's dirty flag.
    pub(super) fn writable_if_dirty(&self, leaf: u64) -> u64 {
        if leaf & DIRTY != 0 || !self.is_step_enabled(Step::DirtyBeforeWritable) {
            leaf
        } else {
            leaf & !WRITE
        }
    }

    /// Links shadow tables from the root down to the level of the guest's leaf, and returns the
    /// last table.
    fn descend<M: TableMemory, P: MachineMap>(
        &mut self,
        guest: Guest<'_, M, P>,
        gva: Gva,
        root: TableId,
        path: &Path,
        layout: GuestLayout,
    ) -> TableId {
        let mut table = root;
        // The guest still uses this frame as a page table, so reset its write-flooding count.
        self.store.table_mut(table).writes = 0;
        let top = self.store.table(root).role.level;
        for level in (path.leaf_level() + 1..=top).rev() {
            let child = Role {
                gfn: self
                    .gfn(path.table(level - 1))
                    .expect("checked by the caller"),
                level: level - 1,
                kind: Kind::Guest {
                    quadrant: layout.quadrant(gva, level - 1),
                },
            };
            let rights =
                if level <= layout.top_level() && self.is_step_enabled(Step::RightsOfTables) {
                    path.entry(level)
                } else {
                    ALL_RIGHTS
                };
            let id = EntryId::new(table, index(gva, level));
            table = self.link(guest, id, child, rights);
            self.store.table_mut(table).writes = 0;
        }
        table
    }

    /// Maps a guest page whose leaf is at `level`. A large page is split if it cannot be mapped by
    /// one shadow entry.
    fn fill_page<M: TableMemory, P: MachineMap>(
        &mut self,
        guest: Guest<'_, M, P>,
        gva: Gva,
        mut table: TableId,
        mut level: u8,
        mut page: Page,
    ) {
        let guest_level = level;
        loop {
            let id = EntryId::new(table, index(gva, level));
            if level == 1 {
                if let Some(entry) = self.page_entry(guest, page) {
                    self.set_page(id, entry, page.gfn);
                }
                break;
            }
            if let Some(entry) = self.large_entry(guest, level, page) {
                self.set_page(id, entry, page.gfn / ENTRIES);
                return;
            }
            let frames = 1 << (shift(level) - 12);
            let child = Role {
                gfn: page.gfn & !(frames - 1),
                level: level - 1,
                kind: Kind::Direct { key: page.key },
            };
            table = self.link(guest, id, child, page.rights);
            // The parent entry enforces the guest's permissions, so all mappings of this large page
            // can share the child table.
            page.rights = ALL_RIGHTS;
            level -= 1;
        }
        if guest_level != 1 {
            self.counters.splinters += 1;
        }
    }

    /// Builds the shadow PTE for a page, read-only if its frame is write-protected. Returns `None`
    /// if every access must trap.
    pub(super) fn page_entry<M, P: MachineMap>(
        &self,
        guest: Guest<'_, M, P>,
        page: Page,
    ) -> Option<ShadowEntry> {
        let frame = self.store.frame(page.gfn);
        if frame.access_traces != 0 && self.is_step_enabled(Step::HideTraced) {
            return None;
        }
        let block = guest.map.block(Gpa(u64::from(page.gfn) << 12))?;
        let protected = frame.is_write_protected() && self.is_step_enabled(Step::ProtectFill);
        let rights = if block.writable && !protected {
            page.rights
        } else {
            page.rights & !WRITE
        };
        Some(ShadowEntry::page(block.frame, rights, page.key, false))
    }

    /// Builds a 2 MiB shadow leaf. Returns `None` if the page has to be split instead.
    fn large_entry<M, P: MachineMap>(
        &self,
        guest: Guest<'_, M, P>,
        level: u8,
        page: Page,
    ) -> Option<ShadowEntry> {
        let first = page.gfn & !(ENTRIES - 1);
        let is_in_range = first + ENTRIES <= self.store.frame_count();
        let protected = self.store.region(page.gfn).protected != 0
            && self.is_step_enabled(Step::SplinterProtected);
        if level != 2 || !self.config.large_pages || !is_in_range || protected {
            return None;
        }
        let block = guest.map.block(Gpa(u64::from(first) << 12))?;
        let rights = if block.writable {
            page.rights
        } else {
            page.rights & !WRITE
        };
        block
            .large
            .then(|| ShadowEntry::page(block.frame, rights, page.key, true))
    }

    /// Points entry `id` at the shadow table for `role`, creating the table if necessary.
    fn link<M: TableMemory, P: MachineMap>(
        &mut self,
        guest: Guest<'_, M, P>,
        id: EntryId,
        role: Role,
        rights: u64,
    ) -> TableId {
        let has_pdptes = self.store.table(id.table()).role.has_pdptes();
        let entry_for = |child| match has_pdptes {
            true => ShadowEntry::pdpte(child),
            false => ShadowEntry::table(child, rights),
        };
        let old = self.store.entry(id);
        if old.is_present() && !old.is_page(role.level + 1) {
            let child = old.child();
            let needs_relink = role.is_guest() && self.needs_relink(old, entry_for(child));
            if self.store.table(child).role == role && !needs_relink {
                self.rewrite(id, entry_for(child));
                return child;
            }
        }
        if old.is_present() {
            self.clear(id);
        }
        let child = self.get_or_create_table(guest, role);
        let entry = entry_for(child);
        self.store.insert(id, entry, child.0);
        self.write_entry(id, entry);
        self.counters.links += 1;
        child
    }

    /// Installs a leaf entry at `id`. `target` is the number of the guest frame or 2 MiB region.
    pub(super) fn set_page(&mut self, id: EntryId, entry: ShadowEntry, target: u32) {
        let level = self.store.table(id.table()).role.level;
        let old = self.store.entry(id);
        if old.is_page(level) && self.store.target(id) == target {
            self.rewrite(id, entry);
            return;
        }
        if old.is_present() {
            self.clear(id);
        }
        self.store.insert(id, entry, target);
        self.write_entry(id, entry);
    }

    /// Changes the permissions or the host address of a present entry.
    pub(super) fn rewrite(&mut self, id: EntryId, entry: ShadowEntry) {
        let old = self.store.entry(id);
        if old == entry {
            return;
        }
        // Added permissions need no flush: a stale TLB entry only causes a spurious fault.
        if !old.is_subset_of(entry) {
            self.queue_entry_flush(id);
        }
        self.store.rewrite(id, entry);
        self.write_entry(id, entry);
    }

    /// Clears a present entry. Frees the child table if the entry held the last reference to it.
    pub(super) fn clear(&mut self, id: EntryId) {
        self.queue_entry_flush(id);
        let level = self.store.table(id.table()).role.level;
        let old = self.store.remove(id);
        self.write_entry(id, ShadowEntry::ABSENT);
        if !old.is_page(level) {
            self.free_orphan(old.child());
        }
    }

    /// Finds or creates the shadow table for `role`, and synchronizes it.
    ///
    /// The table is about to become reachable at new addresses. The guest does not have to flush
    /// its TLB for newly mapped addresses, so the table must not contain stale entries.
    pub(super) fn get_or_create_table<M: TableMemory, P: MachineMap>(
        &mut self,
        guest: Guest<'_, M, P>,
        role: Role,
    ) -> TableId {
        let found = self.store.find(role);
        if role.is_guest() && self.is_step_enabled(Step::ResyncOnLink) {
            if found.is_some() && role.level > 1 {
                // Linking an existing directory also exposes its descendants. Searching for them
                // could take too long, because a guest can create millions of paths. Synchronize
                // all tables instead.
                self.resync_all(guest);
            } else {
                self.resync_frame(guest, role.gfn);
            }
        }
        found.unwrap_or_else(|| self.create(role))
    }

    fn create(&mut self, role: Role) -> TableId {
        let table = self.store.create(role);
        if role.is_guest() {
            self.change_protection(role.gfn, |frame| frame.synced_tables += 1);
        }
        table
    }

    /// Frees the table if no entry or root references it, and recursively frees any children that
    /// become unreferenced. The recursion depth is bounded by the number of levels.
    pub(super) fn free_orphan(&mut self, id: TableId) {
        let table = *self.store.table(id);
        if table.parents != NONE || table.roots != 0 || !self.is_step_enabled(Step::FreeOrphan) {
            return;
        }
        self.clear_table(id);
        if table.unsync {
            self.unsync.retain(|&other| other != id);
        } else if table.role.is_guest() {
            self.change_protection(table.role.gfn, |frame| frame.synced_tables -= 1);
        }
        self.store.release(id);
    }

    /// Clears all entries of a table.
    pub(super) fn clear_table(&mut self, id: TableId) {
        for index in 0..ENTRIES {
            if self.store.table(id).present == 0 {
                break;
            }
            let entry = EntryId::new(id, index);
            if self.store.entry(entry).is_present() {
                self.clear(entry);
            }
        }
    }
}
