//! Copy-on-write checkpoints of RAM.
//!
//! A checkpoint write-protects all pages in all TLBs. The first write to a page then takes the slow
//! path, which copies the page and makes its TLB entry writable. Later writes cost nothing extra.
//!
//! Restoring a checkpoint keeps the copies, because the next run is likely to need them again. A
//! fuzzer that writes the same pages in every run therefore takes the slow path only once per page.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashSet;

use super::page_copy_pool::PageCopyPool;
use super::pages::{PAGE, split_by_page};
use super::ram::Regions;

/// Identifies a saved state of RAM that can be [restored](crate::Ram::restore) later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Checkpoint(u64);

/// A restore frees the copies of unchanged pages if they outnumber the changed pages by more than
/// this.
const UNUSED_COPIES_MAX: usize = 64;

/// The old contents of the pages that have been written since each checkpoint.
pub(crate) struct UndoLog {
    regions: Regions,
    is_active: AtomicBool,
    /// Bitmap of the pages that the latest checkpoint has a copy of, indexed by page
    /// [number](Regions::number).
    copied: Box<[AtomicU64]>,
    log: Mutex<Log>,
}

#[derive(Default)]
struct Log {
    /// The checkpoints, oldest first.
    checkpoints: Vec<CheckpointPages>,
    /// The number of checkpoints ever made.
    created_count: u64,
    copies: PageCopyPool,
}

/// A checkpoint, and the pages that were first written between it and the next.
struct CheckpointPages {
    checkpoint: Checkpoint,
    pages: Vec<PageCopy>,
}

/// A copy of a page.
#[derive(Clone, Copy)]
struct PageCopy {
    gpa: u64,
    copy: u32,
}

impl Log {
    fn position(&self, checkpoint: Checkpoint) -> Option<usize> {
        let found = (self.checkpoints).binary_search_by_key(&checkpoint, |entry| entry.checkpoint);
        found.ok()
    }

    /// Merges all later checkpoints into checkpoint `at`, keeping the oldest copy of each page.
    fn merge_after(&mut self, at: usize) {
        let later = self.checkpoints.split_off(at + 1);
        if later.is_empty() {
            return;
        }
        let pages = &mut self.checkpoints[at].pages;
        let mut seen: FxHashSet<u64> = pages.iter().map(|copied| copied.gpa).collect();
        for copied in later.into_iter().flat_map(|segment| segment.pages) {
            // The oldest copy has the page's contents at this checkpoint; later ones are redundant.
            if seen.insert(copied.gpa) {
                pages.push(copied);
            } else {
                self.copies.free(copied.copy);
            }
        }
    }

    /// Returns the oldest copy of each page since checkpoint `at`.
    fn oldest_since(&self, at: usize) -> Vec<PageCopy> {
        let mut seen = FxHashSet::default();
        let pages = self.checkpoints[at..].iter().flat_map(|entry| &entry.pages);
        pages
            .filter(|copied| seen.insert(copied.gpa))
            .copied()
            .collect()
    }
}

/// The changes made by restoring a checkpoint.
#[derive(Default)]
pub(crate) struct RestoreOutcome {
    /// Pages that had changed.
    pub(crate) pages: Vec<u64>,
    /// Ranges that changed in pages with decoded code (first address, length).
    pub(crate) code: Vec<(u64, u64)>,
    /// Set if copies were freed. The caller must then write-protect their pages again.
    pub(crate) is_pruned: bool,
}

impl UndoLog {
    pub(crate) fn new(regions: Regions) -> Self {
        let words = (regions.size() / PAGE).div_ceil(64) as usize;
        Self {
            regions,
            is_active: AtomicBool::new(false),
            copied: (0..words).map(|_| AtomicU64::new(0)).collect(),
            log: Mutex::default(),
        }
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock()
    }

    fn word(&self, gpa: u64) -> Option<(&AtomicU64, u64)> {
        let page = self.regions.number(gpa)?;
        let word = self.copied.get((page / 64) as usize)?;
        Some((word, 1 << (page % 64)))
    }

    fn set_copied(&self, gpa: u64, copied: bool) {
        if let Some((word, bit)) = self.word(gpa) {
            if copied {
                word.fetch_or(bit, Ordering::Relaxed);
            } else {
                word.fetch_and(!bit, Ordering::Relaxed);
            }
        }
    }

    /// Returns whether the page of `gpa` must be copied before it is written.
    #[inline]
    pub(crate) fn needs_checkpoint_copy(&self, gpa: u64) -> bool {
        self.is_active.load(Ordering::Relaxed)
            && self
                .word(gpa)
                .is_some_and(|(word, bit)| word.load(Ordering::Relaxed) & bit == 0)
    }

    /// Saves the page's contents for rollback. Call before a write to the page of `gpa`.
    #[inline]
    pub(crate) fn copy_on_write(&self, gpa: u64) {
        if self.needs_checkpoint_copy(gpa) {
            self.copy(gpa & !(PAGE - 1));
        }
    }

    /// Preserves pages for checkpoints. Call before a write that does not come from a vCPU.
    pub(crate) fn before_write(&self, gpa: u64, len: u64) {
        for (start, len) in self.regions.parts(gpa, len) {
            split_by_page(start, len).for_each(|(at, _)| self.copy_on_write(at));
        }
    }

    #[inline(never)]
    fn copy(&self, gpa: u64) {
        let Some(page) = self.regions.page(gpa) else {
            return;
        };
        let mut guard = self.log();
        let log = &mut *guard;
        // Another thread may have copied it already.
        if let Some(latest) = log
            .checkpoints
            .last_mut()
            .filter(|_| self.needs_checkpoint_copy(gpa))
        {
            let copy = log.copies.allocate();
            page.read(0, log.copies.get_mut(copy));
            latest.pages.push(PageCopy { gpa, copy });
            self.set_copied(gpa, true);
        }
    }

    /// Creates a checkpoint. The caller must write-protect all TLB entries before a vCPU runs.
    pub(crate) fn checkpoint(&self) -> Checkpoint {
        let mut log = self.log();
        // The new checkpoint has no copies yet, so every page must be copied again.
        for copied in log.checkpoints.last().iter().flat_map(|last| &last.pages) {
            self.set_copied(copied.gpa, false);
        }
        log.created_count += 1;
        let checkpoint = Checkpoint(log.created_count);
        log.checkpoints.push(CheckpointPages {
            checkpoint,
            pages: Vec::new(),
        });
        self.is_active.store(true, Ordering::Relaxed);
        checkpoint
    }

    /// Restores the pages that were written since the checkpoint, and removes later checkpoints.
    pub(crate) fn restore(
        &self,
        to: Checkpoint,
        has_code: impl Fn(u64) -> bool,
    ) -> Option<RestoreOutcome> {
        let mut guard = self.log();
        let log = &mut *guard;
        let at = log.position(to)?;
        let is_latest = at + 1 == log.checkpoints.len();
        log.merge_after(at);
        let mut restored = RestoreOutcome::default();
        let mut unchanged = Vec::new();
        let pages = &mut log.checkpoints[at].pages;
        for (number, &PageCopy { gpa, copy }) in pages.iter().enumerate() {
            if !is_latest {
                self.set_copied(gpa, true);
            }
            let Some(page) = self.regions.page(gpa) else {
                continue;
            };
            let bytes = log.copies.get(copy);
            if page.equals(bytes) {
                unchanged.push(number);
                continue;
            }
            // Report only the changed bytes, so that other code on the page stays translated.
            if has_code(gpa) {
                let (start, len) = page.difference(bytes);
                restored.code.push((gpa + start, len));
            }
            page.write(0, bytes);
            restored.pages.push(gpa);
        }
        // Each restore compares every copy, so free the unchanged ones once they dominate.
        if unchanged.len() > restored.pages.len() + UNUSED_COPIES_MAX {
            restored.is_pruned = true;
            for number in unchanged.into_iter().rev() {
                let copied = pages.swap_remove(number);
                self.set_copied(copied.gpa, false);
                log.copies.free(copied.copy);
            }
        }
        Some(restored)
    }

    /// Removes a checkpoint, keeping the page copies that the previous checkpoint needs.
    pub(crate) fn remove(&self, checkpoint: Checkpoint) -> bool {
        let mut guard = self.log();
        let log = &mut *guard;
        let Some(at) = log.position(checkpoint) else {
            return false;
        };
        let is_latest = at + 1 == log.checkpoints.len();
        let later = log.checkpoints.split_off(at + 1);
        if let Some(before) = at.checked_sub(1) {
            // A page first written after the removed checkpoint had the same contents at the
            // previous one, which therefore inherits the copy.
            log.merge_after(before);
            if is_latest {
                for copied in &log.checkpoints[before].pages {
                    self.set_copied(copied.gpa, true);
                }
            }
        } else {
            for copied in log.checkpoints.drain(..).flat_map(|entry| entry.pages) {
                log.copies.free(copied.copy);
                if is_latest {
                    self.set_copied(copied.gpa, false);
                }
            }
        }
        log.checkpoints.extend(later);
        if log.checkpoints.is_empty() {
            self.is_active.store(false, Ordering::Relaxed);
            log.copies = PageCopyPool::default();
        }
        true
    }

    /// Calls `visit` with the address and the old contents of each page that differs from the
    /// checkpoint. Returns `None` if the checkpoint has been removed.
    pub(crate) fn visit_changes(
        &self,
        checkpoint: Checkpoint,
        mut visit: impl FnMut(u64, &[u8]),
    ) -> Option<()> {
        let log = self.log();
        for PageCopy { gpa, copy } in log.oldest_since(log.position(checkpoint)?) {
            let old = log.copies.get(copy);
            if self.regions.page(gpa).is_some_and(|page| !page.equals(old)) {
                visit(gpa, old);
            }
        }
        Some(())
    }

    /// Returns the number of copies that a checkpoint holds.
    pub(crate) fn copy_count(&self, checkpoint: Checkpoint) -> Option<usize> {
        let log = self.log();
        Some(log.checkpoints[log.position(checkpoint)?].pages.len())
    }
}
