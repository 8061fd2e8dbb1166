//! A consistency checker for shadow page tables.
//!
//! The checker is slow and is meant to run after every step of a test. It inspects only the
//! engine's state and does not rely on the code that produced that state.

use super::engine::{Guest, Shadow, shift};
use super::entry::{ALL_RIGHTS, RIGHTS, ShadowEntry};
use super::layout::{GuestLayout, Target};
use super::sink::MachineMap;
use super::store::{ENTRIES, EntryId, Kind, NONE, Role, TableId};
use crate::x86::spec::{DIRTY, NO_EXECUTE, WRITE};
use crate::x86::{self, Access, AccessKind, Attributes, Privilege};
use crate::{Gpa, Gva, TableMemory};

/// A violated invariant. `table` and `index` identify the shadow entry concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// An entry is missing from its target's reverse-map list, or is in the wrong list.
    #[error("the reverse map does not match entry {index} of {table:?}")]
    ReverseMap {
        /// The shadow table that holds the entry.
        table: TableId,
        /// The index of the offending shadow entry.
        index: u32,
    },
    /// A counter does not match the entries.
    #[error("a count of {table:?} is wrong")]
    Count {
        /// The shadow table with the wrong count. If a frame's count is wrong, this is a table that
        /// shadows the frame.
        table: TableId,
    },
    /// A table is in use but unreferenced, or is free but still referenced.
    #[error("{table:?} is in use but not referenced, or referenced but not in use")]
    Unreferenced {
        /// The shadow table with the wrong references.
        table: TableId,
    },
    /// A writable entry maps a frame that is write-protected.
    #[error("entry {index} of {table:?} lets the guest write to a protected frame")]
    Writable {
        /// The shadow table that holds the entry.
        table: TableId,
        /// The index of the offending shadow entry.
        index: u32,
    },
    /// An entry maps a frame that must stay unmapped because all accesses to it are traced.
    #[error("entry {index} of {table:?} maps a frame traced for reads")]
    Traced {
        /// The shadow table that holds the entry.
        table: TableId,
        /// The index of the offending shadow entry.
        index: u32,
    },
    /// The shadow entry has a different target or more permissions than the guest's entry.
    #[error("entry {index} of {table:?} grants what the guest's does not")]
    NotSubset {
        /// The shadow table that holds the entry.
        table: TableId,
        /// The index of the offending shadow entry.
        index: u32,
    },
    /// The shadow entry's HPA differs from the one in the GPA-to-HPA map.
    #[error("entry {index} of {table:?} leads to another place in the machine")]
    Misplaced {
        /// The shadow table that holds the entry.
        table: TableId,
        /// The index of the offending shadow entry.
        index: u32,
    },
    /// A table is out of sync though its frame is also shadowed at a higher level.
    #[error("{table:?} is out of sync though another shadow relies on its frame")]
    Unsync {
        /// The out-of-sync shadow table.
        table: TableId,
    },
    /// The shadow translates an address differently from the guest's tables.
    #[error("the shadow of {gva} grants what a walk does not")]
    Translation {
        /// The mistranslated guest virtual address.
        gva: Gva,
    },
}

impl<S: super::ShadowSink> Shadow<S> {
    /// Checks all invariants of the shadow tables.
    ///
    /// An in-sync table must grant no more than the guest's table combined with the GPA-to-HPA map.
    /// Write-protected frames must not be writable, and frames traced for reads must not be mapped.
    /// The reverse map must be exact, and no table may be leaked.
    ///
    /// # Errors
    ///
    /// Returns a violated invariant.
    pub fn check<M: TableMemory, P: MachineMap>(
        &self,
        guest: Guest<'_, M, P>,
    ) -> Result<(), Violation> {
        self.check_lists()?;
        self.check_frames()?;
        for table in self.store.live_tables() {
            self.check_table(table)?;
            for entry in self.store.present_entries(table) {
                self.check_entry(guest, entry)?;
            }
        }
        Ok(())
    }

    /// Checks that the shadow tables grant no more access to `gva` than the guest's tables do. This
    /// must hold once the guest has flushed the address from its TLB.
    ///
    /// # Errors
    ///
    /// Returns [`Violation::Translation`].
    pub fn check_address<M: TableMemory, P: MachineMap>(
        &self,
        guest: Guest<'_, M, P>,
        gva: Gva,
    ) -> Result<(), Violation> {
        let Some(shadow) = self.lookup(gva) else {
            return Ok(());
        };
        // A supervisor read with EFLAGS.AC set passes SMAP. The page's permissions are compared
        // separately below.
        let read = Access::new(AccessKind::Read, Privilege::Supervisor).with_ac(true);
        let result = x86::probe(guest.memory, guest.context, gva, read, &mut ());
        let allowed = result.is_ok_and(|guest_page| {
            let has = |is_correct| guest_page.attributes.contains(is_correct);
            let block = guest.map.block(guest_page.gpa);
            let expected_hpa = block.map(|block| block.frame.0 | gva.0 & 0xfff);
            expected_hpa == Some(shadow.hpa.0)
                && (!shadow.writable || has(Attributes::WRITE | Attributes::DIRTY))
                && (!shadow.user || has(Attributes::USER))
                && (!shadow.executable || has(Attributes::EXECUTE))
                && shadow.key == guest_page.key
        });
        if allowed {
            Ok(())
        } else {
            Err(Violation::Translation { gva })
        }
    }

    /// Checks that every present entry is in its target's reverse-map list, and that the lists
    /// contain nothing else.
    fn check_lists(&self) -> Result<(), Violation> {
        let tables = self.store.live_tables();
        let present: usize = tables
            .map(|table| self.store.present_entries(table).count())
            .sum();
        let mut listed = 0;
        for gfn in 0..self.store.frame_count() {
            listed += self.check_list(self.store.frame(gfn).rmap_head, gfn, true)?;
            if gfn % ENTRIES == 0 {
                listed += self.check_list(self.store.region(gfn).rmap_head, gfn / ENTRIES, true)?;
            }
        }
        for table in self.store.live_tables() {
            listed += self.check_list(self.store.table(table).parents, table.0, false)?;
        }
        if listed == present {
            Ok(())
        } else {
            Err(Violation::ReverseMap {
                table: TableId(NONE),
                index: 0,
            })
        }
    }

    fn check_list(&self, head: u32, target: u32, pages: bool) -> Result<usize, Violation> {
        let mut count = 0;
        for id in self.store.list(head) {
            let table = self.store.table(id.table());
            let entry = self.store.entry(id);
            let right_kind = entry.is_present() && entry.is_page(table.role.level) == pages;
            // A list that is longer than the total number of entries must contain a cycle.
            let has_cycle = count > self.store.tables_max() as usize * ENTRIES as usize;
            if !table.live || !right_kind || self.store.target(id) != target || has_cycle {
                return Err(reverse_map_violation(id));
            }
            count += 1;
        }
        Ok(count)
    }

    fn check_frames(&self) -> Result<(), Violation> {
        let mut protected = 0;
        for gfn in 0..self.store.frame_count() {
            let frame = self.store.frame(gfn);
            let synced = self.store.tables_for_frame(gfn).filter(|&id| {
                let table = self.store.table(id);
                table.live && table.role.is_guest() && !table.unsync
            });
            if synced.count() != usize::from(frame.synced_tables) {
                let table = TableId(frame.tables);
                return Err(Violation::Count { table });
            }
            protected += u32::from(frame.is_write_protected());
            if gfn % ENTRIES == ENTRIES - 1 || gfn + 1 == self.store.frame_count() {
                if protected != u32::from(self.store.region(gfn).protected) {
                    let table = TableId(frame.tables);
                    return Err(Violation::Count { table });
                }
                protected = 0;
            }
        }
        Ok(())
    }

    fn check_table(&self, id: TableId) -> Result<(), Violation> {
        let table = self.store.table(id);
        let roots = self.roots.iter().flatten();
        let root_count = roots.filter(|root| root.table == id).count();
        if root_count != usize::from(table.roots) {
            return Err(Violation::Count { table: id });
        }
        let referenced = table.parents != NONE || table.roots != 0;
        let is_listed = self
            .store
            .tables_for_frame(table.role.gfn)
            .any(|other| other == id);
        if !referenced || !is_listed {
            return Err(Violation::Unreferenced { table: id });
        }
        if table.unsync != self.unsync.contains(&id) {
            return Err(Violation::Count { table: id });
        }
        let has_synced_shadow = self.store.frame(table.role.gfn).synced_tables != 0;
        if table.unsync && (has_synced_shadow || table.role.level != 1) {
            return Err(Violation::Unsync { table: id });
        }
        Ok(())
    }

    fn check_entry<M: TableMemory, P: MachineMap>(
        &self,
        guest: Guest<'_, M, P>,
        id: EntryId,
    ) -> Result<(), Violation> {
        let table = self.store.table(id.table());
        let entry = self.store.entry(id);
        if entry.is_page(table.role.level) {
            self.check_protection(id)?;
            self.check_host_address(guest, id)?;
        } else if !self.store.table(entry.child()).live || entry.child().0 != self.store.target(id)
        {
            return Err(Violation::Unreferenced {
                table: entry.child(),
            });
        }
        let is_consistent = match table.role.kind {
            Kind::Direct { key } => self.matches_large_page(id, table.role, key),
            Kind::Pdpt { .. } => self.matches_pdpte(guest, id, table.role),
            // An out-of-sync table may be stale until the guest flushes its TLB.
            Kind::Guest { .. } if table.unsync => true,
            Kind::Guest { .. } => self.matches_guest_entry(guest, id, table.role),
        };
        if is_consistent {
            Ok(())
        } else {
            Err(Violation::NotSubset {
                table: id.table(),
                index: id.index(),
            })
        }
    }

    fn check_protection(&self, id: EntryId) -> Result<(), Violation> {
        let (table, index) = (id.table(), id.index());
        let writable = self.store.entry(id).is_writable();
        for gfn in self.mapped_frames(id) {
            let frame = self.store.frame(gfn);
            if frame.access_traces != 0 {
                return Err(Violation::Traced { table, index });
            }
            if writable && frame.is_write_protected() {
                return Err(Violation::Writable { table, index });
            }
        }
        Ok(())
    }

    fn mapped_frames(&self, id: EntryId) -> core::ops::Range<u32> {
        let target = self.store.target(id);
        match self.store.table(id.table()).role.level {
            1 => target..target + 1,
            _ => target * ENTRIES..(target + 1) * ENTRIES,
        }
    }

    fn check_host_address<M, P: MachineMap>(
        &self,
        guest: Guest<'_, M, P>,
        id: EntryId,
    ) -> Result<(), Violation> {
        let entry = self.store.entry(id);
        let frames = self.mapped_frames(id);
        let first = frames.start;
        let is_correct = frames.into_iter().all(|gfn| {
            let block = guest.map.block(Gpa(u64::from(gfn) << 12));
            block.is_some_and(|block| {
                block.frame.0 == entry.frame().0 + (u64::from(gfn - first) << 12)
                    && (!entry.is_writable() || block.writable)
            })
        });
        if is_correct {
            Ok(())
        } else {
            Err(Violation::Misplaced {
                table: id.table(),
                index: id.index(),
            })
        }
    }

    /// Checks that an entry of a split large page has the right frame and protection key.
    fn matches_large_page(&self, id: EntryId, role: Role, key: u8) -> bool {
        let entry = self.store.entry(id);
        let gfn = role.gfn + id.index() * frames(role.level);
        if entry.is_page(role.level) {
            self.mapped_frames(id).start == gfn && entry.key() == key
        } else {
            self.is_split_large_page(entry, gfn, role.level, key)
        }
    }

    fn is_split_large_page(&self, entry: ShadowEntry, gfn: u32, level: u8, key: u8) -> bool {
        self.store.table(entry.child()).role
            == Role {
                gfn,
                level: level - 1,
                kind: Kind::Direct { key },
            }
    }

    /// Checks that a shadow PDPTE references a page directory. In the current root, this must be
    /// the directory that the guest's registers select.
    fn matches_pdpte<M, P>(&self, guest: Guest<'_, M, P>, id: EntryId, role: Role) -> bool {
        let entry = self.store.entry(id);
        let current_root = self.current.and_then(|slot| self.roots[slot]);
        let matches_registers = current_root.is_none_or(|root| root.table != id.table())
            || self.references_table(
                entry,
                GuestLayout::from_context(guest.context)
                    .and_then(|layout| layout.pdpte_target(role, id.index())),
            );
        let child = self.store.table(entry.child()).role;
        !entry.is_page(role.level)
            && child.is_guest()
            && child.level == role.level - 1
            && matches_registers
    }

    /// Checks that a shadow entry has the guest entry's target and no additional permissions.
    fn matches_guest_entry<M: TableMemory, P>(
        &self,
        guest: Guest<'_, M, P>,
        id: EntryId,
        role: Role,
    ) -> bool {
        let Some(layout) = GuestLayout::from_context(guest.context) else {
            return false;
        };
        let Ok(guest_entry) = layout.load(guest.memory, id, role) else {
            return false;
        };
        let shadow_entry = self.store.entry(id);
        let target = layout.target(role.level, id.index(), guest_entry);
        let mut rights = guest_entry;
        if matches!(target, Target::Page { .. }) && guest_entry & DIRTY == 0 {
            rights &= !WRITE;
        }
        let excess_rights = (shadow_entry.bits() ^ NO_EXECUTE) & RIGHTS & !(rights ^ NO_EXECUTE);
        if excess_rights != 0 || !guest.context.is_valid_and_accessed(role.level, guest_entry) {
            return false;
        }
        match target {
            Target::Table { .. } => {
                !shadow_entry.is_page(role.level)
                    && self.store.table(shadow_entry.child()).role.level == role.level - 1
                    && self.references_table(shadow_entry, Some(target))
            }
            Target::Page { gfn } => {
                let key = guest.context.protection_key(guest_entry);
                if shadow_entry.is_page(role.level) {
                    u64::from(self.mapped_frames(id).start) == gfn && shadow_entry.key() == key
                } else {
                    u32::try_from(gfn).is_ok_and(|gfn| {
                        self.is_split_large_page(shadow_entry, gfn, role.level, key)
                    })
                }
            }
        }
    }
}

fn reverse_map_violation(id: EntryId) -> Violation {
    Violation::ReverseMap {
        table: id.table(),
        index: id.index(),
    }
}

/// Returns the number of frames covered by one entry at `level`.
fn frames(level: u8) -> u32 {
    1 << (shift(level) - 12)
}

const _: () = assert!(ALL_RIGHTS & !RIGHTS == 0);
