//! The translations that a device's requests use for as long as they are in flight.
//!
//! An invalidation makes the pins that it overlaps suspect. The unit then walks their tables again.
//! If the result is the same, the request might as well have been translated after the
//! invalidation, so only pins whose translation has changed delay it.
#![cfg_attr(
    all(feature = "iommu", not(feature = "virtqueue")),
    expect(dead_code, reason = "only requests create pins")
)]

use std::collections::BTreeMap;
use std::ops::Range;

use super::in_flight::{insert, overlap};
use crate::fault::AccessKind;

/// Maximum number of extents in a pin. The guest chooses the buffers, so their number is bounded.
pub(crate) const EXTENTS_MAX: usize = 1 << 16;

#[derive(Debug, Default)]
pub(crate) struct Pins(Vec<Option<Pin>>);

#[derive(Debug, Default)]
pub(crate) struct Pin {
    /// The end of each extent. Extents with the same kind and offset neither overlap nor touch.
    ends: BTreeMap<ExtentKey, u64>,
    /// Includes all ranges that have been invalidated since the tables were last compared.
    suspect: Option<Range<u64>>,
    is_awaited: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ExtentKey {
    /// The index in `KINDS`.
    kind: usize,
    offset: u64,
    start: u64,
}

const KINDS: [AccessKind; 3] = [AccessKind::Read, AccessKind::Write, AccessKind::ReadWrite];

/// A range of IOVAs that is contiguous in guest-physical memory.
#[derive(Clone, Debug)]
pub(crate) struct Extent {
    pub(crate) iovas: Range<u64>,
    /// The guest-physical address minus the IOVA, modulo 2^64.
    pub(crate) offset: u64,
    pub(crate) kind: AccessKind,
}

impl Pins {
    pub(crate) fn add(&mut self) -> usize {
        insert(&mut self.0, Pin::default())
    }

    pub(crate) fn remove(&mut self, index: usize) -> Pin {
        self.0[index].take().expect("a pin is removed once")
    }

    /// Adds `extent` to a pin. Returns `false` if the pin is full.
    #[must_use]
    pub(crate) fn record(&mut self, index: usize, extent: &Extent) -> bool {
        let ends = &mut self.0[index].as_mut().expect("the pin exists").ends;
        let key = |start| ExtentKey {
            kind: extent.kind as usize,
            offset: extent.offset,
            start,
        };
        let Range { mut start, mut end } = extent.iovas;
        while let Some((&old, &old_end)) = ends.range(key(0)..=key(end)).next_back() {
            if old_end < start {
                break;
            }
            if old.start <= start && end <= old_end {
                return true;
            }
            (start, end) = (start.min(old.start), end.max(old_end));
            ends.remove(&old);
        }
        ends.len() < EXTENTS_MAX && ends.insert(key(start), end).is_none()
    }

    /// Notes that `range` has been invalidated. Returns whether there is a pin to compare.
    pub(super) fn suspect(&mut self, range: &Range<u64>) -> bool {
        let mut has_suspects = false;
        for pin in self.0.iter_mut().flatten() {
            if !pin.ends.is_empty() {
                let old = pin.suspect.as_ref().unwrap_or(range);
                pin.suspect = Some(old.start.min(range.start)..old.end.max(range.end));
                has_suspects = true;
            }
        }
        has_suspects
    }

    /// Decides which suspect pins must be awaited. `translate` returns the current guest-physical
    /// address and the number of contiguous bytes.
    ///
    /// Each extent and each translation takes one step of `budget`. A pin that the budget does not
    /// cover is awaited, which is always correct.
    pub(super) fn compare(
        &mut self,
        budget: &mut u32,
        mut translate: impl FnMut(u64, AccessKind) -> Option<(u64, u64)>,
    ) {
        let mut spend = || budget.checked_sub(1).map(|left| *budget = left);
        for pin in self.0.iter_mut().flatten() {
            let Some(suspect) = pin.suspect.take().filter(|_| !pin.is_awaited) else {
                continue;
            };
            let unchanged = pin.extents().try_for_each(|extent| {
                spend()?;
                if !overlap(&extent.iovas, &suspect) {
                    return Some(());
                }
                let mut iova = extent.iovas.start.max(suspect.start);
                while iova < extent.iovas.end.min(suspect.end) {
                    spend()?;
                    let (address, contiguous) = translate(iova, extent.kind)?;
                    (address == iova.wrapping_add(extent.offset)).then_some(())?;
                    iova = iova.saturating_add(contiguous);
                }
                Some(())
            });
            pin.is_awaited = unchanged.is_none();
        }
    }

    pub(super) fn is_drained(&self) -> bool {
        !self.0.iter().flatten().any(Pin::delays_invalidation)
    }
}

impl Pin {
    pub(crate) fn delays_invalidation(&self) -> bool {
        self.is_awaited || self.suspect.is_some()
    }

    pub(crate) fn extents(&self) -> impl Iterator<Item = Extent> {
        self.ends.iter().map(|(key, &end)| Extent {
            iovas: key.start..end,
            offset: key.offset,
            kind: KINDS[key.kind],
        })
    }
}
