//! Write protection of guest page tables, and traces (watchpoints) on guest frames.

use core::ops::Range;

use super::engine::{Cause, Shadow, Step};
use super::policy::SyncPolicy;
use super::sink::ShadowSink;
use super::store::{EntryId, Frame, NONE, TableId};
use crate::Gpa;

/// The kind of a trace (watchpoint), which selects the accesses to a page that cause an exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Trace {
    /// Reads, writes and fetches exit. The page is left unmapped.
    ReadWrite,
    /// Only writes exit. The page is mapped read-only.
    Write,
}

/// Why a range cannot be traced or untraced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum TraceError {
    /// The range exceeds [`Config::frames`](super::Config::frames), beyond which all accesses are
    /// emulated anyway.
    #[error("cannot trace {0}: it is above the configured frame limit")]
    Outside(Gpa),
    /// A page has the maximum of 65,535 traces of this kind.
    #[error("too many traces on the page at {0}")]
    TooMany(Gpa),
    /// There is no trace of this kind to remove.
    #[error("no trace of the kind on the page at {0}")]
    NotTraced(Gpa),
}

impl<S: ShadowSink> Shadow<S> {
    /// Adds a trace (watchpoint) to every page that overlaps `range`. Traces are reference-counted,
    /// so each call needs a matching `untrace`.
    ///
    /// # Errors
    ///
    /// Fails if the range exceeds guest memory or a page has too many traces. No traces are added
    /// in that case.
    pub fn trace(&mut self, range: Range<Gpa>, kind: Trace) -> Result<(), TraceError> {
        let pages = self.pages(&range)?;
        // Check all pages first, so that an error leaves the traces unchanged.
        for gfn in pages.clone() {
            if *traces(self.store.frame_mut(gfn), kind) == u16::MAX {
                return Err(TraceError::TooMany(Gpa(u64::from(gfn) << 12)));
            }
        }
        for gfn in pages {
            self.change_protection(gfn, |frame| *traces(frame, kind) += 1);
            if kind == Trace::ReadWrite {
                self.unmap(gfn);
            }
        }
        self.flush();
        Ok(())
    }

    /// Removes one trace from every page that overlaps `range`. The shadow entries for these pages
    /// are restored on the next access.
    ///
    /// # Errors
    ///
    /// Fails if the range exceeds guest memory or a page has no trace of this kind. No traces are
    /// removed in that case.
    pub fn untrace(&mut self, range: Range<Gpa>, kind: Trace) -> Result<(), TraceError> {
        let pages = self.pages(&range)?;
        for gfn in pages.clone() {
            if *traces(self.store.frame_mut(gfn), kind) == 0 {
                return Err(TraceError::NotTraced(Gpa(u64::from(gfn) << 12)));
            }
        }
        for gfn in pages {
            self.change_protection(gfn, |frame| *traces(frame, kind) -= 1);
        }
        Ok(())
    }

    /// Removes all shadow mappings of the pages in `range`. Call this before the host moves a page,
    /// swaps it out or makes it read-only.
    pub fn invalidate_gpa_range(&mut self, range: Range<Gpa>) {
        // Frames above the limit are never mapped.
        let end = range
            .end
            .min(Gpa(u64::from(self.store.frame_count()) << 12));
        if let Ok(pages) = self.pages(&(range.start..end))
            && self.is_step_enabled(Step::ForgetMoved)
        {
            for gfn in pages {
                self.unmap(gfn);
            }
        }
        self.flush();
    }

    /// Returns whether writes to the page that contains `gpa` cause an exit. This is true for
    /// traced pages and for guest page tables that are in sync. After writing to such a page on the
    /// guest's behalf, the VMM must call [`entry_written`](Self::entry_written).
    pub fn is_write_protected(&self, gpa: Gpa) -> bool {
        self.gfn(gpa)
            .is_some_and(|gfn| self.store.frame(gfn).is_write_protected())
    }

    fn pages(&self, range: &Range<Gpa>) -> Result<Range<u32>, TraceError> {
        let first = range.start.0 >> 12;
        let end = range.end.0.div_ceil(4096);
        let frames = u64::from(self.store.frame_count());
        if end > frames {
            return Err(TraceError::Outside(Gpa(frames << 12)));
        }
        let number = |page: u64| u32::try_from(page).expect("at most the count of frames");
        Ok(number(first.min(end))..number(end))
    }

    /// Tries to make a frame writable by marking its shadow tables out of sync. Fails if the frame
    /// is traced, is a table above level 1, or the policy forbids unsynchronized tables.
    pub(super) fn try_unsync(&mut self, gfn: u32) -> Result<(), Cause> {
        let frame = self.store.frame(gfn);
        if !self.is_step_enabled(Step::ProtectFill) {
            return Ok(());
        }
        if frame.write_traces != 0 || frame.access_traces != 0 {
            return Err(Cause::Trace);
        }
        if frame.synced_tables == 0 {
            return Ok(());
        }
        let mut synced = self
            .store
            .tables_for_frame(gfn)
            .filter(|&id| self.is_in_sync(id));
        let is_directory = synced.any(|id| self.store.table(id).role.level != 1);
        drop(synced);
        if is_directory || self.config.sync == SyncPolicy::WriteProtect {
            return Err(Cause::GuestTable);
        }
        while let Some(table) = self.synced_table(gfn) {
            self.store.table_mut(table).unsync = true;
            self.unsync.push(table);
            self.counters.unsyncs += 1;
            self.change_protection(gfn, |frame| frame.synced_tables -= 1);
        }
        Ok(())
    }

    fn is_in_sync(&self, id: TableId) -> bool {
        let table = self.store.table(id);
        table.role.is_guest() && !table.unsync
    }

    fn synced_table(&self, gfn: u32) -> Option<TableId> {
        self.store
            .tables_for_frame(gfn)
            .find(|&id| self.is_in_sync(id))
    }

    /// Applies `change` to a frame's trace and table counts. Write-protects its existing mappings
    /// if the frame becomes protected.
    pub(super) fn change_protection(&mut self, gfn: u32, change: impl FnOnce(&mut Frame)) {
        let frame = self.store.frame_mut(gfn);
        let before = frame.is_write_protected();
        change(frame);
        match (before, frame.is_write_protected()) {
            (false, true) => {
                self.store.region_mut(gfn).protected += 1;
                // A large mapping would bypass the protection of this 4 KiB frame.
                self.zap_large_mappings(gfn);
                if self.is_step_enabled(Step::ProtectNewTable) {
                    self.protect(gfn);
                }
            }
            (true, false) => self.store.region_mut(gfn).protected -= 1,
            _ => {}
        }
    }

    fn protect(&mut self, gfn: u32) {
        let mut next = self.store.frame(gfn).rmap_head;
        while next != NONE {
            let id = EntryId(next);
            next = self.store.next(id);
            let entry = self.store.entry(id);
            if entry.is_writable() {
                self.rewrite(id, entry.read_only());
                self.counters.protections += 1;
            }
        }
    }

    /// Clears every entry that maps the frame.
    fn unmap(&mut self, gfn: u32) {
        self.zap_large_mappings(gfn);
        while self.store.frame(gfn).rmap_head != NONE {
            self.clear(EntryId(self.store.frame(gfn).rmap_head));
            self.counters.protections += 1;
        }
    }

    /// Clears every large shadow mapping that contains the frame. While the frame is protected,
    /// later faults map the region with 4 KiB pages.
    fn zap_large_mappings(&mut self, gfn: u32) {
        while self.store.region(gfn).rmap_head != NONE
            && self.is_step_enabled(Step::SplinterProtected)
        {
            self.clear(EntryId(self.store.region(gfn).rmap_head));
            self.counters.protections += 1;
        }
    }
}

fn traces(frame: &mut Frame, kind: Trace) -> &mut u16 {
    match kind {
        Trace::ReadWrite => &mut frame.access_traces,
        Trace::Write => &mut frame.write_traces,
    }
}
