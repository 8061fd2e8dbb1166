//! Tracks which pages contain decoded code, across all vCPUs that share a RAM. A vCPU that has
//! decoded code from a page is a *holder* of that page, and must be notified of writes to it.
//!
//! Code pages must be write-protected in every TLB. The first holder protects the page in its own
//! TLB immediately, and the other vCPUs do so before they next run.
//!
//! Time-sliced vCPUs read their notifications at the start of their next time slice. When a
//! parallel vCPU sends a notification, it ends its run and waits until the other vCPUs' current
//! runs have ended. It then drops the code that it has just decoded, because another vCPU may have
//! overwritten that code in the meantime.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use rustc_hash::{FxHashMap, FxHashSet};

use super::atomic_page_set::AtomicPageSet;
use super::kick::Kicker;
use super::pages::PAGE;
use super::run_tracker::RunTracker;

/// Maximum number of pending invalidations of each kind for a vCPU before they become a full flush.
const INVALIDATIONS_MAX: usize = 1024;

/// Tracks which pages of a guest's RAM contain decoded code, and which vCPUs hold it.
pub(crate) struct CodePages {
    /// Pages from which at least one vCPU holds decoded code.
    protected_pages: AtomicPageSet,
    shared: Mutex<Shared>,
    /// For each vCPU or other holder of decoded code, whether invalidations are pending.
    has_invalidations: Box<[AtomicBool]>,
    /// The run state of each local vCPU.
    run_trackers: Box<[RunTracker]>,
    /// A notification for another process is pending, so the running vCPU must exit.
    needs_sync: AtomicBool,
}

#[derive(Default)]
struct Shared {
    pages: FxHashMap<u64, CodePage>,
    /// The pending notifications of each holder; `None` for a free slot.
    invalidations: Vec<Option<Invalidations>>,
    /// Bitmap of the holders that stand in for the vCPUs of other processes. See
    /// [`crate::internal::mmu::RemoteCode`].
    remote: u64,
}

/// A page with decoded code.
#[derive(Default)]
struct CodePage {
    /// Bitmap of the vCPUs and other holders that have decoded code from this page.
    holders: u64,
    /// Whether all parallel vCPUs have write-protected the page in their TLBs.
    is_acknowledged: bool,
}

/// Notifications that a vCPU must process before it runs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Invalidations {
    /// Ranges that were written (first address, length).
    pub(crate) written: Vec<(u64, u64)>,
    /// Pages that must be write-protected in the TLB.
    pub(crate) protected: Vec<u64>,
    /// The queue has overflowed: flush all decoded code and write-protect all pages.
    pub(crate) everything: bool,
    /// Whether all pages must be write-protected in the TLB.
    pub(crate) all_protected: bool,
}

/// A vCPU's handle for registering code pages and receiving invalidations.
pub(crate) struct CodeHolder {
    pages: Arc<CodePages>,
    number: usize,
    /// Only present if this vCPU runs in parallel with others.
    parallel: Option<RefCell<PendingCodeChanges>>,
}

/// Code page changes that the other vCPUs must observe before this one runs again.
#[derive(Default)]
struct PendingCodeChanges {
    /// New code pages that other vCPUs may not have write-protected yet.
    discovered: Vec<u64>,
    /// Existing code pages that this vCPU has just registered for. The vCPU may have missed a write
    /// between decoding the code and registering.
    subscribed: Vec<u64>,
    /// Bitmap of the vCPUs whose decoded code was overwritten.
    written: u64,
    /// Pages that stay registered while their code is dropped and decoded again.
    reserved: FxHashSet<u64>,
}

impl Default for CodePages {
    fn default() -> Self {
        Self {
            protected_pages: AtomicPageSet::default(),
            shared: Mutex::default(),
            has_invalidations: (0..CodeHolder::MAX)
                .map(|_| AtomicBool::default())
                .collect(),
            run_trackers: (0..CodeHolder::MAX)
                .map(|_| RunTracker::default())
                .collect(),
            needs_sync: AtomicBool::new(false),
        }
    }
}

impl CodePages {
    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock()
    }

    /// Returns whether any vCPU has decoded code from the page of `gpa`, so that writes need the
    /// slow path.
    #[inline]
    pub(crate) fn is_code_page(&self, gpa: u64) -> bool {
        self.protected_pages.contains(gpa / PAGE)
    }

    /// Returns the number of registered vCPUs and remote holders.
    pub(crate) fn holders(&self) -> usize {
        self.shared().invalidations.iter().flatten().count()
    }

    /// Returns the guest-physical addresses of all code pages.
    pub(crate) fn code_page_addresses(&self) -> Vec<u64> {
        let shared = self.shared();
        shared.pages.keys().map(|page| page * PAGE).collect()
    }

    /// Write-protects all pages in all TLBs, so that each vCPU's next write to a page takes the
    /// slow path.
    pub(crate) fn protect_all(&self) {
        let mut shared = self.shared();
        self.send(&mut shared, u64::MAX, |invalidations| {
            invalidations.all_protected = true;
        });
    }

    /// Notifies all holders of a page about a write that happened while none of them was running.
    pub(crate) fn notify_written(&self, gpa: u64, len: u64) {
        let mut shared = self.shared();
        let holders = shared.holders(gpa);
        self.send(&mut shared, holders, |invalidations| {
            invalidations.write(gpa, len);
        });
    }

    fn send(&self, shared: &mut Shared, to: u64, update: impl Fn(&mut Invalidations)) {
        let receivers = shared.invalidations.iter_mut().zip(&self.has_invalidations);
        for (number, (invalidations, is_pending)) in receivers.enumerate() {
            if let Some(invalidations) = invalidations.as_mut().filter(|_| to >> number & 1 != 0) {
                update(invalidations);
                is_pending.store(true, Ordering::SeqCst);
            }
        }
    }

    fn remove(&self, shared: &mut Shared, page: u64, holder: u64) {
        if let Some(code_page) = shared.pages.get_mut(&page) {
            code_page.holders &= !holder;
            if code_page.holders == 0 {
                shared.pages.remove(&page);
                self.protected_pages.remove(page);
            }
        }
    }
}

impl Shared {
    fn holders(&self, gpa: u64) -> u64 {
        self.pages
            .get(&(gpa / PAGE))
            .map_or(0, |code_page| code_page.holders)
    }
}

impl CodeHolder {
    /// Maximum number of vCPUs that can share a RAM.
    pub(crate) const MAX: usize = 64;

    /// # Panics
    ///
    /// When there are [`Self::MAX`] holders already.
    pub(crate) fn join(pages: Arc<CodePages>) -> Self {
        let mut shared = pages.shared();
        // Reuse the slot of a dropped vCPU: slot numbers are bits of a 64-bit mask.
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
        holder.run_tracker().set_kicker(Some(kicker));
        holder
    }

    fn run_tracker(&self) -> &RunTracker {
        &self.pages.run_trackers[self.number]
    }

    /// Returns whether any vCPU has decoded code from the page of `gpa`, so that writes need the
    /// slow path.
    #[inline]
    pub(crate) fn is_code_page(&self, gpa: u64) -> bool {
        self.pages.is_code_page(gpa)
    }

    /// Returns whether no other holder has code from the page of `gpa`, or can get any during this
    /// vCPU's run.
    pub(crate) fn is_only_holder(&self, gpa: u64) -> bool {
        self.parallel.is_none() && {
            let shared = self.pages.shared();
            shared.holders(gpa) | shared.remote == self.own_bit()
        }
    }

    /// Records that this vCPU has decoded code from page number `page`.
    pub(crate) fn add_code_page(&self, page: u64) {
        let mut guard = self.pages.shared();
        let shared = &mut *guard;
        let code_page = shared.pages.entry(page).or_default();
        let is_first = code_page.holders == 0;
        let uninformed_remotes = shared.remote & !code_page.holders & !self.own_bit();
        code_page.holders |= self.own_bit();
        let is_acknowledged = code_page.is_acknowledged;
        // Local vCPUs write-protect the page when it gets its first holder. After that, only remote
        // holders that do not have the page need a notification.
        let to = if is_first {
            !self.own_bit()
        } else {
            uninformed_remotes
        };
        if is_first {
            self.pages.protected_pages.insert(page);
        }
        if to != 0 {
            (self.pages).send(shared, to, |invalidations| {
                invalidations.protect(page * PAGE);
            });
        }
        if uninformed_remotes != 0 {
            self.pages.needs_sync.store(true, Ordering::Relaxed);
        }
        if let Some(pending) = &self.parallel {
            let mut pending = pending.borrow_mut();
            let was_reserved = pending.reserved.remove(&page);
            if !is_acknowledged {
                pending.discovered.push(page);
            } else if !was_reserved {
                pending.subscribed.push(page);
            }
        }
    }

    /// Marks this holder as a stand-in for the vCPUs of other processes.
    pub(crate) fn mark_remote(&self) {
        self.pages.shared().remote |= self.own_bit();
    }

    /// Returns whether other vCPUs must be notified before this vCPU continues.
    #[inline]
    pub(crate) fn needs_sync(&self) -> bool {
        let has_pending = |pending: &RefCell<PendingCodeChanges>| {
            let pending = pending.borrow();
            !pending.discovered.is_empty() || !pending.subscribed.is_empty() || pending.written != 0
        };
        self.pages.needs_sync.load(Ordering::Relaxed)
            || self.parallel.as_ref().is_some_and(has_pending)
    }

    /// Clears the `needs_sync` flag. Call this when the other processes are about to be notified.
    pub(crate) fn clear_sync_request(&self) {
        self.pages.needs_sync.store(false, Ordering::Relaxed);
    }

    /// Marks the vCPU as running. Call before each run, and before the notifications are read.
    #[inline]
    pub(crate) fn begin_run(&self) {
        if self.parallel.is_some() {
            self.run_tracker().begin();
        }
    }

    /// Marks the end of a run, and waits until the other vCPUs have observed this vCPU's code page
    /// changes. Returns the pages whose decoded code must be dropped, because they may have been
    /// written in the meantime.
    #[inline]
    pub(crate) fn end_run(&self) -> Vec<u64> {
        let Some(pending) = &self.parallel else {
            return Vec::new();
        };
        self.run_tracker().end();
        if self.needs_sync() {
            self.synchronize(&mut pending.borrow_mut())
        } else {
            Vec::new()
        }
    }

    #[inline(never)]
    fn synchronize(&self, pending: &mut PendingCodeChanges) -> Vec<u64> {
        let mut discovered = std::mem::take(&mut pending.discovered);
        let written = std::mem::take(&mut pending.written);
        // A new code page concerns every vCPU; a write concerns only the page's holders.
        let others = if discovered.is_empty() {
            written
        } else {
            u64::MAX
        } & !self.own_bit();
        let run_trackers = self.pages.run_trackers.iter().enumerate();
        run_trackers
            .filter(|(number, _)| others >> number & 1 != 0)
            .for_each(|(_, tracker)| tracker.kick_and_wait());
        let awaited = discovered.len();
        discovered.append(&mut pending.subscribed);
        let mut shared = self.pages.shared();
        for (at, page) in discovered.iter().enumerate() {
            // The page may have been released since.
            let code_page = shared.pages.get_mut(page);
            if let Some(code_page) =
                code_page.filter(|code_page| code_page.holders & self.own_bit() != 0)
            {
                // Only the newly discovered pages were acknowledged by all vCPUs.
                code_page.is_acknowledged |= at < awaited;
                pending.reserved.insert(*page);
            }
        }
        discovered
    }

    /// Makes all other holders drop all their code.
    pub(crate) fn notify_flush_all(&self) {
        let mut shared = self.pages.shared();
        (self.pages).send(&mut shared, !self.own_bit(), |invalidations| {
            invalidations.everything = true;
        });
    }

    /// Records that this vCPU no longer holds decoded code from `page`.
    pub(crate) fn release(&self, page: u64) {
        let is_reserved = |pending: &RefCell<PendingCodeChanges>| {
            let pending = pending.borrow();
            pending.reserved.contains(&page)
        };
        // Releasing a reserved page would restart the handshake when its code is decoded again.
        if !self.parallel.as_ref().is_some_and(is_reserved) {
            (self.pages).remove(&mut self.pages.shared(), page, self.own_bit());
        }
    }

    /// Releases a reserved page. Call this if the page is written before its code has been decoded
    /// again.
    pub(crate) fn release_reserved(&self, page: u64) {
        if let Some(pending) = &self.parallel
            && pending.borrow_mut().reserved.remove(&page)
        {
            self.release(page);
        }
    }

    /// Records that this vCPU no longer holds any decoded code.
    pub(crate) fn release_all(&self) {
        if let Some(pending) = &self.parallel {
            pending.borrow_mut().reserved.clear();
        }
        let mut shared = self.pages.shared();
        shared.pages.retain(|&page, code_page| {
            code_page.holders &= !self.own_bit();
            if code_page.holders == 0 {
                self.pages.protected_pages.remove(page);
            }
            code_page.holders != 0
        });
    }

    /// Notifies the other holders of a page that it was written.
    pub(crate) fn notify_written(&self, gpa: u64, len: u64) {
        let mut shared = self.pages.shared();
        let others = shared.holders(gpa) & !self.own_bit();
        if others == 0 {
            return;
        }
        (self.pages).send(&mut shared, others, |invalidations| {
            invalidations.write(gpa, len);
        });
        if others & shared.remote != 0 {
            self.pages.needs_sync.store(true, Ordering::Relaxed);
        }
        if let Some(pending) = &self.parallel {
            pending.borrow_mut().written |= others;
        }
    }

    /// Takes this vCPU's pending notifications, if any.
    #[inline]
    pub(crate) fn take_invalidations(&self) -> Option<Invalidations> {
        let is_pending = self.pages.has_invalidations.get(self.number)?;
        if !is_pending.load(Ordering::SeqCst) {
            return None;
        }
        let mut shared = self.pages.shared();
        // Senders set the flag under the same lock, so no notification is lost.
        is_pending.store(false, Ordering::SeqCst);
        let queue = shared.invalidations.get_mut(self.number)?.as_mut()?;
        Some(std::mem::take(queue))
    }

    fn own_bit(&self) -> u64 {
        1 << self.number
    }
}

impl Drop for CodeHolder {
    fn drop(&mut self) {
        self.release_all();
        self.run_tracker().set_kicker(None);
        let mut shared = self.pages.shared();
        shared.remote &= !self.own_bit();
        shared.invalidations[self.number] = None;
        self.pages.has_invalidations[self.number].store(false, Ordering::SeqCst);
    }
}

impl Invalidations {
    fn write(&mut self, gpa: u64, len: u64) {
        match self.written.last_mut() {
            // Merge adjacent writes, so that a string instruction does not overflow the queue.
            Some((start, before)) if *start + *before == gpa => *before += len,
            _ => self.written.push((gpa, len)),
        }
        self.enforce_limit();
    }

    fn protect(&mut self, gpa: u64) {
        self.protected.push(gpa);
        self.enforce_limit();
    }

    fn enforce_limit(&mut self) {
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
