//! Checkpoints of RAM: copies of the pages that have been written since.
//!
//! While there is a checkpoint, no TLB has a write tag for a page that was not written since the
//! latest one: the first write takes the slow path, which copies the page and then sets the tag.
//! Later writes cost nothing extra.
//!
//! Restoring a checkpoint keeps the copies, as the next run needs them again. So a fuzzer, whose
//! runs write the same pages again and again, copies each page and sets its tag only once.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustc_hash::FxHashSet;

use super::copies::Copies;
use super::pages::{PAGE, by_page};
use super::ram::Regions;

/// The contents of RAM at one time, to [restore](crate::Ram::restore) later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Checkpoint(u64);

/// Number of copies that a run may leave unused before they are freed.
const IDLE_MAX: usize = 64;

/// Changes of RAM since its checkpoints.
pub(crate) struct Undo {
    regions: Regions,
    is_active: AtomicBool,
    /// A bit for each page of RAM, by its [number](Regions::number): the latest checkpoint has a
    /// copy of it.
    kept: Box<[AtomicU64]>,
    log: Mutex<Log>,
}

#[derive(Default)]
struct Log {
    /// The checkpoints, oldest first.
    checkpoints: Vec<Segment>,
    /// The number of checkpoints ever made.
    made: u64,
    copies: Copies,
}

/// A checkpoint, and the pages that were first written between it and the next.
struct Segment {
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
        let found = (self.checkpoints).binary_search_by_key(&checkpoint, |one| one.checkpoint);
        found.ok()
    }

    /// Removes the checkpoints after `at`, and moves the oldest copy of each page written since
    /// into it.
    fn merge_after(&mut self, at: usize) {
        let later = self.checkpoints.split_off(at + 1);
        if later.is_empty() {
            return;
        }
        let pages = &mut self.checkpoints[at].pages;
        let mut known: FxHashSet<u64> = pages.iter().map(|kept| kept.gpa).collect();
        for kept in later.into_iter().flat_map(|segment| segment.pages) {
            if known.insert(kept.gpa) {
                pages.push(kept);
            } else {
                self.copies.free(kept.copy);
            }
        }
    }

    /// The oldest copy of each page since checkpoint `at`.
    fn oldest_since(&self, at: usize) -> Vec<PageCopy> {
        let mut known = FxHashSet::default();
        let pages = self.checkpoints[at..].iter().flat_map(|one| &one.pages);
        pages
            .filter(|kept| known.insert(kept.gpa))
            .copied()
            .collect()
    }
}

/// The changes made by restoring a checkpoint.
#[derive(Default)]
pub(crate) struct Restored {
    /// Pages that had changed.
    pub(crate) pages: Vec<u64>,
    /// Ranges that changed in pages with decoded code (first address, length).
    pub(crate) code: Vec<(u64, u64)>,
    /// There may be write tags for pages without a copy.
    pub(crate) is_pruned: bool,
}

impl Undo {
    pub(crate) fn new(regions: Regions) -> Self {
        let words = (regions.size() / PAGE).div_ceil(64) as usize;
        Self {
            regions,
            is_active: AtomicBool::new(false),
            kept: (0..words).map(|_| AtomicU64::new(0)).collect(),
            log: Mutex::default(),
        }
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn word(&self, gpa: u64) -> Option<(&AtomicU64, u64)> {
        let page = self.regions.number(gpa)?;
        let word = self.kept.get((page / 64) as usize)?;
        Some((word, 1 << (page % 64)))
    }

    fn mark(&self, gpa: u64, kept: bool) {
        if let Some((word, bit)) = self.word(gpa) {
            if kept {
                word.fetch_or(bit, Ordering::Relaxed);
            } else {
                word.fetch_and(!bit, Ordering::Relaxed);
            }
        }
    }

    /// Whether the page of `gpa` must be copied before it is written.
    #[inline]
    pub(crate) fn is_clean(&self, gpa: u64) -> bool {
        self.is_active.load(Ordering::Relaxed)
            && self
                .word(gpa)
                .is_some_and(|(word, bit)| word.load(Ordering::Relaxed) & bit == 0)
    }

    /// Saves the page's contents for rollback. Call before a write to the page of `gpa`.
    #[inline]
    pub(crate) fn keep(&self, gpa: u64) {
        if self.is_clean(gpa) {
            self.copy(gpa & !(PAGE - 1));
        }
    }

    /// Preserves pages for checkpoints. Call before a write that does not come from a vCPU.
    pub(crate) fn before_write(&self, gpa: u64, len: u64) {
        for (start, len) in self.regions.parts(gpa, len) {
            by_page(start, len).for_each(|(at, _)| self.keep(at));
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
        if let Some(latest) = log.checkpoints.last_mut().filter(|_| self.is_clean(gpa)) {
            let copy = log.copies.take();
            page.read(0, log.copies.get_mut(copy));
            latest.pages.push(PageCopy { gpa, copy });
            self.mark(gpa, true);
        }
    }

    /// Creates a checkpoint. The caller must remove all write tags before a processor runs.
    pub(crate) fn checkpoint(&self) -> Checkpoint {
        let mut log = self.log();
        for kept in log.checkpoints.last().iter().flat_map(|last| &last.pages) {
            self.mark(kept.gpa, false);
        }
        log.made += 1;
        let checkpoint = Checkpoint(log.made);
        log.checkpoints.push(Segment {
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
    ) -> Option<Restored> {
        let mut guard = self.log();
        let log = &mut *guard;
        let at = log.position(to)?;
        let is_latest = at + 1 == log.checkpoints.len();
        log.merge_after(at);
        let mut restored = Restored::default();
        let mut idle = Vec::new();
        let pages = &mut log.checkpoints[at].pages;
        for (number, &PageCopy { gpa, copy }) in pages.iter().enumerate() {
            if !is_latest {
                self.mark(gpa, true);
            }
            let Some(page) = self.regions.page(gpa) else {
                continue;
            };
            let bytes = log.copies.get(copy);
            if page.equals(bytes) {
                idle.push(number);
                continue;
            }
            if has_code(gpa) {
                let (start, len) = page.difference(bytes);
                restored.code.push((gpa + start, len));
            }
            page.write(0, bytes);
            restored.pages.push(gpa);
        }
        if idle.len() > restored.pages.len() + IDLE_MAX {
            restored.is_pruned = true;
            for number in idle.into_iter().rev() {
                let kept = pages.swap_remove(number);
                self.mark(kept.gpa, false);
                log.copies.free(kept.copy);
            }
        }
        Some(restored)
    }

    /// Removes a checkpoint; copies that the one before it needs are kept.
    pub(crate) fn remove(&self, checkpoint: Checkpoint) -> bool {
        let mut guard = self.log();
        let log = &mut *guard;
        let Some(at) = log.position(checkpoint) else {
            return false;
        };
        let is_latest = at + 1 == log.checkpoints.len();
        let later = log.checkpoints.split_off(at + 1);
        if let Some(before) = at.checked_sub(1) {
            log.merge_after(before);
            if is_latest {
                for kept in &log.checkpoints[before].pages {
                    self.mark(kept.gpa, true);
                }
            }
        } else {
            for kept in log.checkpoints.drain(..).flat_map(|one| one.pages) {
                log.copies.free(kept.copy);
                if is_latest {
                    self.mark(kept.gpa, false);
                }
            }
        }
        log.checkpoints.extend(later);
        if log.checkpoints.is_empty() {
            self.is_active.store(false, Ordering::Relaxed);
            log.copies = Copies::default();
        }
        true
    }

    /// The pages that differ from the checkpoint.
    pub(crate) fn changed_since(&self, checkpoint: Checkpoint) -> Option<Vec<u64>> {
        let log = self.log();
        let pages = log.oldest_since(log.position(checkpoint)?).into_iter();
        let is_changed = |kept: &PageCopy| {
            let page = self.regions.page(kept.gpa);
            page.is_some_and(|page| !page.equals(log.copies.get(kept.copy)))
        };
        let mut changed: Vec<u64> = pages.filter(is_changed).map(|kept| kept.gpa).collect();
        changed.sort_unstable();
        Some(changed)
    }

    /// The number of copies that a checkpoint holds.
    pub(crate) fn pages_of(&self, checkpoint: Checkpoint) -> Option<usize> {
        let log = self.log();
        Some(log.checkpoints[log.position(checkpoint)?].pages.len())
    }
}
