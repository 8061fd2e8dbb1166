//! Runs the real `DriverQueue` and `DeviceQueue` under `loom`, which tries the interleavings and
//! stale reads that the C++ memory model permits.
//!
//! The ring is made of `loom`'s atomics, and gives them the orderings that the queues ask for.
//! Buffers and indirect tables are cells, whose unordered accesses `loom` reports. The queues use
//! `SeqCst` only in fences, which is the only use that `loom` models.
//!
//! `HostRing` and `GuestRing` are not covered, nor is contention on a mutex. `loom` does not
//! try executions in which a load reads a store that is issued later (load buffering).

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::panic::{Location, UnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::{self, Relaxed, SeqCst};

use loom::sync::atomic::{AtomicU64, fence};
use loom::thread::{self, JoinHandle};
use virtqueue::driver::IndirectTables;
use virtqueue::ring::{Area, RawDescriptor};
use virtqueue::testing::{config, segment};
use virtqueue::vm_memory::GuestMemoryMmap;
use virtqueue::{Chain, DeviceQueue, DriverQueue, Fault, Notify, Pending, Ring};

use crate::common::owner::Requests;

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

/// A planted bug, which the models must find.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    /// This line gets `Relaxed`.
    Weakened(Site),
    /// The fences in the files with this suffix do not order stores before loads.
    Unfenced(&'static str),
    /// A side sleeps although work arrived while it was enabling notifications.
    NoRecheck,
}

// All threads of a model run on the thread of its test.
thread_local! {
    static SITES: RefCell<BTreeSet<Site>> = RefCell::default();
    static BUG: Cell<Option<Bug>> = Cell::default();
}

/// Returns the ordering that the caller gets, which is `Relaxed` at the planted bug.
#[track_caller]
fn granted(order: Ordering) -> Ordering {
    let site = (Location::caller().file(), Location::caller().line());
    if order == Relaxed || BUG.get() == Some(Bug::Weakened(site)) {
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
    buffers: [loom::cell::Cell<u32>; 5],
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
        // The planted bugs keep all but the ordering of stores before loads.
        let file = Location::caller().file();
        let is_unfenced = matches!(BUG.get(), Some(Bug::Unfenced(side)) if file.ends_with(side));
        let is_weakened = is_unfenced || granted(SeqCst) == Relaxed;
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

/// The API through which the device serves its queue.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Mode {
    /// Pops and completes all available chains, then flushes once.
    Batched,
    /// Flushes after each chain.
    Immediate,
    /// Like `Immediate`, but first puts each chain back, and saves and resumes the queue.
    Resumed,
    /// Uses `flush_without_interrupt`, and calls `needs_interrupt` while a completion is still
    /// unflushed.
    Deferred,
    /// Runs the library's loop.
    Server,
    /// Keeps the requests, and completes them newest first.
    Async,
}

const MODES: [Mode; 6] = [
    Mode::Batched,
    Mode::Immediate,
    Mode::Resumed,
    Mode::Deferred,
    Mode::Server,
    Mode::Async,
];

/// Request `n` holds `n + 1` in its buffer, and the device answers with the complement.
struct Driver {
    queue: DriverQueue<LoomRing>,
    /// The latest request that got each chain ID.
    requests: [usize; 4],
    added: usize,
    answered: usize,
    expects_order: bool,
    delays_interrupts: bool,
}

impl Driver {
    /// Publishes `count` requests at once, and returns whether to kick.
    fn submit(&mut self, count: usize) -> bool {
        for _ in 0..count {
            self.queue.ring().0.buffers[self.added].set(payload(self.added));
            let buffer = [segment(self.added as u64, 4)];
            let id = self.queue.add(&buffer, &buffer).unwrap();
            self.requests[usize::from(id)] = self.added;
            self.added += 1;
        }
        self.queue.publish().unwrap().is_due()
    }

    /// Takes answers until it may sleep.
    fn work(&mut self) {
        loop {
            self.queue.disable_interrupts().unwrap();
            while let Some(used) = self.queue.take_used().expect("stale data") {
                let request = self.requests[usize::from(used.id)];
                if self.expects_order {
                    assert_eq!(request, self.answered, "stale data");
                }
                let answer = self.queue.ring().0.buffers[request].get();
                assert_eq!((used.written, answer), (4, !payload(request)), "stale data");
                self.answered += 1;
            }
            let pending = if self.delays_interrupts {
                self.queue.enable_interrupts_delayed()
            } else {
                self.queue.enable_interrupts()
            };
            if may_sleep(pending.expect("stale data")) {
                return;
            }
        }
    }
}

struct Device {
    mode: Mode,
    queue: DeviceQueue<LoomRing>,
    /// Serves `queue` in [`Mode::Async`].
    requests: Requests,
    chain: Chain,
    served: usize,
}

impl Device {
    /// Answers the available requests, or only one in [`Mode::Serve`].
    fn serve(&mut self, interrupt: &dyn Fn()) {
        let notify = |notify: Notify| {
            if notify.is_due() {
                interrupt();
            }
        };
        let ring = self.queue.ring().clone();
        let handler = |chain: &Chain| answer(&ring, chain, &mut self.served);
        match self.mode {
            Mode::Server => {
                let served = virtqueue::testing::serve(&mut self.queue, handler);
                notify(served.expect("stale data"));
            }
            Mode::Async => self.serve_newest_first(&ring, notify),
            _ => self.pop_and_complete(&ring, notify),
        }
    }

    fn pop_and_complete(&mut self, ring: &LoomRing, notify: impl Fn(Notify)) {
        while let Some(mut head) = self.queue.pop(&mut self.chain).expect("stale data") {
            if self.mode == Mode::Resumed {
                self.queue.put_back(head);
                self.queue = resumed(&self.queue);
                head = self
                    .queue
                    .pop(&mut self.chain)
                    .unwrap()
                    .expect("it was put back");
            }
            let written = answer(ring, &self.chain, &mut self.served);
            self.queue.complete(head, written).unwrap();
            match self.mode {
                Mode::Immediate | Mode::Resumed => {
                    notify(self.queue.flush().unwrap());
                }
                Mode::Deferred => {
                    notify(self.queue.needs_interrupt().unwrap());
                    self.queue.flush_without_interrupt().unwrap();
                }
                _ => {}
            }
        }
        let last = match self.mode {
            Mode::Deferred => self.queue.needs_interrupt(),
            _ => self.queue.flush(),
        };
        notify(last.unwrap());
    }

    fn serve_newest_first(&mut self, ring: &LoomRing, notify: impl Fn(Notify)) {
        loop {
            notify(self.requests.serve(&mut self.queue).expect("stale data"));
            let mut answered = Vec::new();
            while let Some(request) = self.requests.pop() {
                let written = answer(ring, &request, &mut self.served);
                answered.push((request, written));
            }
            if answered.is_empty() {
                return;
            }
            for (request, written) in answered.into_iter().rev() {
                request.complete(written);
            }
        }
    }

    /// Serves requests until it may sleep.
    fn work(&mut self, interrupt: &dyn Fn()) {
        // These APIs disable and enable kicks themselves.
        if matches!(self.mode, Mode::Server | Mode::Async) {
            return self.serve(interrupt);
        }
        loop {
            self.queue.disable_kicks().unwrap();
            self.serve(interrupt);
            if may_sleep(self.queue.enable_kicks().expect("stale data")) {
                return;
            }
        }
    }
}

/// Checks that `chain` is the request after the `served` ones, answers it, and counts it. Returns
/// the length of the answer.
fn answer(ring: &LoomRing, chain: &Chain, served: &mut usize) -> u32 {
    let request = *served;
    let expected = [segment(request as u64, 4)];
    assert_eq!(chain.readable(), expected, "stale data");
    assert_eq!(chain.writable(), expected, "stale data");
    let buffer = &ring.0.buffers[request];
    assert_eq!(buffer.replace(!payload(request)), payload(request));
    *served += 1;
    4
}

fn payload(request: usize) -> u32 {
    u32::try_from(request + 1).unwrap()
}

fn resumed(queue: &DeviceQueue<LoomRing>) -> DeviceQueue<LoomRing> {
    let state = queue.state().unwrap();
    state.resume(|_| Ok(queue.ring().clone()), || {}).unwrap()
}

fn may_sleep(pending: Pending) -> bool {
    pending == Pending::None || BUG.get() == Some(Bug::NoRecheck)
}

/// Unoptimized queues need more stack than `loom` provides by default.
fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let builder = thread::Builder::new().stack_size(1 << 15);
    builder.spawn(work).unwrap()
}

/// Checks `model` on a ring of four descriptors that has already carried one request, so that the
/// event indices are out of date and the third request wraps around. Without indirect tables, two
/// requests fill the ring.
fn check(features: u64, mode: Mode, preemptions: Option<usize>, model: fn(Driver, Device)) {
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
            requests: [0; 4],
            added: 0,
            answered: 0,
            expects_order: mode != Mode::Async || features & IN_ORDER != 0,
            delays_interrupts: false,
        };
        let mut device = Device {
            mode: Mode::Batched,
            queue: DeviceQueue::new(&config, ring),
            requests: Requests::new(&GuestMemoryMmap::new()),
            chain: Chain::new(&config),
            served: 0,
        };
        device.queue.disable_kicks().unwrap();
        driver.queue.disable_interrupts().unwrap();
        driver.submit(1);
        device.serve(&|| ());
        driver.queue.take_used().unwrap().unwrap();
        driver.answered += 1;
        device.mode = mode;
        model(driver, device);
    };
    eprintln!("{mode:?} with features {features:#x}");
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = preemptions;
    builder.check(move || drop(spawn(run)));
}

/// The driver publishes two requests while the device goes to sleep.
fn kick(mut driver: Driver, mut device: Device) {
    let device = spawn(move || {
        device.work(&|| ());
        device.served
    });
    let is_kicked = driver.submit(2);
    assert!(
        device.join().unwrap() == 3 || is_kicked,
        "a lost notification"
    );
}

/// The device answers `REQUESTS` requests while the driver goes to sleep.
fn interrupt<const REQUESTS: usize>(mut driver: Driver, mut device: Device) {
    driver.submit(REQUESTS);
    let driver = spawn(move || {
        driver.work();
        driver.answered
    });
    let is_interrupted = Cell::new(false);
    while device.served <= REQUESTS {
        device.serve(&|| is_interrupted.set(true));
    }
    assert!(
        driver.join().unwrap() == 1 + REQUESTS || is_interrupted.get(),
        "a lost notification"
    );
}

/// The driver sends `REQUESTS` requests one by one, with at most `WINDOW` in flight. Both sides
/// sleep until they are notified, so a lost notification is a deadlock.
fn conversation<const REQUESTS: usize, const WINDOW: usize>(
    mut driver: Driver,
    mut device: Device,
) {
    let kicks = Arc::new(loom::sync::Notify::new());
    let interrupts = Arc::new(loom::sync::Notify::new());
    let (kicked, interrupt) = (Arc::clone(&kicks), Arc::clone(&interrupts));
    spawn(move || {
        loop {
            device.work(&|| interrupt.notify());
            if device.served == 1 + REQUESTS {
                return;
            }
            kicked.wait();
        }
    });
    let can_submit =
        |driver: &Driver| driver.added <= REQUESTS && driver.added - driver.answered < WINDOW;
    loop {
        while can_submit(&driver) {
            if driver.submit(1) {
                kicks.notify();
            }
        }
        driver.work();
        if driver.answered == 1 + REQUESTS {
            return;
        }
        if !can_submit(&driver) {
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

/// Tries all interleavings in which one side goes to sleep.
fn races(features: u64, mode: Mode) {
    check(features, mode, None, kick);
    check(features, mode, None, interrupt::<2>);
}

/// Runs `models` with `bug`, and returns their panic's message if they fail.
fn symptom(bug: Bug, models: impl FnOnce() + UnwindSafe) -> Option<String> {
    BUG.set(Some(bug));
    let panic = catch_unwind(models).err()?;
    let text = panic.downcast_ref::<&str>().map(|&text| text.to_owned());
    Some(text.or_else(|| panic.downcast_ref().cloned()).unwrap())
}

#[test]
fn both_layouts_keep_data_and_notifications() {
    for features in combinations(RING_PACKED | EVENT_IDX) {
        races(features, Mode::Batched);
    }
}

#[test]
fn no_mode_loses_a_wakeup() {
    for mode in MODES {
        for layout in combinations(RING_PACKED) {
            check(layout | EVENT_IDX, mode, Some(1), conversation::<2, 2>);
        }
    }
}

/// An interrupt is only delayed with four chains in flight, which need indirect tables to fit.
#[test]
fn delayed_interrupt_is_not_lost() {
    for layout in combinations(RING_PACKED) {
        let features = layout | EVENT_IDX | INDIRECT_DESC;
        check(features, Mode::Server, None, |mut driver, device| {
            driver.delays_interrupts = true;
            interrupt::<4>(driver, device);
        });
    }
}

#[test]
fn missing_fence_or_recheck_loses_a_wakeup() {
    for features in combinations(RING_PACKED | EVENT_IDX) {
        for bug in [
            Bug::Unfenced("driver.rs"),
            Bug::Unfenced("device.rs"),
            Bug::NoRecheck,
        ] {
            let symptom = symptom(bug, || races(features, Mode::Batched));
            assert_eq!(symptom.as_deref(), Some("a lost notification"), "{bug:?}");
        }
    }
}

#[test]
#[ignore = "long test"]
fn long_models_find_each_weakened_ordering() {
    let models = || {
        for features in combinations(RING_PACKED | EVENT_IDX) {
            races(features, Mode::Batched);
        }
    };
    models();
    let sites = SITES.take();
    assert_eq!(sites.len(), 17, "{sites:?}");
    let mut unnecessary = Vec::new();
    for site in sites {
        let Some(message) = symptom(Bug::Weakened(site), models) else {
            unnecessary.push(Path::new(site.0).file_name().unwrap());
            continue;
        };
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
    for features in combinations(RING_PACKED | EVENT_IDX | IN_ORDER | INDIRECT_DESC) {
        races(features, Mode::Batched);
        check(features, Mode::Batched, Some(1), conversation::<2, 1>);
        check(features, Mode::Batched, Some(1), conversation::<3, 2>);
    }
}

#[test]
#[ignore = "long test"]
fn long_all_modes_keep_data_and_notifications() {
    for mode in MODES {
        for features in combinations(RING_PACKED | EVENT_IDX | IN_ORDER) {
            races(features, mode);
            check(features, mode, Some(1), conversation::<2, 2>);
        }
    }
}
