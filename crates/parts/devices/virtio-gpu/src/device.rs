//! The virtio GPU device, as specified in virtio 1.3, section 5.7.

use std::ops::RangeInclusive;

use virtqueue::features::Negotiated;
use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Chain, DeviceQueue, Notify, QueueError, Ring};

use crate::card::{Card, SIDES};
use crate::cursor::Pointer;
use crate::features::GpuFeatures;
use crate::pixels::{Area, Picture};
use crate::request::Request;

/// A graphics card with one monitor, without a transport or a window: queues and memory are passed
/// to each call.
#[derive(Debug)]
pub struct VirtioGpu {
    pub(crate) features: Negotiated<GpuFeatures>,
    pub(crate) card: Card,
    /// Whether the driver must be notified of a new monitor size.
    pub(crate) changed: bool,
    counts: GpuCounters,
}

/// Counters of the device; not part of its state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GpuCounters {
    /// Requests carried out.
    pub requests: u64,
    /// Requests that were answered with an error, or malformed.
    pub refused: u64,
}

impl VirtioGpu {
    /// The virtio device ID of a GPU (section 5.7.1 of the specification).
    pub const DEVICE_TYPE: u16 = 16;
    /// The number of queues: the control queue and the cursor queue (section 5.7.2).
    pub const QUEUES: u16 = 2;
    /// The length of the configuration space in bytes (section 5.7.4).
    pub const CONFIG_LENGTH: u64 = 16;
    /// Valid width and height of the monitor in pixels.
    pub const SIDES: RangeInclusive<u16> = SIDES;

    /// Creates a device, with a monitor of `width` by `height` pixels. It offers the features in
    /// `offered`, limited to [`GpuFeatures::ALL`].
    ///
    /// # Panics
    ///
    /// If a side is not in [`SIDES`](Self::SIDES).
    #[must_use]
    pub fn new(offered: GpuFeatures, width: u16, height: u16) -> Self {
        Self {
            features: Negotiated::new(offered.known()),
            card: Card::new(checked_monitor_size(width, height)),
            changed: false,
            counts: GpuCounters::default(),
        }
    }

    /// The offered features.
    #[must_use]
    pub fn offered(&self) -> GpuFeatures {
        self.features.offered()
    }

    /// The features accepted by the driver.
    #[must_use]
    pub fn features(&self) -> GpuFeatures {
        self.features.accepted()
    }

    /// Sets the features accepted by the driver. Returns `false`, without effect, if the choice is
    /// invalid: `FEATURES_OK` must then read as 0.
    #[must_use]
    pub fn negotiate(&mut self, features: GpuFeatures) -> bool {
        self.features.accept(features)
    }

    /// Resets the device. The monitor is kept, since it is set by the host.
    pub fn reset(&mut self) {
        self.features.reset();
        self.card.reset();
    }

    /// Width and height of the monitor in pixels. The guest may show a smaller picture.
    #[must_use]
    pub fn monitor(&self) -> (u16, u16) {
        self.card.monitor
    }

    /// Changes the size of the monitor, for instance after the user has resized the window. The
    /// guest is notified.
    ///
    /// # Panics
    ///
    /// Like [`new`](Self::new).
    pub fn set_monitor(&mut self, width: u16, height: u16) {
        let monitor = checked_monitor_size(width, height);
        if monitor != self.card.monitor {
            self.card.monitor = monitor;
            self.card.events |= DISPLAY;
            self.changed = true;
        }
    }

    /// The picture on the screen, without the [pointer](Self::pointer); `None` while the screen is
    /// off.
    #[must_use]
    pub fn picture(&self) -> Option<Picture> {
        self.card.picture()
    }

    /// Returns the mouse cursor, if the guest has set one. Use [`Picture::with`] to draw it on the
    /// picture.
    #[must_use]
    pub fn pointer(&self) -> Option<&Pointer> {
        self.card.pointer()
    }

    /// Returns the last visible picture, including the pointer. It remains available after the
    /// guest turns the screen off, as guests do at shutdown. It is not part of the saved state.
    #[must_use]
    pub fn last_picture(&self) -> Option<Picture> {
        let Some(picture) = self.picture() else {
            return self.card.last.clone();
        };
        Some(match self.pointer() {
            Some(pointer) => picture.with(pointer),
            None => picture,
        })
    }

    /// Returns the area of the screen that has changed since the last call, for showing it while
    /// the guest is running.
    pub fn take_damage(&mut self) -> Option<Area> {
        self.card.damage.take()
    }

    /// Counters since the device was created.
    #[must_use]
    pub fn counts(&self) -> &GpuCounters {
        &self.counts
    }

    /// Reads from the configuration space. Its four fields are the pending events, a field that
    /// reads as 0, the number of scanouts (1), and the number of 3D capability sets (0).
    pub fn read_config(&self, offset: u64, data: &mut [u8]) {
        data.fill(0);
        let fields = [self.card.events, 0, 1, 0].map(u32::to_le_bytes);
        let from = usize::try_from(offset).unwrap_or(usize::MAX);
        let config = fields.as_flattened().iter().skip(from);
        for (byte, value) in data.iter_mut().zip(config) {
            *byte = *value;
        }
    }

    /// Writes the configuration; the second field contains the events that the driver acknowledges.
    pub fn write_config(&mut self, offset: u64, data: &[u8]) {
        for (at, byte) in (offset..=u64::MAX).zip(data) {
            if (4..8).contains(&at) {
                self.card.events &= !(u32::from(*byte) << (8 * (at - 4)));
            }
        }
    }

    /// Carries out the driver's requests of either queue. Returns whether to interrupt the driver.
    ///
    /// # Errors
    ///
    /// Fails if the driver violated the queue protocol: the device needs a reset.
    pub fn serve<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        memory: &M,
    ) -> Result<Notify, QueueError> {
        queue.serve(0, self, memory, &mut (), 0)
    }

    /// Carries out one request, and returns the length of its response.
    pub(crate) fn execute<M: GuestMemory + ?Sized>(&mut self, chain: &Chain, memory: &M) -> u32 {
        let Some(request) = Request::read(chain, memory) else {
            self.counts.refused += 1;
            return 0;
        };
        let answer = self.card.serve(&request, chain, memory);
        self.counts.requests += u64::from(answer.is_ok());
        self.counts.refused += u64::from(answer.is_err());
        // Cursor requests have no response buffer.
        let written = chain.write(memory, 0, &request.answer(answer));
        written.map_or(0, |bytes| u32::try_from(bytes).unwrap_or(0))
    }
}

fn checked_monitor_size(width: u16, height: u16) -> (u16, u16) {
    let is_one = SIDES.contains(&width) && SIDES.contains(&height);
    assert!(is_one, "no monitor has {width} by {height} points");
    (width, height)
}

/// `VIRTIO_GPU_EVENT_DISPLAY`: the display configuration has changed (5.7.4).
const DISPLAY: u32 = 1 << 0;
