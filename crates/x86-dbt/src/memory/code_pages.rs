//! Tracks which pages hold decoded code, for all processors over one RAM: if one of them writes
//! there, the others must be notified before they run again.
//!
//! No TLB has a write tag for a held page: the first processor to hold it removes its own tag
//! immediately, and the others remove theirs before they run.
//!
//! Time-sliced vCPUs read their notifications at the start of their next time slice. For those that
//! run in parallel, the run that causes notifications ends, and waits until the others have read
//! them. Code that was decoded meanwhile is dropped, as another processor may have written there.

use std::cell::RefCell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustc_hash::{FxHashMap, FxHashSet};

use super::held_pages::HeldPages;
use super::kick::Kicker;
use super::pages::PAGE;
use super::runs::Runs;

/// Maximum number of pending invalidations of each kind for a vCPU before they become a full flush.
const INVALIDATIONS_MAX: usize = 1024;

/// Tracks which pages of a guest's RAM contain decoded code, and which vCPUs hold it.
pub(crate) struct CodePages {
    /// Pages from which at least one vCPU holds decoded code.
    held: HeldPages,
    shared: Mutex<Shared>,
    /// For each vCPU or other holder of decoded code, whether invalidations are pending.
    has_invalidations: Box<[AtomicBool]>,
    /// The run state of each local vCPU.
    runs: Box<[Runs]>,
    /// A notification waits for processors of other processes, for which the current processor must
    /// stop.
    is_urgent: AtomicBool,
}

#[derive(Default)]
struct Shared {
    pages: FxHashMap<u64, CodePage>,
    /// The pending notifications of each holder; `None` for a free slot.
    invalidations: Vec<Option<Invalidations>>,
    /// A bit for each holder that represents processors of other processes: see
    /// [`crate::mmu::RemoteCode`].
    remote: u64,
}

/// A page with decoded code.
#[derive(Default)]
struct CodePage {
    /// Bitmap of the vCPUs and other holders that have decoded code from this page.
    holders: u64,
    /// All processors that run in parallel have removed their write tags.
    is_known: bool,
}

/// Notifications that a processor must process before it runs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Invalidations {
    /// Ranges that were written (first address, length).
    pub(crate) written: Vec<(u64, u64)>,
    /// Pages whose write tags must be removed.
    pub(crate) protected: Vec<u64>,
    /// There were too many entries: any memory may have been written, and all pages may be held.
    pub(crate) everything: bool,
    /// The write tags of all pages must be removed.
    pub(crate) all_protected: bool,
}

/// One processor in its role as holder of pages with code.
pub(crate) struct PageHolder {
    pages: Arc<CodePages>,
    number: usize,
    /// Only present if this vCPU runs in parallel with others.
    parallel: Option<RefCell<PendingCodeChanges>>,
}

/// Code page changes that the other vCPUs must observe before this one runs again.
#[derive(Default)]
struct PendingCodeChanges {
    /// New code pages that some vCPUs do not know yet.
    found: Vec<u64>,
    /// Pages that all vCPUs know to have code, and that this processor has begun to hold. Writes
    /// between its decoding and that moment were reported to the earlier holders only.
    joined: Vec<u64>,
    /// Bitmap of the vCPUs whose decoded code was overwritten.
    written: u64,
    /// Pages that stay held without code, as it will be decoded again.
    reserved: FxHashSet<u64>,
}

impl Default for CodePages {
    fn default() -> Self {
        Self {
            held: HeldPages::default(),
            shared: Mutex::default(),
            has_invalidations: (0..PageHolder::MAX)
                .map(|_| AtomicBool::default())
                .collect(),
            runs: (0..PageHolder::MAX).map(|_| Runs::default()).collect(),
            is_urgent: AtomicBool::new(false),
        }
    }
}

impl CodePages {
    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether some processor holds the page of `gpa`, so that writes to it must take the slow
    /// path.
    #[inline]
    pub(crate) fn is_held(&self, gpa: u64) -> bool {
        self.held.contains(gpa / PAGE)
    }

    /// The number of holders that have joined.
    pub(crate) fn holders(&self) -> usize {
        self.shared().invalidations.iter().flatten().count()
    }

    /// The addresses of all pages that are held.
    pub(crate) fn all_held(&self) -> Vec<u64> {
        let shared = self.shared();
        shared.pages.keys().map(|page| page * PAGE).collect()
    }

    /// Makes each processor take the slow path at its next write to each page.
    pub(crate) fn protect_all(&self) {
        let mut shared = self.shared();
        self.send(&mut shared, u64::MAX, |invalidations| {
            invalidations.all_protected = true;
        });
    }

    /// Notifies the holders of a page that it was written while none of them ran.
    pub(crate) fn notify_written(&self, gpa: u64, len: u64) {
        let mut shared = self.shared();
        let holders = shared.holders(gpa);
        self.send(&mut shared, holders, |invalidations| {
            invalidations.write(gpa, len);
        });
    }

    fn send(&self, shared: &mut Shared, to: u64, what: impl Fn(&mut Invalidations)) {
        let receivers = shared.invalidations.iter_mut().zip(&self.has_invalidations);
        for (number, (invalidations, has_any)) in receivers.enumerate() {
            if let Some(invalidations) = invalidations.as_mut().filter(|_| to >> number & 1 != 0) {
                what(invalidations);
                has_any.store(true, Ordering::SeqCst);
            }
        }
    }

    fn remove(&self, shared: &mut Shared, page: u64, holder: u64) {
        if let Some(held) = shared.pages.get_mut(&page) {
            held.holders &= !holder;
            if held.holders == 0 {
                shared.pages.remove(&page);
                self.held.remove(page);
            }
        }
    }
}

impl Shared {
    fn holders(&self, gpa: u64) -> u64 {
        self.pages.get(&(gpa / PAGE)).map_or(0, |held| held.holders)
    }
}

impl PageHolder {
    /// Maximum number of processors for one RAM.
    pub(crate) const MAX: usize = 64;

    /// # Panics
    ///
    /// When there are [`Self::MAX`] holders already.
    pub(crate) fn join(pages: Arc<CodePages>) -> Self {
        let mut shared = pages.shared();
        let free = shared.invalidations.iter().position(Option::is_none);
        let number = free.unwrap_or_else(|| {
            shared.invalidations.push(None);
            shared.invalidations.len() - 1
        });
        assert!(number < Self::MAX, "a RAM has {} processors", Self::MAX);
        shared.invalidations[number] = Some(Invalidations::default());
        drop(shared);
        Self {
            pages,
            number,
            parallel: None,
        }
    }

    /// Like `join`, for a vCPU that runs in parallel with others. `kicker` interrupts its runs.
    pub(crate) fn join_parallel(pages: Arc<CodePages>, kicker: Kicker) -> Self {
        let mut holder = Self::join(pages);
        holder.parallel = Some(RefCell::default());
        holder.runs().set_kicker(Some(kicker));
        holder
    }

    fn runs(&self) -> &Runs {
        &self.pages.runs[self.number]
    }

    /// Whether some processor holds the page of `gpa`, so that writes to it must take the slow
    /// path.
    #[inline]
    pub(crate) fn is_held(&self, gpa: u64) -> bool {
        self.pages.is_held(gpa)
    }

    /// Records that this processor has code on `page`, a page's number.
    pub(crate) fn hold(&self, page: u64) {
        let mut guard = self.pages.shared();
        let shared = &mut *guard;
        let held = shared.pages.entry(page).or_default();
        let is_first = held.holders == 0;
        let unaware = shared.remote & !held.holders & !self.own();
        held.holders |= self.own();
        let is_known = held.is_known;
        let to = if is_first { !self.own() } else { unaware };
        if is_first {
            self.pages.held.insert(page);
        }
        if to != 0 {
            (self.pages).send(shared, to, |invalidations| {
                invalidations.protect(page * PAGE);
            });
        }
        if unaware != 0 {
            self.pages.is_urgent.store(true, Ordering::Relaxed);
        }
        if let Some(unsettled) = &self.parallel {
            let mut unsettled = unsettled.borrow_mut();
            let was_held = unsettled.reserved.remove(&page);
            if !is_known {
                unsettled.found.push(page);
            } else if !was_held {
                unsettled.joined.push(page);
            }
        }
    }

    /// Makes this holder represent processors of other processes.
    pub(crate) fn become_remote(&self) {
        self.pages.shared().remote |= self.own();
    }

    /// Whether other processors must be notified before this one continues.
    #[inline]
    pub(crate) fn is_urgent(&self) -> bool {
        let is_unsettled = |unsettled: &RefCell<PendingCodeChanges>| {
            let unsettled = unsettled.borrow();
            !unsettled.found.is_empty() || !unsettled.joined.is_empty() || unsettled.written != 0
        };
        self.pages.is_urgent.load(Ordering::Relaxed)
            || self.parallel.as_ref().is_some_and(is_unsettled)
    }

    /// Clears the urgent flag, as the other processes are being notified.
    pub(crate) fn clear_urgency(&self) {
        self.pages.is_urgent.store(false, Ordering::Relaxed);
    }

    /// Marks the vCPU as running. Call before each run, and before the notifications are read.
    #[inline]
    pub(crate) fn begin_run(&self) {
        if self.parallel.is_some() {
            self.runs().begin();
        }
    }

    /// Call after each run: waits until the other vCPUs have observed this one's code page changes.
    /// Returns the pages whose code must be dropped, as it may have been written meanwhile.
    #[inline]
    pub(crate) fn end_run(&self) -> Vec<u64> {
        let Some(unsettled) = &self.parallel else {
            return Vec::new();
        };
        self.runs().end();
        if self.is_urgent() {
            self.settle(&mut unsettled.borrow_mut())
        } else {
            Vec::new()
        }
    }

    #[inline(never)]
    fn settle(&self, unsettled: &mut PendingCodeChanges) -> Vec<u64> {
        let mut found = std::mem::take(&mut unsettled.found);
        let written = std::mem::take(&mut unsettled.written);
        let others = if found.is_empty() { written } else { u64::MAX } & !self.own();
        let runs = self.pages.runs.iter().enumerate();
        runs.filter(|(number, _)| others >> number & 1 != 0)
            .for_each(|(_, runs)| runs.pass());
        let awaited = found.len();
        found.append(&mut unsettled.joined);
        let mut shared = self.pages.shared();
        for (at, page) in found.iter().enumerate() {
            // The page may have been released since.
            let held = shared.pages.get_mut(page);
            if let Some(held) = held.filter(|held| held.holders & self.own() != 0) {
                held.is_known |= at < awaited;
                unsettled.reserved.insert(*page);
            }
        }
        found
    }

    /// Makes all other holders drop all their code.
    pub(crate) fn notify_flush_all(&self) {
        let mut shared = self.pages.shared();
        (self.pages).send(&mut shared, !self.own(), |invalidations| {
            invalidations.everything = true;
        });
    }

    /// Records that this processor has no code on `page` any more.
    pub(crate) fn release(&self, page: u64) {
        let is_reserved = |unsettled: &RefCell<PendingCodeChanges>| {
            let unsettled = unsettled.borrow();
            unsettled.reserved.contains(&page)
        };
        if !self.parallel.as_ref().is_some_and(is_reserved) {
            (self.pages).remove(&mut self.pages.shared(), page, self.own());
        }
    }

    /// Like `release`, for a page that was written before any code was decoded there again.
    pub(crate) fn release_reserved(&self, page: u64) {
        if let Some(unsettled) = &self.parallel
            && unsettled.borrow_mut().reserved.remove(&page)
        {
            self.release(page);
        }
    }

    /// Records that this processor has no code at all.
    pub(crate) fn release_all(&self) {
        if let Some(unsettled) = &self.parallel {
            unsettled.borrow_mut().reserved.clear();
        }
        let mut shared = self.pages.shared();
        shared.pages.retain(|&page, held| {
            held.holders &= !self.own();
            if held.holders == 0 {
                self.pages.held.remove(page);
            }
            held.holders != 0
        });
    }

    /// Notifies the other holders of a page that it was written.
    pub(crate) fn notify_written(&self, gpa: u64, len: u64) {
        let mut shared = self.pages.shared();
        let others = shared.holders(gpa) & !self.own();
        if others == 0 {
            return;
        }
        (self.pages).send(&mut shared, others, |invalidations| {
            invalidations.write(gpa, len);
        });
        if others & shared.remote != 0 {
            self.pages.is_urgent.store(true, Ordering::Relaxed);
        }
        if let Some(unsettled) = &self.parallel {
            unsettled.borrow_mut().written |= others;
        }
    }

    /// Takes the notifications for this processor; `None` if there are none.
    #[inline]
    pub(crate) fn take_invalidations(&self) -> Option<Invalidations> {
        let has_any = self.pages.has_invalidations.get(self.number)?;
        if !has_any.load(Ordering::SeqCst) {
            return None;
        }
        let mut shared = self.pages.shared();
        has_any.store(false, Ordering::SeqCst);
        let mine = shared.invalidations.get_mut(self.number)?.as_mut()?;
        Some(std::mem::take(mine))
    }

    fn own(&self) -> u64 {
        1 << self.number
    }
}

impl Drop for PageHolder {
    fn drop(&mut self) {
        self.release_all();
        self.runs().set_kicker(None);
        let mut shared = self.pages.shared();
        shared.remote &= !self.own();
        shared.invalidations[self.number] = None;
        self.pages.has_invalidations[self.number].store(false, Ordering::SeqCst);
    }
}

impl Invalidations {
    fn write(&mut self, gpa: u64, len: u64) {
        match self.written.last_mut() {
            Some((start, before)) if *start + *before == gpa => *before += len,
            _ => self.written.push((gpa, len)),
        }
        self.bound();
    }

    fn protect(&mut self, gpa: u64) {
        self.protected.push(gpa);
        self.bound();
    }

    fn bound(&mut self) {
        if self.everything || self.written.len().max(self.protected.len()) > INVALIDATIONS_MAX {
            *self = Self {
                everything: true,
                ..Self::default()
            };
        }
    }
}

#[cfg(test)]
mod tests;
