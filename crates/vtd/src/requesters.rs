//! Per-device TLBs, and draining of in-flight DMA on invalidation (VT-d 6.5.4).
#![cfg_attr(
    not(feature = "iommu"),
    expect(dead_code, reason = "only that feature attaches requesters")
)]

mod footprint;
pub(crate) mod in_flight;
pub(crate) mod pins;
mod tlb;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize, fence};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{fmt, mem};

use vm_memory::GuestMemory;

use crate::event::Scope;
use crate::fault::{AccessKind, Fault};
use crate::ids::{Iova, Pasid, SourceId};
use crate::translate::{Request, Translation};
use crate::unit::Unit;
use footprint::Footprint;
use in_flight::InFlight;
use pins::Pins;
use tlb::Tlb;

/// Once this many requesters are attached, attaching another first frees all unused requesters.
const RETAINED_MAX: usize = 64;

/// Number of entries in a device's TLB.
const TLB_ENTRIES: u64 = 1024;

/// Number of accesses that a device can have in flight without taking a lock.
const SLOTS: usize = 16;

/// The work that one register write can cause for the comparison of pins, in extents and walks.
const COMPARISON_STEPS_MAX: u32 = 1 << 18;

/// Returns the slot that this thread tries first, so that threads do not share cache lines.
#[inline]
pub(crate) fn thread_slot() -> usize {
    static THREAD_COUNT: AtomicUsize = AtomicUsize::new(0);
    thread_local!(static SLOT: usize = THREAD_COUNT.fetch_add(1, Relaxed));
    SLOT.with(|slot| *slot)
}

/// The DMA state that a device shares with the unit. There is one instance per source ID and PASID.
pub(crate) struct Requester {
    source_id: SourceId,
    pasid: Option<Pasid>,
    pub(crate) tlb: Tlb,
    pub(crate) in_flight: InFlight,
    /// This lock is taken after the unit's.
    pins: Mutex<Pins>,
    /// Counts the replacements of guest memory. Accesses see it in the same way as the TLB.
    memory_version: AtomicU64,
}

impl Requester {
    pub(crate) fn pins(&self) -> MutexGuard<'_, Pins> {
        self.pins.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[inline]
    pub(crate) fn memory_version(&self) -> u64 {
        self.memory_version.load(Relaxed)
    }

    pub(crate) fn request(&self, iova: u64, kind: AccessKind) -> Request {
        Request {
            pasid: self.pasid,
            ..Request::new(self.source_id, Iova(iova), kind)
        }
    }
}

impl fmt::Debug for Requester {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Requester")
            .field("source_id", &self.source_id)
            .field("pasid", &self.pasid)
            .finish_non_exhaustive()
    }
}

#[derive(Debug, Default)]
pub(crate) struct Requesters {
    attached: BTreeMap<(SourceId, Option<Pasid>), AttachedRequester>,
    /// Whether a `SharedUnit` owns this unit. New and cloned units have the flag clear, which lets
    /// `SharedUnit` detect that its unit was replaced.
    pub(crate) is_shared: bool,
    /// Whether any requester may be draining. This keeps register accesses cheap.
    is_draining: bool,
    /// Whether pins must be compared with the tables.
    has_suspects: bool,
    /// What the last register write has left of `COMPARISON_STEPS_MAX`.
    comparison_steps: u32,
}

/// A cloned unit starts without attached devices.
impl Clone for Requesters {
    fn clone(&self) -> Self {
        Self::default()
    }
}

#[derive(Debug)]
struct AttachedRequester {
    requester: Arc<Requester>,
    footprint: Footprint,
    /// Whether an invalidation may be waiting for this requester.
    is_draining: bool,
}

impl Requesters {
    pub(crate) fn attach(&mut self, source_id: SourceId, pasid: Option<Pasid>) -> Arc<Requester> {
        if let Some(attached) = self.attached.get(&(source_id, pasid)) {
            return Arc::clone(&attached.requester);
        }
        // `Arc::get_mut` succeeds only if no device still holds the requester.
        if self.attached.len() >= RETAINED_MAX {
            self.attached
                .retain(|_, attached| Arc::get_mut(&mut attached.requester).is_none());
        }
        let requester = Arc::new(Requester {
            source_id,
            pasid,
            tlb: Tlb::default(),
            in_flight: InFlight::default(),
            pins: Mutex::default(),
            memory_version: AtomicU64::new(0),
        });
        let attached = AttachedRequester {
            requester: Arc::clone(&requester),
            footprint: Footprint::default(),
            is_draining: false,
        };
        self.attached.insert((source_id, pasid), attached);
        requester
    }

    /// Invalidates the addresses `range` in `scope`, and starts to drain the accesses to them.
    #[inline]
    pub(crate) fn invalidate(&mut self, scope: Scope, range: &Range<u64>) {
        // A unit that is not shared has no requesters.
        if !self.attached.is_empty() {
            self.invalidate_attached(scope, range);
        }
    }

    fn invalidate_attached(&mut self, scope: Scope, range: &Range<u64>) {
        for attached in self.attached.values_mut() {
            let Some(range) = attached.footprint.invalidate(scope, range) else {
                continue;
            };
            let requester = &attached.requester;
            requester.tlb.invalidate(&range);
            requester.in_flight.await_range(&range);
            self.has_suspects |= requester.pins().suspect(&range);
            (attached.is_draining, self.is_draining) = (true, true);
        }
    }

    /// Makes all devices fetch the unit's guest memory before their next access.
    pub(crate) fn memory_replaced(&mut self) {
        for AttachedRequester { requester, .. } in self.attached.values() {
            requester.memory_version.fetch_add(1, Relaxed);
            requester.in_flight.flag_writes();
        }
    }

    #[inline]
    pub(crate) fn renew_comparison_budget(&mut self) {
        self.comparison_steps = COMPARISON_STEPS_MAX;
    }

    /// Returns whether every access that may use an invalidated translation has ended.
    #[inline]
    pub(crate) fn poll_drained(&mut self) -> bool {
        if self.is_draining {
            self.is_draining = !self
                .attached
                .values_mut()
                .all(AttachedRequester::poll_drained);
        }
        !self.is_draining
    }
}

impl AttachedRequester {
    fn poll_drained(&mut self) -> bool {
        let requester = &self.requester;
        self.is_draining = self.is_draining
            && !(requester.in_flight.is_drained() && requester.pins().is_drained());
        !self.is_draining
    }
}

impl Unit {
    /// Translates `iova` after a miss in a requester's TLB, and caches the result. Returns the
    /// guest-physical address and the number of contiguous bytes.
    pub(crate) fn fill<M: GuestMemory + ?Sized>(
        &mut self,
        memory: &M,
        requester: &Requester,
        iova: u64,
        kind: AccessKind,
    ) -> Result<(u64, u64), Fault> {
        let (source_id, pasid) = (requester.source_id, requester.pasid);
        let translation = self.translate(memory, &requester.request(iova, kind))?;
        if self.is_translation_enabled() {
            let page_bits = self.invalidated_page_bits(&translation);
            let context = self.contexts.get(source_id, pasid);
            let attached = self.requesters.attached.get_mut(&(source_id, pasid));
            let attached = attached.expect("a handle keeps its requester attached");
            let context = context.expect("it was just used");
            attached.footprint.add(context, iova, page_bits);
        }
        requester.tlb.insert(iova, &translation);
        Ok((translation.address, translation.contiguous()))
    }

    /// Returns the base-2 logarithm of the size in which `translation` must be invalidated. A large
    /// page that overlaps the interrupt range (in the fourth GiB) is reported as 4 KiB pages.
    fn invalidated_page_bits(&self, translation: &Translation) -> u8 {
        match translation.inside_bits {
            12 if translation.address >> 30 == 3 && self.iotlb.has_large_pages() => 30,
            bits => bits,
        }
    }

    /// Lets invalidations complete in spite of the pins whose translations have not changed.
    #[inline]
    pub(crate) fn compare_pins<M: GuestMemory + ?Sized>(&mut self, memory: &M) {
        if mem::take(&mut self.requesters.has_suspects) {
            self.compare_suspects(memory);
        }
    }

    #[inline(never)]
    fn compare_suspects<M: GuestMemory + ?Sized>(&mut self, memory: &M) {
        let mut budget = self.requesters.comparison_steps;
        let mut all = mem::take(&mut self.requesters.attached);
        for attached in all.values_mut().filter(|attached| attached.is_draining) {
            let (requester, footprint) = (&attached.requester, &mut attached.footprint);
            requester.pins().compare(&mut budget, |iova, kind| {
                if !self.is_translation_enabled() {
                    return Some((iova, u64::MAX));
                }
                let (context, found) = self.probe(memory, &requester.request(iova, kind))?;
                // The pin now depends on this walk, so later invalidations of it must find the pin.
                footprint.add(&context, iova, self.invalidated_page_bits(&found));
                Some((found.address, found.contiguous()))
            });
        }
        (self.requesters.attached, self.requesters.comparison_steps) = (all, budget);
    }
}
