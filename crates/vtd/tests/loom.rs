//! Checks the source of the device TLB and of the drain with `loom`, which tries the interleavings
//! and stale reads that the C++ memory model permits.
//!
//! The two files are compiled again, with the atomics below and with smaller tables. They use no
//! `SeqCst`, which `loom` would weaken. The models call them in the order in which `DmaMemory` and
//! the unit do. Pins are not covered, because a mutex protects them. `loom` does not try executions
//! in which a load reads a store that is issued later (load buffering).

#[expect(dead_code, reason = "`begin_everywhere` only claims a slot")]
#[path = "../src/requesters/in_flight.rs"]
mod in_flight;
#[path = "../src/requesters/tlb.rs"]
mod tlb;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::Range;
use std::panic::{Location, catch_unwind};
use std::rc::Rc;
use std::sync::atomic::Ordering::{self, Relaxed, SeqCst};

use loom::sync::{Mutex, MutexGuard};
use loom::thread;
use vtd::Translation;

use in_flight::{EVERYTHING, InFlight};
use tlb::Tlb;

const SLOTS: usize = 2;
const TLB_ENTRIES: u64 = 2;

/// A line of the source that asks for more than `Relaxed`.
type Site = (&'static str, u32);

// All threads of a model run on the thread of its test.
thread_local! {
    static SITES: RefCell<BTreeSet<Site>> = RefCell::default();
    static WEAKENED: Cell<Option<Site>> = Cell::default();
}

/// Returns the ordering that the caller gets, which is `Relaxed` at the planted bug.
#[track_caller]
fn granted(order: Ordering) -> Ordering {
    assert_ne!(order, SeqCst, "loom does not model this ordering");
    let site = (Location::caller().file(), Location::caller().line());
    if order == Relaxed || WEAKENED.get() == Some(site) {
        return Relaxed;
    }
    SITES.with_borrow_mut(|sites| sites.insert(site));
    order
}

#[track_caller]
fn fence(order: Ordering) {
    if granted(order) != Relaxed {
        loom::sync::atomic::fence(order);
    }
}

#[derive(Debug, Default)]
struct AtomicU64(loom::sync::atomic::AtomicU64);

impl AtomicU64 {
    fn new(value: u64) -> Self {
        Self(value.into())
    }

    #[track_caller]
    fn load(&self, order: Ordering) -> u64 {
        self.0.load(granted(order))
    }

    #[track_caller]
    fn store(&self, value: u64, order: Ordering) {
        self.0.store(value, granted(order));
    }

    #[track_caller]
    fn swap(&self, value: u64, order: Ordering) -> u64 {
        self.0.swap(value, granted(order))
    }

    #[track_caller]
    fn fetch_add(&self, value: u64, order: Ordering) -> u64 {
        self.0.fetch_add(value, granted(order))
    }

    #[track_caller]
    fn fetch_or(&self, value: u64, order: Ordering) -> u64 {
        self.0.fetch_or(value, granted(order))
    }

    #[track_caller]
    fn compare_exchange(
        &self,
        old: u64,
        new: u64,
        ok: Ordering,
        err: Ordering,
    ) -> Result<u64, u64> {
        self.0.compare_exchange(old, new, granted(ok), granted(err))
    }
}

/// Stands in for `vtd::AccessKind::Write`, whose methods are private.
#[derive(Clone, Copy)]
struct AccessKind;

impl AccessKind {
    fn reads(self) -> bool {
        false
    }

    fn writes(self) -> bool {
        true
    }
}

fn check(model: impl Fn() + Send + Sync + 'static) {
    loom::model::Builder::new().check(model);
}

/// Maps `iova` to the frame that is 1 MiB above it.
fn fill(tlb: &Tlb, iova: u64) {
    let translation = Translation {
        address: iova + (1 << 20),
        inside_bits: 12,
        read: true,
        write: true,
        snoop: false,
    };
    tlb.insert(iova, &translation);
}

/// A device looks up one of two pages while the second replaces the first in their common entry.
fn replacement() {
    const PAGES: [u64; 2] = [0, TLB_ENTRIES << 12];
    for page in PAGES {
        check(move || {
            let tlb = Rc::new(Tlb::default());
            fill(&tlb, PAGES[0]);
            let device = Rc::clone(&tlb);
            thread::spawn(move || {
                if let Some(hit) = device.lookup(page, AccessKind) {
                    assert_eq!(hit, (page + (1 << 20), 0x1000), "a torn entry");
                }
            });
            fill(&tlb, PAGES[1]);
        });
    }
}

struct Machine {
    tlb: Tlb,
    in_flight: InFlight,
    /// The frame behind page 0. `loom` reports accesses to it that are not ordered.
    frame: loom::cell::Cell<u8>,
    /// The unit's lock, and whether a wait descriptor is stalled.
    is_stalled: Mutex<bool>,
}

const REUSED: u8 = 1;

impl Machine {
    fn dma(&self) {
        let ticket = self.in_flight.begin(0, 0, 8, false);
        if self.tlb.lookup(0, AccessKind).is_some() {
            assert_ne!(self.frame.get(), REUSED, "DMA to a revoked page");
        }
        if self.in_flight.end(ticket).is_some() {
            self.run_queue(None);
        }
    }

    /// Starts an invalidation or resumes the queue. The guest reuses the frame on completion.
    fn run_queue(&self, invalidated: Option<&Range<u64>>) {
        let mut is_stalled = self.is_stalled.lock().unwrap();
        if let Some(range) = invalidated {
            self.tlb.invalidate(range);
            self.in_flight.await_range(range);
            *is_stalled = true;
        }
        let completes = *is_stalled && self.in_flight.is_drained();
        *is_stalled &= !completes;
        drop(is_stalled);
        if completes {
            self.frame.set(REUSED);
        }
    }
}

/// The guest revokes page 0 while `threads` threads each access it `accesses` times. Meanwhile,
/// `slow` accesses to another page occupy slots and never end.
fn revocation(range: Range<u64>, slow: usize, threads: usize, accesses: usize) {
    let mut builder = loom::model::Builder::new();
    // With more than one access, only executions with up to three preemptions are tried.
    builder.preemption_bound = (threads * accesses > 1).then_some(3);
    builder.check(move || {
        let machine = Rc::new(Machine {
            tlb: Tlb::default(),
            in_flight: InFlight::default(),
            frame: loom::cell::Cell::new(0),
            is_stalled: Mutex::new(false),
        });
        fill(&machine.tlb, 0);
        for _ in 0..slow {
            machine.in_flight.begin(0, 0x1000, 8, false);
        }
        let spawn = |_| {
            let machine = Rc::clone(&machine);
            thread::spawn(move || (0..accesses).for_each(|_| machine.dma()))
        };
        let devices: Vec<_> = (0..threads).map(spawn).collect();
        machine.run_queue(Some(&range));
        for device in devices {
            device.join().unwrap();
        }
        assert_eq!(machine.frame.get(), REUSED, "a stalled invalidation");
    });
}

/// A write either uses the new memory map, or learns at its end that it has marked the old one.
fn hotplug() {
    check(|| {
        let state = Rc::new((InFlight::default(), AtomicU64::new(0)));
        let device = Rc::clone(&state);
        // The write lasts until after the hotplug.
        let device = thread::spawn(move || (device.0.begin(0, 0, 8, true), device.1.load(Relaxed)));
        let (in_flight, memory_version) = &*state;
        memory_version.fetch_add(1, Relaxed);
        in_flight.flag_writes();
        let (ticket, version) = device.join().unwrap();
        let is_flagged = in_flight
            .end(ticket)
            .is_some_and(|access| access.has_marked_old_memory());
        assert_ne!((version, is_flagged), (0, false), "a lost dirty page");
    });
}

fn models() {
    replacement();
    hotplug();
    revocation(EVERYTHING, 0, 1, 1);
    for slow in 0..=SLOTS {
        revocation(0..0x1000, slow, 1, 1);
    }
}

#[test]
fn tlb_and_drain_are_correct_in_every_execution() {
    models();
}

#[test]
#[ignore = "long test"]
fn long_models_find_each_weakened_ordering() {
    models();
    let sites = SITES.take();
    assert_eq!(sites.len(), 8, "{sites:?}");
    for site in sites {
        WEAKENED.set(Some(site));
        let panic = catch_unwind(models).expect_err(&format!("{site:?} can be relaxed"));
        let message = panic.downcast_ref::<String>().unwrap();
        let symptoms = [
            "a torn entry",
            "a revoked page",
            "a lost dirty page",
            "Causality violation",
        ];
        assert!(symptoms.iter().any(|text| message.contains(text)));
    }
}

#[test]
#[ignore = "long test"]
fn long_drain_covers_reused_slots_and_two_threads() {
    for slow in 0..=SLOTS {
        revocation(0..0x1000, slow, 1, 2);
        revocation(0..0x1000, slow, 2, 1);
    }
    revocation(EVERYTHING, 0, 2, 1);
}
