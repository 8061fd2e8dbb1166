//! The console device and its configuration space (virtio 1.3, section 5.3).

use virtqueue::features::Negotiated;

use crate::features::ConsoleFeatures;
use crate::input::Receiver;
use crate::output::Transmitter;

/// A console with one port and without a transport: the queues are passed to each call.
///
/// Queue 0 receives input, queue 1 transmits output (5.3.2).
#[derive(Debug)]
pub struct VirtioConsole {
    pub(crate) features: Negotiated<ConsoleFeatures>,
    pub(crate) size: ConsoleSize,
    /// Whether the driver must be notified of a new size.
    pub(crate) changed: bool,
    pub(crate) receiver: Receiver,
    pub(crate) transmitter: Transmitter,
    /// Whether interrupts for output are delayed, and sent only if the driver still waits for them.
    pub(crate) delays_interrupts: bool,
    pub(crate) counts: ConsoleCounters,
}

/// The size of the window that shows the console. Zeros if unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ConsoleSize {
    /// Number of columns.
    pub columns: u16,
    /// Number of rows.
    pub rows: u16,
}

/// Counters of the device; not part of its state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConsoleCounters {
    /// Bytes of output.
    pub output_bytes: u64,
    /// Number of times that a batch of output was passed to the terminal.
    pub output_runs: u64,
    /// Bytes of input read by the guest.
    pub input_bytes: u64,
    /// Buffers that are not in memory, have the wrong direction, or were longer than the limit.
    pub malformed: u64,
}

impl VirtioConsole {
    /// The virtio device ID of a console (section 5.3.1 of the specification).
    pub const DEVICE_TYPE: u16 = 3;
    /// Number of queues for one port.
    pub const QUEUES: u16 = 2;
    /// Length of the configuration in bytes: columns, rows, ports, and the byte for emergency
    /// writes.
    pub const CONFIG_LENGTH: u64 = 12;

    /// Creates a device. It offers the features in `offered`, limited to [`ConsoleFeatures::ALL`]
    /// and [`ConsoleFeatures::ACCESS_PLATFORM`].
    #[must_use]
    pub fn new(offered: ConsoleFeatures) -> Self {
        Self {
            features: Negotiated::new(offered.known()),
            size: ConsoleSize::default(),
            changed: false,
            receiver: Receiver::default(),
            transmitter: Transmitter::default(),
            delays_interrupts: false,
            counts: ConsoleCounters::default(),
        }
    }

    /// Delays output interrupts by a few microseconds, and omits them if the driver has reclaimed
    /// its buffer by then. Linux polls for used output buffers, so each line would otherwise cause
    /// a spurious interrupt, and Linux disables the IRQ after 100,000 of them.
    #[must_use]
    pub fn with_late_interrupts(self) -> Self {
        Self {
            // Do not offer packed queues, on which Linux requests every interrupt instead of using
            // an event index.
            features: Negotiated::new(self.offered().without(ConsoleFeatures::RING_PACKED)),
            delays_interrupts: true,
            ..self
        }
    }

    /// The offered features.
    #[must_use]
    pub fn offered(&self) -> ConsoleFeatures {
        self.features.offered()
    }

    /// The features accepted by the driver.
    #[must_use]
    pub fn features(&self) -> ConsoleFeatures {
        self.features.accepted()
    }

    /// Sets the features accepted by the driver. Returns `false`, without effect, if the choice is
    /// invalid: `FEATURES_OK` must then read as 0.
    #[must_use]
    pub fn negotiate(&mut self, features: ConsoleFeatures) -> bool {
        self.features.accept(features)
    }

    /// Resets the device, and drops pending input.
    pub fn reset(&mut self) {
        self.features.reset();
        self.receiver = Receiver::default();
        self.transmitter = Transmitter::default();
    }

    /// Reads from the configuration space (section 5.3.4). Bytes beyond its end read as 0.
    pub fn read_config(&self, offset: u64, data: &mut [u8]) {
        let size = [self.size.columns, self.size.rows].map(u16::to_le_bytes);
        let from = usize::try_from(offset).unwrap_or(usize::MAX);
        let rest = size.as_flattened().get(from..).unwrap_or_default();
        data.fill(0);
        for (byte, value) in data.iter_mut().zip(rest) {
            *byte = *value;
        }
    }

    /// Writes the configuration. Returns the byte of an emergency write (5.3.4), which the caller
    /// must display. A driver may use emergency writes before it has set up any queue.
    #[must_use]
    pub fn write_config(&mut self, offset: u64, data: &[u8]) -> Option<u8> {
        let emergency = self.offered().contains(ConsoleFeatures::EMERG_WRITE) && offset == EMERG_WR;
        let byte = data.first().copied().filter(|_| emergency);
        self.counts.output_bytes += u64::from(byte.is_some());
        byte
    }

    /// Sets the window size. Returns `true` if the configuration has changed and the driver must be
    /// notified.
    pub fn set_size(&mut self, size: ConsoleSize) -> bool {
        let differs = self.size != size;
        self.size = size;
        let tells = differs && self.features().contains(ConsoleFeatures::SIZE);
        self.changed |= tells;
        tells
    }

    /// Counters since the device was created.
    #[must_use]
    pub fn counts(&self) -> &ConsoleCounters {
        &self.counts
    }
}

// The queue indices (section 5.3.2).
pub(crate) const RECEIVE: u16 = 0;
pub(crate) const TRANSMIT: u16 = 1;
/// Offset of `emerg_wr`.
const EMERG_WR: u64 = 8;
