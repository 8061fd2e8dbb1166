//! Helpers for testing devices: guest memory, a connected driver and device, and raw ring access.
//!
//! ```
//! use virtqueue::{Notify, features, testing};
//!
//! // A device that writes "pong" to each buffer, with a packed queue of 8 descriptors at 0x1000.
//! let memory = testing::memory(0x1_0000);
//! let features = features::VERSION_1 | features::RING_PACKED;
//! let (mut driver, mut queue) = testing::driver_and_device(&memory, features, 8, 0x1000);
//! driver.add(&[], &[testing::segment(0x8000, 4)])?;
//! assert_eq!(driver.publish()?, Notify::Send);
//! let written = |chain: &virtqueue::Chain| chain.write(&memory, 0, b"pong").unwrap_or(0) as u32;
//! assert_eq!(testing::serve(&mut queue, written)?, Notify::Send);
//! assert_eq!(driver.take_used()?.map(|used| used.written), Some(4));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! To test a chain that [`DriverQueue`] cannot build, write its descriptors directly:
//!
//! ```
//! use virtqueue::internal::descriptor::{NEXT, SplitDescriptor, WRITE};
//! use virtqueue::testing;
//!
//! let memory = testing::memory(0x1_0000);
//! let (_, mut queue) = testing::driver_and_device(&memory, 0, 8, 0x1000);
//! let config = *queue.config();
//! let empty = SplitDescriptor { address: 0, length: 0, flags: NEXT, next: 1 };
//! let reply = SplitDescriptor { address: 0x8000, length: 4, flags: WRITE, next: 0 };
//! let table = config.config().descriptors;
//! testing::write_descriptors(&memory, table, &[empty.encode(), reply.encode()]);
//! testing::make_available(&memory, &config, 0);
//! let _ = testing::serve(&mut queue, |chain| chain.writable_bytes() as u32)?;
//! assert_eq!(testing::used_elements(&memory, &config), [(0, 4)]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

use std::fmt;
use std::sync::atomic::Ordering::{self, Acquire, Relaxed, Release};
use std::sync::mpsc::{self, Receiver, Sender};

use vm_memory::{GuestAddress, GuestMemory, GuestMemoryMmap};

use crate::descriptor::RawDescriptor;
use crate::ring::Area;
use crate::split::{AVAIL_IDX, USED_IDX, avail_slot, used_id, used_length};
use crate::{
    ActiveConfig, Chain, Config, Device, DeviceQueue, DriverQueue, Fault, GuestRing, Handled,
    HostRing, Identity, KeptRequest, Layout, Notify, QueueError, Request, RequestMemory, Ring,
    RingFeatures, Segment, VirtioDevice, guest_ring,
};

/// The ring type of the queues that `driver_and_device` creates.
pub type TestRing<'m> = HostRing<&'m GuestMemoryMmap>;

/// Allocates `bytes` bytes of guest memory, starting at address 0.
///
/// # Panics
///
/// Panics if the memory cannot be mapped.
#[must_use]
pub fn memory(bytes: usize) -> GuestMemoryMmap {
    GuestMemoryMmap::from_ranges(&[(GuestAddress(0), bytes)]).expect("the host has memory")
}

/// Returns a configuration for a queue with `size` descriptors.
///
/// `features` holds the negotiated feature bits, which select the ring layout and how notifications
/// are suppressed. The rings start at address `at`, which must be 16-byte aligned. A queue of up to
/// 128 descriptors fits in 4 KiB.
///
/// # Panics
///
/// Panics if the queue is invalid.
#[must_use]
pub fn config(features: u64, size: u16, at: u64) -> ActiveConfig {
    let driver = at + 16 * u64::from(size);
    let config = Config {
        layout: Layout::from_features(features),
        size,
        descriptors: at,
        driver,
        // The used ring follows the available ring's `flags`, `idx`, `ring` and `used_event`.
        device: (driver + 6 + 2 * u64::from(size)).next_multiple_of(4),
        features: RingFeatures::from_features(features),
    };
    config.activate().expect("a valid queue")
}

/// Creates the driver's and the device's end of the queue that [`config`] describes.
///
/// # Panics
///
/// Panics if the queue is invalid or not in memory.
#[must_use]
pub fn driver_and_device(
    memory: &GuestMemoryMmap,
    features: u64,
    size: u16,
    at: u64,
) -> (DriverQueue<TestRing<'_>>, DeviceQueue<TestRing<'_>>) {
    let config = config(features, size, at);
    let ring = || HostRing::new(&config, memory).expect("a queue in memory");
    let driver = DriverQueue::new(&config, ring(), None).expect("a queue in memory");
    (driver, DeviceQueue::new(&config, ring()))
}

/// The identity of the devices in this module.
const IDENTITY: Identity = Identity {
    device_type: 0x3f,
    class: [0xff, 0, 0],
    queues: 1,
    queue_size: 16,
    config_length: 0,
};

/// Runs a round of a device that completes each chain with the length that `handle` returns.
///
/// # Errors
///
/// As [`DeviceQueue::serve`].
pub fn serve<R: Ring>(
    queue: &mut DeviceQueue<R>,
    handle: impl FnMut(&Chain) -> u32,
) -> Result<Notify, QueueError> {
    struct Function<F>(F);

    impl<F> VirtioDevice for Function<F> {
        fn reset(&mut self) {}
    }

    impl<F: FnMut(&Chain) -> u32> Device for Function<F> {
        fn identity(&self) -> Identity {
            IDENTITY
        }

        fn is_ready(&self, _: u16, (): &()) -> bool {
            true
        }

        fn handle<M: GuestMemory + ?Sized>(
            &mut self,
            request: Request<'_, M>,
            (): &mut (),
        ) -> Handled {
            let written = self.0(&request);
            request.complete(written)
        }
    }

    let no_memory = GuestMemoryMmap::<()>::new();
    queue.serve(0, &mut Function(handle), &no_memory, &mut (), 0)
}

/// A device that keeps every request and sends it to the test, which plays the host's I/O.
#[derive(Debug)]
pub struct Forwarder<H: RequestMemory> {
    /// The identity that the device reports. At first it has one queue of 16 descriptors.
    pub identity: Identity,
    /// Gets a queue's index whenever the transport waits for its requests.
    pub stops: Option<Sender<u16>>,
    /// The number of resets so far.
    pub resets: u32,
    memory: H,
    requests: Sender<KeptRequest<H>>,
}

impl<H: RequestMemory + Clone> Forwarder<H> {
    /// Creates a device whose buffers are in `memory`, and the receiver of its requests.
    #[must_use]
    pub fn new(memory: &H) -> (Self, Receiver<KeptRequest<H>>) {
        let (requests, receiver) = mpsc::channel();
        let device = Self {
            identity: IDENTITY,
            stops: None,
            resets: 0,
            memory: memory.clone(),
            requests,
        };
        (device, receiver)
    }
}

impl<H: RequestMemory> VirtioDevice for Forwarder<H> {
    fn reset(&mut self) {
        self.resets += 1;
    }

    fn can_reset_queues(&self) -> bool {
        true
    }
}

impl<H: RequestMemory + Clone> Device for Forwarder<H> {
    fn identity(&self) -> Identity {
        self.identity
    }

    fn is_ready(&self, _: u16, (): &()) -> bool {
        true
    }

    fn handle<M: GuestMemory + ?Sized>(&mut self, request: Request<'_, M>, (): &mut ()) -> Handled {
        request.keep(&self.memory, |request| _ = self.requests.send(request))
    }

    fn stop_queue(&mut self, queue: u16, (): &mut ()) {
        if let Some(stops) = &self.stops {
            let _ = stops.send(queue);
        }
    }
}

/// Returns a segment of `length` bytes at `address`.
#[must_use]
pub fn segment(address: u64, length: u32) -> Segment {
    let address = GuestAddress(address);
    Segment { address, length }
}

/// Writes consecutive descriptors at `address`, which may be in a queue's descriptor area or in an
/// indirect table.
///
/// # Panics
///
/// Panics if the descriptors do not fit in guest memory.
pub fn write_descriptors<M: GuestMemory>(memory: &M, address: u64, descriptors: &[RawDescriptor]) {
    guest_ring::write_table(memory, address, descriptors).expect("descriptors in memory");
}

/// Appends `head` to the available ring of a split queue and advances `avail.idx`. This bypasses
/// any [`DriverQueue`] on the same ring, whose state is not updated.
///
/// # Panics
///
/// Panics if the queue is packed or not in memory.
pub fn make_available<M: GuestMemory>(memory: &M, config: &ActiveConfig, head: u16) {
    with_split_ring(memory, config, |ring, size| {
        let index = ring.load_u16(Area::Driver, AVAIL_IDX, Relaxed)?;
        ring.store_u16(Area::Driver, avail_slot(index % size), head, Relaxed)?;
        ring.store_u16(Area::Driver, AVAIL_IDX, index.wrapping_add(1), Release)
    });
}

/// Returns the id and length of each published element in a split queue's used ring, oldest first.
/// If the ring has wrapped, only the most recent elements are returned. Elements from before an
/// overflow of the 16-bit used index are omitted, because memory does not show that overflow.
///
/// # Panics
///
/// Panics if the queue is packed or not in memory.
#[must_use]
pub fn used_elements<M: GuestMemory>(memory: &M, config: &ActiveConfig) -> Vec<(u32, u32)> {
    with_split_ring(memory, config, |ring, size| {
        let index = ring.load_u16(Area::Device, USED_IDX, Acquire)?;
        let load = |unit| ring.load_u32(Area::Device, unit, Relaxed);
        (index.saturating_sub(size)..index)
            .map(|at| Ok((load(used_id(at % size))?, load(used_length(at % size))?)))
            .collect()
    })
}

fn with_split_ring<M: GuestMemory, T>(
    memory: &M,
    config: &ActiveConfig,
    access: impl FnOnce(GuestRing<&M>, u16) -> Result<T, Fault>,
) -> T {
    assert_eq!(config.config().layout, Layout::Split, "a split queue");
    access(GuestRing::new(config, memory), config.config().size).expect("a queue in memory")
}

/// A ring that calls a hook before each access, so that a test can interleave the peer's actions
/// deterministically.
pub struct Interleaved<R, F> {
    ring: R,
    before_access: F,
}

impl<R: Ring, F: Fn()> Interleaved<R, F> {
    /// Wraps `ring`.
    pub fn new(ring: R, before_access: F) -> Self {
        Self {
            ring,
            before_access,
        }
    }

    fn access(&self) -> &R {
        (self.before_access)();
        &self.ring
    }
}

impl<R: Ring, F: Fn()> Ring for Interleaved<R, F> {
    fn load_u16(&self, area: Area, index: usize, order: Ordering) -> Result<u16, Fault> {
        self.access().load_u16(area, index, order)
    }

    fn load_u32(&self, area: Area, index: usize, order: Ordering) -> Result<u32, Fault> {
        self.access().load_u32(area, index, order)
    }

    fn load_u64(&self, area: Area, index: usize, order: Ordering) -> Result<u64, Fault> {
        self.access().load_u64(area, index, order)
    }

    fn store_u16(
        &self,
        area: Area,
        index: usize,
        value: u16,
        order: Ordering,
    ) -> Result<(), Fault> {
        self.access().store_u16(area, index, value, order)
    }

    fn store_u32(
        &self,
        area: Area,
        index: usize,
        value: u32,
        order: Ordering,
    ) -> Result<(), Fault> {
        self.access().store_u32(area, index, value, order)
    }

    fn store_u64(
        &self,
        area: Area,
        index: usize,
        value: u64,
        order: Ordering,
    ) -> Result<(), Fault> {
        self.access().store_u64(area, index, value, order)
    }

    fn fence(&self) -> Result<(), Fault> {
        self.access().fence()
    }

    fn read_table(&self, table: u64, into: &mut [RawDescriptor]) -> Result<(), Fault> {
        self.access().read_table(table, into)
    }

    fn write_table(&self, table: u64, from: &[RawDescriptor]) -> Result<(), Fault> {
        self.access().write_table(table, from)
    }
}

impl<R: fmt::Debug, F> fmt::Debug for Interleaved<R, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Interleaved").field(&self.ring).finish()
    }
}
