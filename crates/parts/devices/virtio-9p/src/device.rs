//! The device: its configuration, and the transfer of requests to a server.

use virtqueue::features::Negotiated;
use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Chain, DeviceQueue, Notify, QueueError, Ring};

use crate::features::P9Features;

/// Processes 9P requests.
pub trait Server {
    /// Processes `request`, a whole message with its size, type and tag, and writes the reply to
    /// `reply`, which starts empty and stays empty if there is no reply. The request may contain
    /// any bytes.
    fn handle(&mut self, request: &[u8], reply: &mut Vec<u8>);

    /// Drops all state kept for the guest: the device was reset.
    fn reset(&mut self) {}
}

/// A 9P device without a transport: the queue, its memory and the server are passed to each call.
#[derive(Debug)]
pub struct Virtio9p {
    tag: Vec<u8>,
    pub(crate) features: Negotiated<P9Features>,
    /// Whether the last call stopped at its batch limit and left requests in the queue.
    pub(crate) pending: bool,
    /// Whether the server has not been told of a reset yet.
    pub(crate) reset_pending: bool,
    /// Scratch space, reused to avoid allocations.
    request: Vec<u8>,
    reply: Vec<u8>,
    counts: P9Counters,
}

/// Counters of the device; not part of its state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct P9Counters {
    /// Requests received from the driver.
    pub requests: u64,
    /// Total length of the requests in bytes.
    pub request_bytes: u64,
    /// Total length of the replies in bytes.
    pub reply_bytes: u64,
    /// Requests that were not passed to the server: too short, too long or not in memory.
    pub malformed: u64,
    /// Replies that did not fit into the driver's buffers, and were replaced by an error.
    pub too_long: u64,
}

/// The mount tag has 64 KiB or more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a mount tag of {length} bytes is too long")]
pub struct TagTooLong {
    /// Length of the mount tag in bytes.
    pub length: usize,
}

impl Virtio9p {
    /// The device id: `VIRTIO_ID_9P`.
    pub const DEVICE_TYPE: u16 = 9;
    /// Number of queues: one, for requests.
    pub const QUEUES: u16 = 1;

    /// Creates a device with the mount tag `tag`. It offers the features in `offered`, limited to
    /// [`P9Features::ALL`] and [`P9Features::ACCESS_PLATFORM`].
    ///
    /// # Errors
    ///
    /// Fails if the tag is too long for the configuration.
    pub fn new(tag: &str, offered: P9Features) -> Result<Self, TagTooLong> {
        let length = tag.len();
        u16::try_from(length).map_err(|_| TagTooLong { length })?;
        Ok(Self {
            tag: tag.into(),
            features: Negotiated::new(offered.known()),
            pending: false,
            reset_pending: false,
            request: Vec::new(),
            reply: Vec::new(),
            counts: P9Counters::default(),
        })
    }

    /// The offered features.
    #[must_use]
    pub fn offered(&self) -> P9Features {
        self.features.offered()
    }

    /// The features accepted by the driver.
    #[must_use]
    pub fn features(&self) -> P9Features {
        self.features.accepted()
    }

    /// Sets the features accepted by the driver. Returns `false`, without effect, if the choice is
    /// invalid: `FEATURES_OK` must then read as 0.
    #[must_use]
    pub fn negotiate(&mut self, features: P9Features) -> bool {
        self.features.accept(features)
    }

    /// Resets the device; the server is told at the next [`serve`](Self::serve).
    pub fn reset(&mut self) {
        self.features.reset();
        self.pending = false;
        self.reset_pending = true;
    }

    /// Length of the configuration in bytes: the tag, preceded by its length.
    #[must_use]
    pub fn config_length(&self) -> u64 {
        2 + self.tag.len() as u64
    }

    /// Reads the configuration. Bytes beyond its end are 0.
    pub fn read_config(&self, offset: u64, data: &mut [u8]) {
        let length = u16::try_from(self.tag.len()).unwrap_or(u16::MAX);
        let config = length
            .to_le_bytes()
            .into_iter()
            .chain(self.tag.iter().copied());
        let from = usize::try_from(offset).unwrap_or(usize::MAX);
        data.fill(0);
        for (byte, value) in data.iter_mut().zip(config.skip(from)) {
            *byte = value;
        }
    }

    /// Returns whether [`serve`](Self::serve) left requests in the queue, for which there may be no
    /// further kick.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.pending
    }

    /// Counters since the device was created.
    #[must_use]
    pub fn counts(&self) -> &P9Counters {
        &self.counts
    }

    /// Passes the driver's requests to `server`, then enables kicks. Returns whether to interrupt
    /// the driver.
    ///
    /// # Errors
    ///
    /// Fails if the driver violated the queue protocol: the device needs a reset.
    pub fn serve<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        server: &mut dyn Server,
    ) -> Result<Notify, QueueError> {
        queue.serve(0, self, memory, server, 0)
    }

    /// Processes one request; returns the number of reply bytes written.
    pub(crate) fn handle_request<M: GuestMemory + ?Sized>(
        &mut self,
        chain: &Chain,
        memory: &M,
        server: &mut (impl Server + ?Sized),
    ) -> u32 {
        self.reply.clear();
        if self.take_request(chain, memory) {
            self.counts.requests += 1;
            self.counts.request_bytes += self.request.len() as u64;
            server.handle(&self.request, &mut self.reply);
        } else {
            self.counts.malformed += 1;
            refuse(&self.request, &mut self.reply);
        }
        if self.reply.len() as u64 > chain.writable_bytes() {
            self.counts.too_long += 1;
            refuse(&self.request, &mut self.reply);
        }
        if self.reply.len() as u64 > chain.writable_bytes() {
            return 0;
        }
        let written = chain.write(memory, 0, &self.reply).unwrap_or(0);
        self.counts.reply_bytes += written as u64;
        u32::try_from(written).unwrap_or(0)
    }

    /// Copies a request. Returns `false` if it is incomplete; at most its header is copied then.
    fn take_request<M: GuestMemory + ?Sized>(&mut self, chain: &Chain, memory: &M) -> bool {
        self.request.clear();
        let there = usize::try_from(chain.readable_bytes()).unwrap_or(usize::MAX);
        let mut header = [0; HEADER];
        if there < HEADER || chain.read(memory, 0, &mut header).is_err() {
            return false;
        }
        self.request.extend_from_slice(&header);
        let [a, b, c, d, kind, ..] = header;
        let mut size = u32::from_le_bytes([a, b, c, d]);
        if kind == TWRITE && size == WRITE_HEADER {
            size = twrite_size_with_data(chain, memory);
        }
        let length = usize::try_from(size).unwrap_or(usize::MAX);
        if !(HEADER..=there.min(MSIZE_MAX)).contains(&length) {
            return false;
        }
        self.request.resize(length, 0);
        let whole = chain.read(memory, 0, &mut self.request).is_ok();
        if whole {
            self.request[..4].copy_from_slice(&size.to_le_bytes());
        } else {
            self.request.truncate(HEADER);
        }
        whole
    }
}

/// Returns the real size of a Twrite whose size field covers only its header. Linux before 4.19
/// omits zero-copy data from the size field, and gives its length only in the count field.
fn twrite_size_with_data<M: GuestMemory + ?Sized>(chain: &Chain, memory: &M) -> u32 {
    let mut count = [0; 4];
    match chain.read(memory, u64::from(WRITE_HEADER) - 4, &mut count) {
        Ok(4) => WRITE_HEADER.saturating_add(u32::from_le_bytes(count)),
        _ => WRITE_HEADER,
    }
}

/// Replies with `Rlerror` if the request is long enough to contain a tag. Without a reply, the
/// driver would wait forever.
fn refuse(request: &[u8], reply: &mut Vec<u8>) {
    reply.clear();
    if let [_, _, _, _, _, low, high, ..] = *request {
        reply.extend_from_slice(&[11, 0, 0, 0, RLERROR, low, high]);
        reply.extend_from_slice(&EIO.to_le_bytes());
    }
}

/// Maximum length of a message in bytes: Linux uses at most 500 KiB over virtio.
pub const MSIZE_MAX: usize = 512 * 1024;
/// Length of a message header, which holds the size, the type and the tag.
const HEADER: usize = 7;
const RLERROR: u8 = 7;
const TWRITE: u8 = 118;
/// Length of a Twrite before its data: header, fid, offset, count.
const WRITE_HEADER: u32 = 23;
/// "Input/output error": the error number of Linux.
const EIO: u32 = 5;
