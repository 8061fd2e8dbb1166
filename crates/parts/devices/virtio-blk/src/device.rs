//! The device: its configuration, and the requests in its queues.

use std::io;

use disk_image::Disk;
use virtqueue::features::Negotiated;
use virtqueue::vm_memory::GuestMemory;
use virtqueue::{DeviceQueue, Notify, QueueError, Ring};

use crate::config::{BlkConfig, CONFIG_LENGTH, WRITEBACK};
use crate::features::BlkFeatures;

/// A block device without a transport: queues, memory and disk are passed to each call.
#[derive(Debug)]
pub struct VirtioBlk {
    pub(crate) config: BlkConfig,
    pub(crate) features: Negotiated<BlkFeatures>,
    /// Whether written data may stay in a cache until the driver flushes.
    pub(crate) writeback: bool,
    /// Scratch space, reused to avoid allocations.
    pub(crate) buffer: Vec<u8>,
    pub(crate) counts: BlkCounters,
    pub(crate) error: Option<io::Error>,
}

/// Counters of the device; not part of its state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlkCounters {
    /// Reads completed.
    pub reads: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Writes completed.
    pub writes: u64,
    /// Bytes written.
    pub written_bytes: u64,
    /// Flushes completed.
    pub flushes: u64,
    /// Discards completed.
    pub discards: u64,
    /// Write-zeroes requests completed.
    pub write_zeroes: u64,
    /// Serial numbers read.
    pub ids: u64,
    /// Requests with an unsupported type or flag.
    pub unsupported: u64,
    /// Requests that violated a rule and were rejected.
    pub refused: u64,
    /// Requests that failed because of a disk error.
    pub disk_errors: u64,
    /// Requests without a status byte in memory, which cannot be answered.
    pub malformed: u64,
}

impl VirtioBlk {
    /// The device id of the specification: 5.2.1.
    pub const DEVICE_TYPE: u16 = 2;
    /// Length of the configuration in bytes.
    pub const CONFIG_LENGTH: u64 = CONFIG_LENGTH as u64;

    /// Creates a device with this configuration.
    ///
    /// # Panics
    ///
    /// If the block size is not a power of two of at least 512, or there is no queue.
    #[must_use]
    pub fn new(config: BlkConfig) -> Self {
        config.assert_valid();
        Self {
            features: Negotiated::new(config.offered()),
            config,
            writeback: true,
            buffer: Vec::new(),
            counts: BlkCounters::default(),
            error: None,
        }
    }

    /// The offered features.
    #[must_use]
    pub fn offered(&self) -> BlkFeatures {
        self.features.offered()
    }

    /// The features accepted by the driver.
    #[must_use]
    pub fn features(&self) -> BlkFeatures {
        self.features.accepted()
    }

    /// Number of queues; each can be used for any request.
    #[must_use]
    pub fn queues(&self) -> u16 {
        self.config.queues
    }

    /// Sets the features accepted by the driver. Returns `false`, without effect, if the choice is
    /// invalid: `FEATURES_OK` must then read as 0.
    #[must_use]
    pub fn negotiate(&mut self, features: BlkFeatures) -> bool {
        if !self.features.accept(features) {
            return false;
        }
        // Use write-through mode if the driver did not accept the flush feature (5.2.6.2).
        let can_flush = self.offered().contains(BlkFeatures::FLUSH);
        self.writeback = features.contains(BlkFeatures::FLUSH) || !can_flush;
        true
    }

    /// Resets the device.
    pub fn reset(&mut self) {
        self.features.reset();
        self.writeback = true;
    }

    /// Reads the configuration: 5.2.4. Bytes beyond its end are 0.
    pub fn read_config(&self, offset: u64, data: &mut [u8]) {
        let config = self.config.encode(self.writeback);
        let from = usize::try_from(offset).unwrap_or(usize::MAX);
        let rest = config.get(from..).unwrap_or_default();
        data.fill(0);
        for (byte, value) in data.iter_mut().zip(rest) {
            *byte = *value;
        }
    }

    /// Writes the configuration. A driver that negotiated `CONFIG_WCE` can change the cache mode.
    pub fn write_config(&mut self, offset: u64, data: &[u8]) {
        let at = (WRITEBACK as u64).checked_sub(offset);
        let at = at.and_then(|at| usize::try_from(at).ok());
        if let Some(value) = at.and_then(|at| data.get(at))
            && self.features().contains(BlkFeatures::CONFIG_WCE)
        {
            self.writeback = *value != 0;
        }
    }

    /// Changes the size of the disk. Returns `true` if the configuration has changed and the driver
    /// must be notified.
    pub fn set_sectors(&mut self, sectors: u64) -> bool {
        std::mem::replace(&mut self.config.sectors, sectors) != sectors
    }

    /// Counters since the device was created.
    #[must_use]
    pub fn counts(&self) -> &BlkCounters {
        &self.counts
    }

    /// Returns the disk's last error since the previous call. The driver is only told that a
    /// request failed.
    pub fn take_error(&mut self) -> Option<io::Error> {
        self.error.take()
    }

    /// Runs a [round](DeviceQueue::serve) on a queue after its kick, for a VMM with its own loop.
    /// Returns whether to interrupt the driver.
    ///
    /// # Errors
    ///
    /// Fails if the driver violated the queue protocol: the device needs a reset.
    pub fn process<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        disk: &mut (impl Disk + ?Sized),
    ) -> Result<Notify, QueueError> {
        queue.serve(0, self, memory, disk, 0)
    }
}
