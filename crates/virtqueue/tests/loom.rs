//! Runs the real `DriverQueue` and `DeviceQueue` under `loom`, which tries the interleavings and
//! stale reads that the C++ memory model permits.
//!
//! The ring is made of `loom`'s atomics, and gives them the orderings that the queues ask for.
//! Buffers and indirect tables are cells, whose unordered accesses `loom` reports. The queues use
//! `SeqCst` only in fences, which is the only use that `loom` models.
//!
//! `HostRing` and `GuestRing` are not covered, nor are the types that use a mutex. `loom` does not
//! try executions in which a load reads a store that is issued later (load buffering).

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::panic::{Location, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::{self, Relaxed, SeqCst};

use loom::sync::atomic::{AtomicU64, fence};
use loom::thread::{self, JoinHandle};
use virtqueue::descriptor::RawDescriptor;
use virtqueue::ring::Area;
use virtqueue::testing::{config, segment};
use virtqueue::{Chain, DeviceQueue, DriverQueue, Fault, IndirectTables, Pending, Ring};

const INDIRECT_DESC: u64 = 1 << 28;
const EVENT_IDX: u64 = 1 << 29;
const VERSION_1: u64 = 1 << 32;
const RING_PACKED: u64 = 1 << 34;
const IN_ORDER: u64 = 1 << 35;

const TABLES: IndirectTables = IndirectTables {
    address: 0,
    entries: 2,
};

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
    let site = (Location::caller().file(), Location::caller().line());
    if order == Relaxed || WEAKENED.get() == Some(site) {
        return Relaxed;
    }
    SITES.with_borrow_mut(|sites| sites.insert(site));
    order
}

struct Memory {
    /// An atomic for each even offset in each area. The queues access a field with only one width.
    areas: [[AtomicU64; 32]; 3],
    /// The entries of the indirect tables, which start at address 0.
    tables: [loom::cell::Cell<RawDescriptor>; 8],
    /// A buffer for each request, whose address is its index.
    buffers: [loom::cell::Cell<u32>; 4],
}

// SAFETY: `loom` runs one thread of a model at a time, and itself reports races on the cells.
unsafe impl Sync for Memory {}

#[derive(Clone)]
struct LoomRing(Arc<Memory>);

macro_rules! accessors {
    ($load:ident, $store:ident, $type:ty) => {
        #[track_caller]
        fn $load(&self, area: Area, index: usize, order: Ordering) -> Result<$type, Fault> {
            let atomic = &self.0.areas[area as usize][index * size_of::<$type>() / 2];
            Ok(<$type>::try_from(atomic.load(granted(order))).unwrap())
        }

        #[track_caller]
        fn $store(
            &self,
            area: Area,
            index: usize,
            value: $type,
            order: Ordering,
        ) -> Result<(), Fault> {
            let atomic = &self.0.areas[area as usize][index * size_of::<$type>() / 2];
            atomic.store(value.into(), granted(order));
            Ok(())
        }
    };
}

impl Ring for LoomRing {
    accessors!(load_u16, store_u16, u16);
    accessors!(load_u32, store_u32, u32);
    accessors!(load_u64, store_u64, u64);

    #[track_caller]
    fn fence(&self) -> Result<(), Fault> {
        // The planted bug keeps all but the ordering of stores before loads.
        let is_weakened = granted(SeqCst) == Relaxed;
        fence(if is_weakened {
            Ordering::AcqRel
        } else {
            SeqCst
        });
        Ok(())
    }

    fn read_table(&self, table: u64, into: &mut [RawDescriptor]) -> Result<(), Fault> {
        let cells = &self.0.tables[usize::try_from(table / 16).unwrap()..];
        for (entry, cell) in into.iter_mut().zip(cells) {
            *entry = cell.get();
        }
        Ok(())
    }

    fn write_table(&self, table: u64, from: &[RawDescriptor]) -> Result<(), Fault> {
        let cells = &self.0.tables[usize::try_from(table / 16).unwrap()..];
        for (entry, cell) in from.iter().zip(cells) {
            cell.set(*entry);
        }
        Ok(())
    }
}

/// Request `n` holds `n + 1` in its buffer, and the device answers with the complement.
struct Driver {
    queue: DriverQueue<LoomRing>,
    added: usize,
    answered: usize,
}

impl Driver {
    /// Publishes `count` requests at once, and returns whether to kick.
    fn submit(&mut self, count: usize) -> bool {
        for _ in 0..count {
            self.queue.ring().0.buffers[self.added].set(payload(self.added));
            let buffer = [segment(self.added as u64, 4)];
            self.queue.add(&buffer, &buffer).unwrap();
            self.added += 1;
        }
        self.queue.publish().unwrap().is_due()
    }

    /// Takes answers until it may sleep.
    fn work(&mut self) {
        loop {
            self.queue.disable_interrupts().unwrap();
            while let Some(used) = self.queue.take_used().expect("stale data") {
                let answer = self.queue.ring().0.buffers[self.answered].get();
                let expected = (4, !payload(self.answered));
                assert_eq!((used.written, answer), expected, "stale data");
                self.answered += 1;
            }
            if self.queue.enable_interrupts().expect("stale data") == Pending::None {
                return;
            }
        }
    }
}

struct Device {
    queue: DeviceQueue<LoomRing>,
    chain: Chain,
    served: usize,
}

impl Device {
    /// Answers the available requests, and returns whether to interrupt.
    fn serve(&mut self) -> bool {
        while let Some(head) = self.queue.pop(&mut self.chain).expect("stale data") {
            let expected = [segment(self.served as u64, 4)];
            assert_eq!(self.chain.readable(), expected, "stale data");
            assert_eq!(self.chain.writable(), expected, "stale data");
            let buffer = &self.queue.ring().0.buffers[self.served];
            assert_eq!(buffer.replace(!payload(self.served)), payload(self.served));
            self.queue.complete(head, 4).unwrap();
            self.served += 1;
        }
        self.queue.flush().unwrap().is_due()
    }

    /// Serves requests until it may sleep.
    fn work(&mut self, interrupt: impl Fn()) {
        loop {
            self.queue.disable_kicks().unwrap();
            if self.serve() {
                interrupt();
            }
            if self.queue.enable_kicks().expect("stale data") == Pending::None {
                return;
            }
        }
    }
}

fn payload(request: usize) -> u32 {
    u32::try_from(request + 1).unwrap()
}

/// Unoptimized queues need more stack than `loom` provides by default.
fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let builder = thread::Builder::new().stack_size(1 << 15);
    builder.spawn(work).unwrap()
}

/// Checks `model` on a ring of four descriptors that has already carried one request, so that the
/// event indices are out of date and the third request wraps around.
fn check(features: u64, preemptions: Option<usize>, model: fn(Driver, Device)) {
    let run = move || {
        let config = config(VERSION_1 | features, 4, 0x1000);
        let ring = LoomRing(Arc::new(Memory {
            areas: Default::default(),
            tables: Default::default(),
            buffers: Default::default(),
        }));
        let tables = (features & INDIRECT_DESC != 0).then_some(TABLES);
        let mut driver = Driver {
            queue: DriverQueue::new(&config, ring.clone(), tables).unwrap(),
            added: 0,
            answered: 0,
        };
        let mut device = Device {
            queue: DeviceQueue::new(&config, ring),
            chain: Chain::new(&config),
            served: 0,
        };
        device.queue.disable_kicks().unwrap();
        driver.queue.disable_interrupts().unwrap();
        driver.submit(1);
        device.serve();
        driver.queue.take_used().unwrap().unwrap();
        driver.answered += 1;
        model(driver, device);
    };
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = preemptions;
    builder.check(move || drop(spawn(run)));
}

/// The driver publishes two requests while the device goes to sleep.
fn kick(mut driver: Driver, mut device: Device) {
    let device = spawn(move || {
        device.work(|| ());
        device.served
    });
    let is_kicked = driver.submit(2);
    assert!(
        device.join().unwrap() == 3 || is_kicked,
        "a lost notification"
    );
}

/// The device answers two requests while the driver goes to sleep.
fn interrupt(mut driver: Driver, mut device: Device) {
    driver.submit(2);
    let driver = spawn(move || {
        driver.work();
        driver.answered
    });
    let is_interrupted = device.serve();
    assert!(
        driver.join().unwrap() == 3 || is_interrupted,
        "a lost notification"
    );
}

/// Both sides sleep until they are notified, so a lost notification is a deadlock.
fn conversation(mut driver: Driver, mut device: Device) {
    let kicks = Arc::new(loom::sync::Notify::new());
    let interrupts = Arc::new(loom::sync::Notify::new());
    let (kicked, interrupt) = (Arc::clone(&kicks), Arc::clone(&interrupts));
    spawn(move || {
        loop {
            device.work(|| interrupt.notify());
            if device.served == 4 {
                return;
            }
            kicked.wait();
        }
    });
    loop {
        while driver.added < 4 && driver.added - driver.answered < 2 {
            if driver.submit(1) {
                kicks.notify();
            }
        }
        driver.work();
        if driver.answered == 4 {
            return;
        }
        if driver.added == 4 || driver.added - driver.answered == 2 {
            interrupts.wait();
        }
    }
}

/// Returns all subsets of the feature bits in `mask`.
fn combinations(mask: u64) -> impl Iterator<Item = u64> {
    std::iter::successors(Some(mask), move |&subset| {
        Some(subset.checked_sub(1)? & mask)
    })
}

fn races(mask: u64) {
    for features in combinations(mask) {
        check(features, None, kick);
        check(features, None, interrupt);
    }
}

#[test]
fn both_layouts_keep_data_and_notifications() {
    races(RING_PACKED);
}

#[test]
#[ignore = "long test"]
fn long_models_find_each_weakened_ordering() {
    let models = || races(RING_PACKED | EVENT_IDX);
    models();
    let sites = SITES.take();
    assert_eq!(sites.len(), 17, "{sites:?}");
    let mut unnecessary = Vec::new();
    for site in sites {
        WEAKENED.set(Some(site));
        let Err(panic) = catch_unwind(models) else {
            unnecessary.push(Path::new(site.0).file_name().unwrap());
            continue;
        };
        let text = panic.downcast_ref::<&str>().map(|&text| text.to_owned());
        let message = text.or_else(|| panic.downcast_ref().cloned()).unwrap();
        let symptoms = ["stale data", "a lost notification", "Causality violation"];
        assert!(symptoms.iter().any(|text| message.contains(text)));
    }
    // The device releases each used descriptor of a packed batch. The driver reads them only after
    // the first one, which is released last.
    assert_eq!(unnecessary, ["packed_device.rs"]);
}

#[test]
#[ignore = "long test"]
fn long_all_features_keep_data_and_notifications() {
    let all = RING_PACKED | EVENT_IDX | IN_ORDER | INDIRECT_DESC;
    races(all);
    for features in combinations(all) {
        check(features, Some(1), conversation);
    }
}
