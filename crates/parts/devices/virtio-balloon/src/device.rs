//! The memory balloon device, as specified in virtio 1.3, section 5.5.

use virtqueue::features::Negotiated;
use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Chain, DeviceQueue, Handled, Notify, QueueError, Request, Ring};

use crate::features::BalloonFeatures;
use crate::pages::{MemoryOwner, PAGE, PageNumbers, contiguous_ranges, whole_pages};
use crate::statistics::{BYTES_MAX, Statistics};

/// A memory balloon without a transport: queues, memory and the owner of the memory are passed to
/// each call.
#[derive(Debug)]
pub struct VirtioBalloon {
    pub(crate) features: Negotiated<BalloonFeatures>,
    /// Number of pages that the guest should give up.
    pub(crate) target: u32,
    /// Number of pages that the guest has given up, according to its driver.
    pub(crate) actual: u32,
    /// The value with which the guest fills free pages.
    pub(crate) poison: u32,
    pub(crate) figures: Figures,
    /// Whether the driver must be notified of a new target.
    pub(crate) changed: bool,
    counts: BalloonCounters,
    /// Scratch space, reused to avoid allocations.
    numbers: PageNumbers,
}

/// The guest's latest statistics, and the state of the buffer that carries them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct Figures {
    latest: Option<Statistics>,
    /// Whether new statistics were requested.
    are_wanted: bool,
    buffer: Buffer,
}

/// The state of the single statistics buffer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
enum Buffer {
    /// The buffer has not been read yet, and may already be in the queue. Linux adds it before the
    /// device is running, so the kick is lost.
    #[default]
    Unread,
    /// In the queue, and already read. It stays there until new statistics are requested.
    Read,
    /// Returned to the driver, which must fill it again.
    GivenBack,
}

/// Counters of the device; not part of its state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BalloonCounters {
    /// Pages added to the balloon.
    pub inflated: u64,
    /// Pages removed from the balloon.
    pub deflated: u64,
    /// Bytes of free pages reported by the driver.
    pub reported: u64,
    /// Buffers with too many pages, or with addresses outside memory.
    pub malformed: u64,
}

impl VirtioBalloon {
    /// The virtio device ID of the memory balloon (section 5.5.1).
    pub const DEVICE_TYPE: u16 = 5;
    /// Number of virtqueues: inflate, deflate, statistics, free page hinting and free page
    /// reporting (section 5.5.2).
    pub const QUEUES: u16 = 5;
    /// Size of the device configuration space in bytes (section 5.5.4).
    pub const CONFIG_LENGTH: u64 = 16;

    /// Creates a device. It offers the features in `offered`, limited to [`BalloonFeatures::ALL`].
    #[must_use]
    pub fn new(offered: BalloonFeatures) -> Self {
        Self {
            // Do not offer `ACCESS_PLATFORM`, because balloon pages are identified by physical
            // addresses, which an IOMMU does not translate.
            features: Negotiated::new(offered.known().without(BalloonFeatures::ACCESS_PLATFORM)),
            target: 0,
            actual: 0,
            poison: 0,
            figures: Figures::default(),
            changed: false,
            counts: BalloonCounters::default(),
            numbers: PageNumbers::default(),
        }
    }

    /// The offered features.
    #[must_use]
    pub fn offered(&self) -> BalloonFeatures {
        self.features.offered()
    }

    /// The features accepted by the driver.
    #[must_use]
    pub fn features(&self) -> BalloonFeatures {
        self.features.accepted()
    }

    /// Sets the features accepted by the driver. Returns `false`, without effect, if the choice is
    /// invalid: `FEATURES_OK` must then read as 0.
    #[must_use]
    pub fn negotiate(&mut self, features: BalloonFeatures) -> bool {
        self.features.accept(features)
    }

    /// Resets the device. The target is kept, since it is set by the host.
    pub fn reset(&mut self) {
        let offered = self.offered();
        *self = Self {
            target: self.target,
            counts: self.counts,
            ..Self::new(offered)
        };
    }

    /// Asks the guest to give up this many bytes of its memory, in whole [pages](PAGE). The guest
    /// complies as far as it can, and takes memory back if the target is lowered.
    pub fn set_target(&mut self, bytes: u64) {
        let pages = u32::try_from(bytes / PAGE).unwrap_or(u32::MAX);
        self.changed |= pages != self.target;
        self.target = pages;
    }

    /// Number of bytes that the guest should give up.
    #[must_use]
    pub fn target(&self) -> u64 {
        u64::from(self.target) * PAGE
    }

    /// Number of bytes that the guest has given up, according to its driver. If this is less than
    /// the [target](Self::target), it is still working on it, or has taken pages back because it
    /// was out of memory.
    #[must_use]
    pub fn actual(&self) -> u64 {
        u64::from(self.actual) * PAGE
    }

    /// Requests current [statistics](Self::statistics) from the guest.
    pub fn ask_statistics(&mut self) {
        self.figures.are_wanted = self.features().contains(BalloonFeatures::STATS_VQ);
    }

    /// Returns whether a [request](Self::ask_statistics) is still pending.
    #[must_use]
    pub fn awaits_statistics(&self) -> bool {
        self.figures.are_wanted
    }

    /// The latest memory statistics of the guest: from the start of its driver, or from the last
    /// request.
    #[must_use]
    pub fn statistics(&self) -> Option<&Statistics> {
        self.figures.latest.as_ref()
    }

    /// Counters since the device was created.
    #[must_use]
    pub fn counts(&self) -> &BalloonCounters {
        &self.counts
    }

    /// Reads from the configuration space, which holds the target size, the actual size, a reserved
    /// field and the poison value of free pages.
    pub fn read_config(&self, offset: u64, data: &mut [u8]) {
        data.fill(0);
        let from = usize::try_from(offset).unwrap_or(usize::MAX);
        for (byte, value) in data.iter_mut().zip(self.config().iter().skip(from)) {
            *byte = *value;
        }
    }

    /// Writes to the configuration space. Only the `actual` and `poison_val` fields are writable.
    pub fn write_config(&mut self, offset: u64, data: &[u8]) {
        let mut config = self.config();
        let from = usize::try_from(offset).unwrap_or(usize::MAX);
        for (byte, value) in config.iter_mut().skip(from).zip(data) {
            *byte = *value;
        }
        let (fields, _) = config.as_chunks();
        self.actual = u32::from_le_bytes(fields[1]);
        self.poison = u32::from_le_bytes(fields[3]);
    }

    fn config(&self) -> [u8; 16] {
        let mut config = [0; 16];
        let fields = [self.target, self.actual, 0, self.poison];
        for (bytes, field) in config.as_chunks_mut().0.iter_mut().zip(fields) {
            *bytes = field.to_le_bytes();
        }
        config
    }

    /// Passes pages added to the balloon to `owner`. Returns whether to interrupt the driver.
    ///
    /// # Errors
    ///
    /// Fails if the driver violated the queue protocol: the device needs a reset.
    pub fn inflate<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        owner: &mut (impl MemoryOwner + ?Sized),
    ) -> Result<Notify, QueueError> {
        queue.serve(0, self, memory, owner, 0)
    }

    pub(crate) fn take_inflated<M: GuestMemory + ?Sized>(
        &mut self,
        chain: &Chain,
        memory: &M,
        owner: &mut (impl MemoryOwner + ?Sized),
    ) {
        let named = self.numbers.read_from_chain(chain, memory);
        let mut left = named.map_or(1, <[u32]>::len) as u64;
        for (start, length) in contiguous_ranges(named.unwrap_or_default(), memory) {
            owner.give_back(start, length);
            self.counts.inflated += length / PAGE;
            left -= length / PAGE;
        }
        self.counts.malformed += u64::from(left > 0);
    }

    /// Counts the pages that the driver removes from the balloon. They are normal memory again,
    /// without further action.
    pub(crate) fn count_deflated<M: GuestMemory + ?Sized>(&mut self, chain: &Chain, memory: &M) {
        match self.numbers.read_from_chain(chain, memory) {
            Some(named) => self.counts.deflated += named.len() as u64,
            None => self.counts.malformed += 1,
        }
    }

    /// Passes the free pages reported by the driver to `owner`, unless their content must be
    /// preserved.
    pub(crate) fn take_reported<M: GuestMemory + ?Sized>(
        &mut self,
        chain: &Chain,
        memory: &M,
        owner: &mut (impl MemoryOwner + ?Sized),
    ) {
        for segment in chain.writable() {
            match whole_pages((segment.address, segment.length), memory) {
                Some((start, length)) => {
                    self.counts.reported += length;
                    if self.poison == 0 {
                        owner.give_back(start, length);
                    }
                }
                None => self.counts.malformed += 1,
            }
        }
    }
}

impl Figures {
    /// Returns whether an update was requested but the buffer has not been returned to the driver
    /// yet. The queue must then be processed even without a kick.
    pub(crate) fn has_unsent_request(&self) -> bool {
        self.are_wanted && self.buffer != Buffer::GivenBack
    }

    pub(crate) fn needs_buffer(&self) -> bool {
        self.are_wanted || self.buffer != Buffer::Read
    }

    /// Reads new statistics, or returns the buffer for the driver to refill it.
    pub(crate) fn exchange<M: GuestMemory + ?Sized>(&mut self, request: Request<'_, M>) -> Handled {
        if self.buffer == Buffer::Read {
            self.buffer = Buffer::GivenBack;
            return request.complete(0);
        }
        let mut bytes = [0; BYTES_MAX];
        let length = request.read(request.memory(), 0, &mut bytes).unwrap_or(0);
        self.latest = Some(Statistics::from_bytes(&bytes[..length]));
        // Complete the host's request only if the driver refilled the buffer for it. Statistics
        // that were queued earlier are outdated.
        self.are_wanted &= self.buffer != Buffer::GivenBack;
        self.buffer = Buffer::Read;
        // The buffer stays in the queue, so that no chain is in flight when the machine is saved.
        request.put_back()
    }
}
