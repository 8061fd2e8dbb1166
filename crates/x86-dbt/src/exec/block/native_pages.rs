//! Tracks guest code pages that the VMM runs natively. They are write-protected like pages with
//! decoded code, so that the VMM learns of writes by the guest kernel, devices and other vCPUs.

use rustc_hash::FxHashSet;

use crate::exec::views::Native;
use crate::memory::pages::{PAGE, PAGE_MASK};

#[derive(Default)]
pub(super) struct NativeCodePages {
    /// Page numbers of the watched code pages.
    pages: FxHashSet<u64>,
    /// Addresses of the pages that are no longer watched and have yet to be reported to the VMM.
    unwatched: Vec<u64>,
}

impl NativeCodePages {
    pub(super) fn contains(&self, page: u64) -> bool {
        self.pages.contains(&page)
    }

    /// Stops watching `page`. Returns whether it was being watched.
    pub(super) fn end(&mut self, page: u64) -> bool {
        let was_watched = self.pages.remove(&page);
        if was_watched {
            self.unwatched.push(page * PAGE);
        }
        was_watched
    }

    pub(super) fn unwatch_all(&mut self) {
        self.unwatched
            .extend(self.pages.drain().map(|page| page * PAGE));
    }
}

impl Native {
    /// Marks guest-physical pages as [code](Self::has_code) until they are next written.
    /// [`take_written_code`](Self::take_written_code) reports the written pages.
    ///
    /// Call this after [`enter`](Self::enter) and before reading the pages, and apply the
    /// [changes](Self::take_changes) before user code runs.
    pub fn watch_code_pages(&mut self, pages: &[u64]) {
        self.0.tlb.close_windows();
        for gpa in pages.iter().map(|gpa| gpa & PAGE_MASK) {
            let page = gpa / PAGE;
            if self.0.blocks.watched.pages.insert(page) && !self.0.blocks.pages.contains_key(&page)
            {
                self.0.tlb.protect(gpa);
                self.0.user.record_change(|changes| changes.code.push(gpa));
                self.0.blocks.holder.add_code_page(page);
            }
        }
        if self.0.blocks.holder.needs_sync() {
            // Synchronize with the parallel vCPUs. The caller has not read the pages yet, so there
            // is no stale code to drop.
            self.0.blocks.holder.end_run();
            self.0.begin_run();
        }
    }

    /// Returns the addresses of [watched](Self::watch_code_pages) pages that may have been written
    /// since the last call.
    pub fn take_written_code(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.0.blocks.watched.unwatched)
    }
}
