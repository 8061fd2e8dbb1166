//! The device's configuration and queue dispatch.

use std::io;

use disk_image::Disk;
use virtqueue::features::Negotiated;
use virtqueue::vm_memory::GuestMemory;
use virtqueue::{DeviceQueue, Notify, QueueError, Ring};

use crate::config::{CONFIG_LENGTH, FieldSizes, SENSE_SIZE, ScsiDisk, encode};
use crate::features::ScsiFeatures;

/// A transport-independent SCSI host. It borrows queues, memory and disks for each call.
#[derive(Debug)]
pub struct VirtioScsi {
    pub(crate) disks: Vec<ScsiDisk>,
    pub(crate) features: Negotiated<ScsiFeatures>,
    pub(crate) lengths: FieldSizes,
    /// Scratch space, reused across requests.
    pub(crate) buffer: Vec<u8>,
    pub(crate) counts: ScsiCounters,
    pub(crate) error: Option<io::Error>,
}

/// I/O statistics. They are not part of the saved state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScsiCounters {
    /// Completed reads.
    pub reads: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Completed writes.
    pub writes: u64,
    /// Bytes written.
    pub written_bytes: u64,
    /// Completed flushes.
    pub flushes: u64,
    /// Other completed commands.
    pub others: u64,
    /// Commands that completed with an error status.
    pub refused: u64,
    /// Commands that failed with a host I/O error.
    pub disk_errors: u64,
    /// Requests that got no response because their buffers were too small or outside memory.
    pub malformed: u64,
}

impl VirtioScsi {
    /// The virtio device ID (virtio 1.3, 5.6.1).
    pub const DEVICE_TYPE: u16 = 8;
    /// The size of the configuration space in bytes.
    pub const CONFIG_LENGTH: u64 = CONFIG_LENGTH as u64;
    /// The number of queues: control, event and request.
    pub const QUEUES: u16 = 3;
    /// Maximum number of disks, since a target ID is one byte.
    pub const DISKS_MAX: usize = 256;

    /// Creates a host with `disks` as targets 0, 1 and so on.
    ///
    /// # Panics
    ///
    /// With more than [`DISKS_MAX`](Self::DISKS_MAX).
    #[must_use]
    pub fn new(disks: Vec<ScsiDisk>) -> Self {
        assert!(disks.len() <= Self::DISKS_MAX, "{} disks", disks.len());
        Self {
            disks,
            features: Negotiated::new(ScsiFeatures::ALL),
            lengths: FieldSizes::default(),
            buffer: Vec::new(),
            counts: ScsiCounters::default(),
            error: None,
        }
    }

    /// The offered features.
    #[must_use]
    pub fn offered(&self) -> ScsiFeatures {
        self.features.offered()
    }

    /// The negotiated features.
    #[must_use]
    pub fn features(&self) -> ScsiFeatures {
        self.features.accepted()
    }

    /// Accepts the driver's features. Returns `false` and changes nothing if they are invalid;
    /// `FEATURES_OK` must then read as 0.
    #[must_use]
    pub fn negotiate(&mut self, features: ScsiFeatures) -> bool {
        self.features.accept(features)
    }

    /// Resets the features and field sizes. Write cache settings persist, because a driver that
    /// resets the device for suspend relies on them after resume.
    pub fn reset(&mut self) {
        self.features.reset();
        self.lengths = FieldSizes::default();
    }

    /// Reads the configuration space (virtio 1.3, 5.6.4). Bytes past its end read as 0.
    pub fn read_config(&self, offset: u64, data: &mut [u8]) {
        let config = encode(self.disks.len(), self.lengths);
        let from = usize::try_from(offset).unwrap_or(usize::MAX);
        let rest = config.get(from..).unwrap_or_default();
        data.fill(0);
        for (byte, value) in data.iter_mut().zip(rest) {
            *byte = *value;
        }
    }

    /// Writes the configuration. Only `cdb_size` and `sense_size` are writable, up to 255 each.
    pub fn write_config(&mut self, offset: u64, data: &[u8]) {
        let value = <[u8; 4]>::try_from(data).map(u32::from_le_bytes);
        let Some(value) = value.ok().and_then(|value| u8::try_from(value).ok()) else {
            return;
        };
        match offset {
            SENSE_SIZE => self.lengths.sense = value,
            COMMAND_SIZE => self.lengths.command = value,
            _ => {}
        }
    }

    /// The I/O statistics.
    #[must_use]
    pub fn counts(&self) -> &ScsiCounters {
        &self.counts
    }

    /// Takes the last host I/O error. The driver sees only a failed command.
    pub fn take_error(&mut self) -> Option<io::Error> {
        self.error.take()
    }

    /// Processes queue `index`, including requests that arrive meanwhile, then re-enables kicks.
    /// Returns whether to interrupt the driver for the batch. `disks` must be in target order.
    ///
    /// # Errors
    ///
    /// If the driver violated the queue protocol; the device then needs a reset.
    pub fn process<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        index: u16,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        disks: &mut [impl Disk],
    ) -> Result<Notify, QueueError> {
        queue.serve(index, self, memory, disks, 0)
    }
}

const COMMAND_SIZE: u64 = SENSE_SIZE + 4;
