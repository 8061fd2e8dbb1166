//! Watched memory: accesses there end a run.
//!
//! The TLB has no tags that would let such an access take the fast path, so that all accesses to a
//! page with a watchpoint take the slow path, including those of translated code. Accesses to other
//! pages cost nothing extra.

use super::stop_reason::StopReason;
use crate::exec::Cpu;
use crate::exec::views::Debugger;
use crate::memory::pages::{PAGE, by_page};
use crate::memory::target::{Kind, Target};

/// Memory whose accesses end a run: see [`add_watchpoint`](crate::debug::Debugger::add_watchpoint).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Watchpoint {
    /// The start of the watched range, as a linear or a physical address.
    pub start: WatchedAddress,
    /// Length of the watched range in bytes; 0 watches nothing.
    pub length: u64,
    /// The kind of accesses that end a run.
    pub kind: WatchKind,
}

impl Watchpoint {
    /// The first byte, and the first one after the end.
    fn range(&self) -> (u64, u64) {
        let (WatchedAddress::Linear(start) | WatchedAddress::Physical(start)) = self.start;
        (start, start.saturating_add(self.length))
    }

    /// The offset of the first watched byte in an access.
    fn offset_in(&self, (linear, gpa, length): (u64, u64, u64), kind: Kind) -> Option<u64> {
        let address = match self.start {
            WatchedAddress::Linear(_) => linear,
            WatchedAddress::Physical(_) => gpa,
        };
        let (start, end) = self.range();
        let first = start.max(address);
        (self.kind.has(kind) && first < end && first - address < length).then(|| first - address)
    }

    /// The watchpoint's linear pages, if they are known and few.
    fn few_pages(&self) -> Option<impl Iterator<Item = u64>> {
        match self.start {
            WatchedAddress::Linear(start) if self.length <= 4 * PAGE => {
                Some(by_page(start, self.length).map(|(at, _)| at & !(PAGE - 1)))
            }
            _ => None,
        }
    }
}

/// The start of watched memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum WatchedAddress {
    /// A linear address in any address space.
    Linear(u64),
    /// A guest-physical address, accessed through any linear address.
    Physical(u64),
}

/// The accesses for which a [`Watchpoint`] stops the run. An instruction that changes memory both
/// reads and writes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum WatchKind {
    /// Stop on reads.
    Read,
    /// Stop on writes.
    Write,
    /// Stop on reads and writes.
    ReadWrite,
}

impl WatchKind {
    fn has(self, kind: Kind) -> bool {
        match kind {
            Kind::Read => self != Self::Write,
            Kind::Write => self != Self::Read,
            Kind::Fetch => false,
        }
    }
}

/// All watchpoints, and the address ranges that they cover, for each kind of access and of address.
#[derive(Debug, Default)]
pub(crate) struct Watches {
    all: Vec<Watchpoint>,
    linear: WatchedRanges,
    physical: WatchedRanges,
}

#[derive(Debug, Default)]
struct WatchedRanges {
    reads: Spans,
    writes: Spans,
}

/// Address ranges as first and last address, sorted and not adjacent.
#[derive(Debug, Default)]
struct Spans(Vec<(u64, u64)>);

impl Spans {
    fn new(mut stretches: Vec<(u64, u64)>) -> Self {
        stretches.sort_unstable();
        let mut apart: Vec<(u64, u64)> = Vec::new();
        for (first, last) in stretches {
            match apart.last_mut() {
                Some(before) if first <= before.1 => before.1 = before.1.max(last),
                _ => apart.push((first, last)),
            }
        }
        Self(apart)
    }

    /// Adds a range if it neither overlaps nor touches others; returns whether it was added.
    fn insert(&mut self, (first, last): (u64, u64)) -> bool {
        let after = self.0.partition_point(|stretch| stretch.0 <= last);
        let is_apart = after == 0 || self.0[after - 1].1 < first;
        if is_apart {
            self.0.insert(after, (first, last));
        }
        is_apart
    }

    /// Removes a range if it is present exactly as it was added; returns whether it was removed.
    fn remove(&mut self, stretch: (u64, u64)) -> bool {
        let found = self.0.binary_search(&stretch);
        if let Ok(at) = found {
            self.0.remove(at);
        }
        found.is_ok()
    }

    /// The watched parts of the addresses `first` to `last`.
    fn within(&self, first: u64, last: u64) -> impl Iterator<Item = (u64, u64)> {
        let after = self.0.partition_point(|stretch| stretch.0 <= last);
        let here = self.0[..after].iter().rev();
        let here = here.take_while(move |stretch| stretch.1 >= first);
        here.map(move |stretch| (stretch.0.max(first), stretch.1.min(last)))
    }

    /// Whether any of the addresses `first` to `last` is watched.
    fn hit(&self, first: u64, last: u64) -> bool {
        let before = self.0.partition_point(|stretch| stretch.0 <= last);
        before > 0 && self.0[before - 1].1 >= first
    }
}

impl WatchedRanges {
    fn hit(&self, kind: Kind, first: u64, length: u64) -> bool {
        let spans = match kind {
            Kind::Read => &self.reads,
            Kind::Write => &self.writes,
            Kind::Fetch => return false,
        };
        length > 0 && spans.hit(first, first.saturating_add(length - 1))
    }
}

impl Watches {
    #[inline(always)]
    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Whether any of `length` bytes is watched.
    pub(crate) fn hit(&self, linear: u64, gpa: u64, length: u64, kind: Kind) -> bool {
        self.linear.hit(kind, linear, length) || self.physical.hit(kind, gpa, length)
    }

    /// The offset in an access of the first watchpoint that none of `reported` has hit.
    pub(super) fn first_unreported(
        &self,
        reported: &[StopReason],
        access: (u64, u64, u64),
        kind: Kind,
    ) -> Option<u64> {
        let hits = |watch: &Watchpoint, reason: &StopReason| match *reason {
            StopReason::Watch {
                linear,
                gpa,
                length,
                write,
            } => {
                write == (kind == Kind::Write)
                    && watch.offset_in((linear, gpa, length), kind).is_some()
            }
            _ => false,
        };
        let offsets = self.all.iter().filter_map(|watch| {
            let offset = watch.offset_in(access, kind)?;
            (!reported.iter().any(|reason| hits(watch, reason))).then_some(offset)
        });
        offsets.min()
    }

    /// Offsets in a page at which an access of at most `reach` bytes may begin without touching
    /// watched memory, a bit for each 64 bytes.
    pub(crate) fn open(&self, linear: u64, gpa: u64, reach: u64) -> u64 {
        let page = |address| address & !(PAGE - 1);
        let spans = [
            (&self.linear.reads, page(linear)),
            (&self.linear.writes, page(linear)),
            (&self.physical.reads, page(gpa)),
            (&self.physical.writes, page(gpa)),
        ];
        let mut open = u64::MAX;
        for (spans, page) in spans {
            for (first, last) in spans.within(page, page + (PAGE - 1)) {
                let from = (first - page).saturating_sub(reach - 1) / 64;
                let to = (last - page) / 64;
                open &= !(u64::MAX << from & u64::MAX >> (63 - to));
            }
        }
        open
    }

    /// Whether accesses of this kind to a page must take the slow path, as one of its bytes is
    /// watched.
    pub(crate) fn has_page(&self, linear: u64, gpa: u64, kind: Kind) -> bool {
        let page = |address| address & !(PAGE - 1);
        !self.is_empty() && self.hit(page(linear), page(gpa), PAGE, kind)
    }

    fn add(&mut self, watch: Watchpoint) {
        self.all.push(watch);
        self.change(watch, Spans::insert);
    }

    /// Removes a watchpoint; returns whether there was an equal one.
    fn remove(&mut self, watch: Watchpoint) -> bool {
        let found = self.all.iter().position(|other| *other == watch);
        if let Some(at) = found {
            self.all.swap_remove(at);
            let (start, end) = watch.range();
            let mut others = self.all.iter().map(Watchpoint::range);
            match others.any(|(other, other_end)| start < other_end && other < end) {
                true => self.sort(),
                false => self.change(watch, Spans::remove),
            }
        }
        found.is_some()
    }

    /// Updates the ranges to which a watchpoint belongs. If its range cannot be added or removed
    /// alone, all ranges are computed again.
    fn change(&mut self, watch: Watchpoint, change: fn(&mut Spans, (u64, u64)) -> bool) {
        let (start, end) = watch.range();
        let stretches = match watch.start {
            WatchedAddress::Linear(_) => &mut self.linear,
            WatchedAddress::Physical(_) => &mut self.physical,
        };
        if start == end {
            return;
        }
        let mut is_apart = true;
        for (kind, spans) in [
            (Kind::Read, &mut stretches.reads),
            (Kind::Write, &mut stretches.writes),
        ] {
            is_apart &= !watch.kind.has(kind) || change(spans, (start, end - 1));
        }
        if !is_apart {
            self.sort();
        }
    }

    fn sort(&mut self) {
        let spans = |is_linear: bool, kind| {
            let stretches = self.all.iter().filter_map(|watch| {
                let (start, linear) = match watch.start {
                    WatchedAddress::Linear(start) => (start, true),
                    WatchedAddress::Physical(start) => (start, false),
                };
                let last = start.saturating_add(watch.length.checked_sub(1)?);
                (linear == is_linear && watch.kind.has(kind)).then_some((start, last))
            });
            Spans::new(stretches.collect())
        };
        let stretches = |is_linear| WatchedRanges {
            reads: spans(is_linear, Kind::Read),
            writes: spans(is_linear, Kind::Write),
        };
        (self.linear, self.physical) = (stretches(true), stretches(false));
    }
}

impl Debugger {
    /// Makes runs stop after each instruction that accesses this memory;
    /// [`StopReason::Watch`] describes the first eight accesses of an instruction, or of 4,096
    /// iterations of REP, and after those the first read and the first write of each watchpoint.
    ///
    /// There may be any number of watchpoints, of any length. Only accesses to their pages are
    /// slower. Reads of descriptor tables and task-state segments count as accesses, and so do the
    /// stack writes of interrupts and exceptions; fetches of instructions and page walks do not.
    pub fn add_watchpoint(&mut self, watchpoint: Watchpoint) {
        self.0.observers.stops.watches.add(watchpoint);
        self.0.trap_accesses_to(&watchpoint);
    }

    /// Removes a watchpoint; returns whether there was an equal one.
    pub fn remove_watchpoint(&mut self, watchpoint: &Watchpoint) -> bool {
        // The watchpoint's pages return to the fast path at their next access.
        match watchpoint.few_pages() {
            Some(pages) => pages.for_each(|page| self.0.tlb.frame.close_part(page)),
            None => self.0.tlb.frame.close_parts(),
        }
        self.0.observers.stops.watches.remove(*watchpoint)
    }

    /// Replaces all watchpoints.
    pub fn set_watchpoints(&mut self, watchpoints: &[Watchpoint]) {
        if self.0.observers.stops.watches.all == watchpoints {
            return;
        }
        let before = std::mem::replace(
            &mut self.0.observers.stops.watches.all,
            watchpoints.to_vec(),
        );
        self.0.observers.stops.watches.sort();
        self.0.tlb.frame.close_parts();
        for new in watchpoints.iter().filter(|watch| !before.contains(watch)) {
            self.0.trap_accesses_to(new);
        }
    }
}

impl Cpu {
    /// Makes accesses to newly watched memory take the slow path. A debugger that watches a
    /// kernel's freed memory calls this thousands of times a second: a few pages are therefore
    /// dropped one by one.
    fn trap_accesses_to(&mut self, watchpoint: &Watchpoint) {
        match watchpoint.few_pages() {
            Some(pages) => pages.for_each(|page| self.tlb.invalidate_page(page)),
            None => self.tlb.clear_entries(),
        }
    }

    /// Stops the run if an access to `targets`, which begins at `linear`, is watched.
    #[inline(always)]
    pub(crate) fn check_watchpoints(
        &mut self,
        targets: [Option<Target>; 2],
        linear: u64,
        length: usize,
        kind: Kind,
    ) {
        if !self.observers.stops.watches.is_empty() {
            self.match_watches(targets, linear, length as u64, kind);
        }
    }

    #[inline(never)]
    fn match_watches(
        &mut self,
        targets: [Option<Target>; 2],
        linear: u64,
        length: u64,
        kind: Kind,
    ) {
        for (target, (linear, length)) in targets.into_iter().zip(by_page(linear, length)) {
            let linear = linear & self.derived.linear_mask;
            let Some(Target::Ram { gpa, .. } | Target::Mmio { gpa }) = target else {
                continue;
            };
            let code = self.code_address();
            let stops = &mut self.observers.stops;
            if stops.watches.hit(linear, gpa, length, kind)
                && !stops.exempt.takes(code, linear, length)
                && stops.next_hit(linear, gpa, length, kind).is_some()
            {
                self.stop_for(StopReason::Watch {
                    linear,
                    gpa,
                    length,
                    write: kind == Kind::Write,
                });
            }
        }
    }

    /// Stops the run if a device has written to watched memory.
    pub(crate) fn check_device_write(&mut self, gpa: u64, length: u64) {
        if self
            .observers
            .stops
            .watches
            .physical
            .hit(Kind::Write, gpa, length)
        {
            self.stop_for(StopReason::DeviceWrite { gpa, length });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_spans_are_hit() {
        let spans = Spans::new(vec![(10, 19), (15, 16), (30, 30), (u64::MAX - 1, u64::MAX)]);
        let hits = [
            (0, 9),
            (0, 10),
            (16, 17),
            (19, 25),
            (20, 29),
            (29, 31),
            (31, 40),
        ];
        let found = hits.map(|(first, last)| spans.hit(first, last));
        assert_eq!(found, [false, true, true, true, false, true, false]);
        assert!(spans.hit(u64::MAX, u64::MAX) && !Spans::default().hit(0, u64::MAX));
    }

    #[test]
    fn incremental_updates_match_rebuild() {
        let watch = |(first, last): (u64, u64)| Watchpoint {
            start: WatchedAddress::Linear(first),
            length: last + 1 - first,
            kind: WatchKind::Write,
        };
        let stretches = [
            (30, 39),
            (10, 19),
            (50, 50),
            (15, 16),
            (20, 29),
            (0, 3),
            (45, 60),
        ];
        let check = |watches: &Watches, some: &[(u64, u64)]| {
            for at in 0..70 {
                let is_hit = some
                    .iter()
                    .any(|&(first, last)| (first..=last).contains(&at));
                assert_eq!(
                    watches.linear.hit(Kind::Write, at, 1),
                    is_hit,
                    "{some:?} {at}"
                );
                assert!(!watches.linear.hit(Kind::Read, at, 1));
            }
        };
        let mut watches = Watches::default();
        for count in 0..stretches.len() {
            watches.add(watch(stretches[count]));
            check(&watches, &stretches[..=count]);
        }
        for count in (0..stretches.len()).rev() {
            assert!(watches.remove(watch(stretches[count])));
            check(&watches, &stretches[..count]);
        }
        assert!(!watches.remove(watch(stretches[0])));
    }
}
