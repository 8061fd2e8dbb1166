//! Invalidates decoded code when any vCPU overwrites it.

use std::sync::atomic::{Ordering, fence};

use crate::exec::Cpu;
use crate::exec::events::EVENT_BREAK;
use crate::memory::code_pages::Invalidations;
use crate::memory::pages::{PAGE, split_by_page};

impl Cpu {
    /// Invalidates decoded code in the written range. Call this after every write to RAM for which
    /// the TLB had no write tag.
    pub(crate) fn code_written(&mut self, gpa: u64, len: u64) {
        if self.shadow_paging.is_some() {
            self.shadow_written(gpa, len);
        }
        self.ram_written(gpa, len);
    }

    /// Like `code_written`, but does not notify the shadow paging engine. Device writes use this
    /// too.
    #[inline]
    pub(crate) fn ram_written(&mut self, gpa: u64, len: u64) {
        if self.observers.paging.has(gpa) {
            self.notify_observer(|observer, context| observer.written(context, gpa, len));
        }
        for (at, part) in split_by_page(gpa, len) {
            if self.blocks.has_code(at) {
                self.stats.traced_writes += 1;
                self.blocks.holder.notify_written(at, part);
                let before = self.stats.blocks_invalidated;
                self.drop_code(at, part);
                if self.stats.blocks_invalidated != before {
                    self.blocks.overwritten = at;
                } else if self.permits_windows(at) {
                    self.blocks.writes_beside_code += 1;
                }
            }
        }
        self.stop_if_sync_needed();
    }

    /// Drops the code decoded from `[gpa, gpa + len)`, all on one page.
    pub(super) fn drop_code(&mut self, gpa: u64, len: u64) {
        let removed = self.blocks.invalidate(gpa, len);
        self.refresh_copy(gpa, len);
        self.stats.blocks_invalidated += removed.len() as u64;
        for unit in removed.iter().flat_map(|block| block.units()) {
            self.translator.detach(&mut self.tlb.frame, unit);
        }
        if !removed.is_empty() {
            // The gaps have grown, and a page without code can get a write tag again.
            self.tlb.close_windows();
            // The running block may be among the dropped ones.
            self.events |= EVENT_BREAK;
        }
    }

    /// Applies the code invalidations that other vCPUs have queued since this vCPU last ran. Call
    /// this before running guest code.
    #[inline]
    pub(crate) fn apply_pending_invalidations(&mut self) {
        if let Some(invalidations) = self.blocks.holder.take_invalidations() {
            self.apply_invalidations(&invalidations);
        }
    }

    /// Picks up code modifications made by other vCPUs. Call this before each run.
    pub(crate) fn begin_run(&mut self) {
        // Another vCPU may have been created since shadow paging was enabled.
        self.assert_can_shadow(&self.ram);
        self.blocks.holder.begin_run();
        self.tlb.close_windows();
        self.apply_pending_invalidations();
        if self.ram.is_compared_each_run {
            self.revalidate_pages();
        }
    }

    /// Publishes this vCPU's code modifications to the vCPUs that run in parallel. Call this after
    /// each run.
    #[inline]
    pub(crate) fn end_run(&mut self) {
        for page in self.blocks.holder.end_run() {
            self.drop_code(page * PAGE, PAGE);
        }
    }

    /// Issues the memory barrier of a serializing instruction, so that other vCPUs see all earlier
    /// stores before the next load. Linux relies on this barrier when it switches address spaces.
    #[inline]
    pub(crate) fn serialize(&self) {
        if self.ram.is_parallel() {
            fence(Ordering::SeqCst);
        }
    }

    /// Returns whether another thread wants the run to end.
    #[inline]
    pub(crate) fn is_kicked(&self) -> bool {
        self.tlb.frame.kicker().is_kicked()
    }

    /// Returns whether another thread has kicked the vCPU, and clears the kick.
    #[inline]
    pub(crate) fn take_kick(&self) -> bool {
        let is_kicked = self.is_kicked();
        if is_kicked {
            self.tlb.frame.kicker().clear();
        }
        is_kicked
    }

    #[inline(never)]
    fn apply_invalidations(&mut self, invalidations: &Invalidations) {
        if invalidations.everything {
            self.flush_code();
        }
        if invalidations.everything || invalidations.all_protected {
            self.tlb.protect_all();
            self.user.record_change(|changes| changes.everything = true);
        }
        for &page in &invalidations.protected {
            self.tlb.protect(page);
            self.user.record_change(|changes| changes.code.push(page));
        }
        for &(gpa, len) in &invalidations.written {
            for (at, part) in split_by_page(gpa, len) {
                self.drop_code(at, part);
            }
        }
    }

    /// Drops all decoded and translated code.
    pub(crate) fn flush_code(&mut self) {
        self.blocks.clear();
        self.flush_translations();
        self.events |= EVENT_BREAK;
    }
}
