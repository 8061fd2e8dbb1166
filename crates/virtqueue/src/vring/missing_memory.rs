//! Delays a ring whose addresses are outside the memory map, because they may be added again.
//!
//! A front end splits or merges regions with `REM_MEM_REG` and then `ADD_MEM_REG`. In between, a
//! valid address cannot be told from an invalid one, so only a timeout can end the wait.
//!
//! The worker thread must not wait itself, because it holds the backend's lock, which the framework
//! needs between the two messages. The framework does not tell a ring about a new map either. A
//! short-lived thread therefore watches the map, and then signals the ring's kick eventfd.

use std::fs::File;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use vm_memory::{GuestAddressSpace, GuestMemoryMmap};

use super::{Map, Memory, VringBitmap, signal};

const TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

pub(super) struct MissingMemory<B: VringBitmap> {
    memory: Memory<B>,
    /// Whether `deadline` applies. Only progress clears this, so that a series of new maps cannot
    /// delay one request forever.
    is_stalled: AtomicBool,
    state: Mutex<State<B>>,
}

struct State<B: VringBitmap> {
    kick: Option<File>,
    deadline: Instant,
    /// The map that the watching thread waits to be replaced, while that thread runs.
    watched: Option<Weak<GuestMemoryMmap<B>>>,
    /// The map on which a wait has timed out. It causes no further wait.
    timed_out: Weak<GuestMemoryMmap<B>>,
}

impl<B: VringBitmap> State<B> {
    fn kick(&self) -> bool {
        let report = |error: &_| {
            log::warn!("cannot resume a vring before the driver's next kick: {error}");
        };
        (self.kick.as_ref()).is_some_and(|kick| signal(kick).inspect_err(report).is_ok())
    }
}

impl<B: VringBitmap> MissingMemory<B> {
    pub(super) fn new(memory: Memory<B>) -> Arc<Self> {
        Arc::new(Self {
            memory,
            is_stalled: AtomicBool::new(false),
            state: Mutex::new(State {
                kick: None,
                deadline: Instant::now(),
                watched: None,
                timed_out: Weak::new(),
            }),
        })
    }

    pub(super) fn set_kick(&self, kick: Option<File>) {
        self.state.lock().kick = kick;
        self.note_progress();
    }

    /// Makes the framework call the backend for this ring, as soon as the ring is enabled. Returns
    /// whether the eventfd has been signalled.
    pub(super) fn kick(&self) -> bool {
        self.state.lock().kick()
    }

    /// Gives the next missing address a timeout of its own.
    pub(super) fn note_progress(&self) {
        self.is_stalled.store(false, Relaxed);
    }

    /// Returns whether a kick for another attempt is still to come.
    pub(super) fn is_retry_scheduled(&self) -> bool {
        self.state.lock().watched.is_some()
    }

    /// Arranges a kick for another attempt, after an address was not found in `map`. Returns
    /// `false` if the address must be treated as invalid instead.
    pub(super) fn schedule_retry(self: &Arc<Self>, map: &Map<B>) -> bool {
        let mut state = self.state.lock();
        let map = Arc::downgrade(map);
        if state.kick.is_none() || state.timed_out.ptr_eq(&map) {
            return false;
        }
        if !self.is_stalled.swap(true, Relaxed) {
            state.deadline = Instant::now() + TIMEOUT;
        } else if Instant::now() >= state.deadline {
            log::warn!(
                "a vring refers to memory that the front end has not shared within {TIMEOUT:?}, \
                 so the access fails"
            );
            state.timed_out = map;
            return false;
        }
        if state.watched.is_none() {
            let this = Arc::clone(self);
            let builder = thread::Builder::new().name("vring-retry".into());
            if let Err(error) = builder.spawn(move || this.watch()) {
                log::error!("cannot wait for a vring's missing memory: {error}");
                return false;
            }
        }
        state.watched = Some(map);
        true
    }

    fn watch(&self) {
        let mut state = loop {
            // Unlike `sleep`, this needs only `futex`, which every daemon's seccomp filter allows.
            thread::park_timeout(POLL_INTERVAL);
            let state = self.state.lock();
            let current = self.memory.memory();
            let is_current = |map: &Weak<_>| std::ptr::eq(map.as_ptr(), &*current);
            if !state.watched.as_ref().is_some_and(is_current) || Instant::now() >= state.deadline {
                break state;
            }
        };
        state.watched = None;
        state.kick();
    }
}
