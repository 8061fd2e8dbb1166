//! The order in which pages are pushed during post-copy.

use crate::{PageRange, PageSet};

/// The order in which unrequested pages are pushed. Requested pages are sent before all others.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Prepaging {
    /// From the first page to the last.
    Sequential,
    /// Pushes pages in ascending order, starting from the most recently requested page.
    ForwardFrom,
    /// Pushes pages round-robin from the most recent fault locations (pivots), each in the
    /// direction of the guest's accesses.
    Bubble {
        /// Number of fault locations to track.
        pivots: u8,
    },
    /// Sends these pages first, for example a recorded working set, and then the rest.
    Recorded(Vec<PageRange>),
}

/// Maximum distance in pages at which a fault belongs to an existing pivot.
const NEAR: u64 = 64;

/// A location of recent page faults, from which pages are pushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Pivot {
    /// The page of the most recent fault at this pivot.
    asked: u64,
    /// The next page to send.
    next: u64,
    down: bool,
    /// Whether no pages are left to send in the pivot's direction.
    over: bool,
}

/// Takes pages from a set in the order of a [`Prepaging`]. Each page is taken once.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Prepager {
    policy: Prepaging,
    around: u32,
    /// Ordered by most recent fault first.
    pivots: Vec<Pivot>,
    turn: usize,
    next: u64,
    recorded: usize,
}

impl Prepager {
    /// Creates a prepager that sends `around` neighbours with each requested page.
    pub fn new(policy: Prepaging, around: u32) -> Self {
        Self {
            policy,
            around,
            pivots: Vec::new(),
            turn: 0,
            next: 0,
            recorded: 0,
        }
    }

    /// Handles a fault on `page`: removes it and its neighbours from `left`, if present, and
    /// returns them.
    pub fn ask(&mut self, page: u64, left: &mut PageSet) -> Vec<PageRange> {
        // Update the policy even if the page is already in transit, because the fault still shows
        // where the guest is working.
        match self.policy {
            Prepaging::Bubble { pivots } => self.update_pivot(page, pivots.max(1).into()),
            Prepaging::ForwardFrom => self.next = page,
            Prepaging::Sequential | Prepaging::Recorded(_) => {}
        }
        if !left.contains(page) {
            return Vec::new();
        }
        let count = self.around.saturating_add(1);
        match (&self.policy, self.pivots.first_mut()) {
            (Prepaging::Bubble { .. }, Some(pivot)) => take_from_pivot(left, pivot, count),
            _ => left.take_from(page, count),
        }
    }

    /// Records a fault on `page` as the most recent pivot, keeping at most `max` pivots. If an
    /// existing pivot is nearby, the new one replaces it and points in the direction in which the
    /// faults moved.
    fn update_pivot(&mut self, page: u64, max: usize) {
        let near = |pivot: &Pivot| {
            let (low, high) = (pivot.asked.min(pivot.next), pivot.asked.max(pivot.next));
            (low.saturating_sub(NEAR)..=high.saturating_add(NEAR)).contains(&page)
        };
        let down = match self.pivots.iter().position(near) {
            Some(index) => page < self.pivots.remove(index).asked,
            None => false,
        };
        self.pivots.truncate(max - 1);
        let pivot = Pivot {
            asked: page,
            next: page,
            down,
            over: false,
        };
        self.pivots.insert(0, pivot);
    }

    /// Takes the next pages from `left`, at most `max`. The result is only empty if `left` is.
    pub fn take(&mut self, left: &mut PageSet, max: u32) -> Vec<PageRange> {
        if let Prepaging::Recorded(pages) = &self.policy {
            while let Some(range) = pages.get(self.recorded) {
                let taken = take_within(left, *range, max);
                if !taken.is_empty() {
                    return taken;
                }
                self.recorded += 1;
            }
        }
        for _ in 0..self.pivots.len() {
            self.turn = (self.turn + 1) % self.pivots.len();
            let pivot = &mut self.pivots[self.turn];
            if !pivot.over {
                let taken = take_from_pivot(left, pivot, max);
                pivot.over = taken.is_empty();
                if !pivot.over {
                    return taken;
                }
            }
        }
        let mut taken = left.take_from(self.next, max);
        if taken.is_empty() {
            taken = left.take_from(0, max);
        }
        self.next = taken.last().map_or(0, |range| range.end());
        taken
    }
}

/// Takes up to `max` pages from a pivot, in its direction.
fn take_from_pivot(left: &mut PageSet, pivot: &mut Pivot, max: u32) -> Vec<PageRange> {
    if !pivot.down {
        let taken = left.take_from(pivot.next, max);
        pivot.next = taken.last().map_or(pivot.next, |range| range.end());
        return taken;
    }
    let mut pages = Vec::new();
    while let Some(page) = left
        .at_or_before(pivot.next)
        .filter(|_| pages.len() < max as usize)
    {
        left.remove(page);
        pages.push(page);
        // A descending pivot stops at page 0.
        pivot.next = page.saturating_sub(1);
    }
    let mut taken = Vec::new();
    pages
        .iter()
        .rev()
        .for_each(|&page| PageRange::append(&mut taken, page));
    taken
}

fn take_within(left: &mut PageSet, range: PageRange, max: u32) -> Vec<PageRange> {
    let mut taken = Vec::new();
    for _ in 0..max {
        let next = left.at_or_after(range.first);
        let Some(page) = next.filter(|&page| page < range.end()) else {
            break;
        };
        left.remove(page);
        PageRange::append(&mut taken, page);
    }
    taken
}
