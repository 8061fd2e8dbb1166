//! The entropy device, as specified in section 5.4 of virtio 1.3.

use virtqueue::features::Negotiated;
use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Chain, DeviceQueue, Notify, QueueError, Ring};

use crate::features::RngFeatures;
use crate::source::Source;

/// An entropy device without a transport: the queue and the source are passed to each call.
#[derive(Debug)]
pub struct VirtioRng {
    pub(crate) features: Negotiated<RngFeatures>,
    /// Whether the last call stopped at its batch limit and left requests in the queue.
    pub(crate) pending: bool,
    /// Scratch space, reused to avoid allocations.
    bytes: Vec<u8>,
    counts: RngCounters,
}

/// Counters of the device; not part of its state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RngCounters {
    /// Buffers received from the driver.
    pub requests: u64,
    /// Random bytes delivered.
    pub bytes: u64,
    /// Buffers that are not in memory, or not device-writable.
    pub malformed: u64,
}

impl VirtioRng {
    /// The device id of the specification: 5.4.1.
    pub const DEVICE_TYPE: u16 = 4;
    /// Number of queues: one, for requests.
    pub const QUEUES: u16 = 1;
    /// The device has no configuration: 5.4.4.
    pub const CONFIG_LENGTH: u64 = 0;

    /// Creates a device. It offers the features in `offered`, limited to [`RngFeatures::ALL`] and
    /// [`RngFeatures::ACCESS_PLATFORM`].
    #[must_use]
    pub fn new(offered: RngFeatures) -> Self {
        Self {
            features: Negotiated::new(offered.known()),
            pending: false,
            bytes: Vec::new(),
            counts: RngCounters::default(),
        }
    }

    /// The offered features.
    #[must_use]
    pub fn offered(&self) -> RngFeatures {
        self.features.offered()
    }

    /// The features accepted by the driver.
    #[must_use]
    pub fn features(&self) -> RngFeatures {
        self.features.accepted()
    }

    /// Sets the features accepted by the driver. Returns `false`, without effect, if the choice is
    /// invalid: `FEATURES_OK` must then read as 0.
    #[must_use]
    pub fn negotiate(&mut self, features: RngFeatures) -> bool {
        self.features.accept(features)
    }

    /// Resets the device.
    pub fn reset(&mut self) {
        self.features.reset();
        self.pending = false;
    }

    /// Reads the configuration: zeros.
    pub fn read_config(&self, _offset: u64, data: &mut [u8]) {
        data.fill(0);
    }

    /// Returns whether [`serve`](Self::serve) left requests in the queue, for which there may be no
    /// further kick.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.pending
    }

    /// Counters since the device was created.
    #[must_use]
    pub fn counts(&self) -> &RngCounters {
        &self.counts
    }

    /// Fills the driver's buffers from `source`, then enables kicks. Returns whether to interrupt
    /// the driver.
    ///
    /// `source` is called once for each buffer, in order: with a deterministic source, the same
    /// requests get the same data.
    ///
    /// # Errors
    ///
    /// Fails if the driver violated the queue protocol: the device needs a reset.
    pub fn serve<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        source: &mut dyn FnMut(&mut [u8]),
    ) -> Result<Notify, QueueError> {
        queue.serve(0, self, memory, source, 0)
    }

    pub(crate) fn fill<M: GuestMemory + ?Sized>(
        &mut self,
        chain: &Chain,
        memory: &M,
        source: &mut (impl Source + ?Sized),
    ) -> u32 {
        self.counts.requests += 1;
        // Section 5.4.6.2 requires at least one byte, so the device need not fill a large buffer.
        let room = usize::try_from(chain.writable_bytes()).unwrap_or(usize::MAX);
        self.bytes.resize(room.min(CHAIN_MAX), 0);
        source.fill(&mut self.bytes);
        let written = chain.write(memory, 0, &self.bytes).unwrap_or(0);
        // Clears the buffer, as the guest may use the data as a key.
        self.bytes.fill(0);
        self.counts.bytes += written as u64;
        self.counts.malformed += u64::from(written == 0);
        u32::try_from(written).unwrap_or(0)
    }
}

/// Maximum number of bytes per buffer. A driver sends another request if it needs more.
pub const CHAIN_MAX: usize = 4096;
/// Maximum number of bytes per call.
pub const CALL_MAX: usize = CHAIN_MAX * CHAINS as usize;
pub(crate) const CHAINS: u16 = 16;
