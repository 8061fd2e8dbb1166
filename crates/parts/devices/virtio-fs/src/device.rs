//! The device: its configuration, and the transfer of requests to a server.

use virtqueue::features::Negotiated;
use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Chain, Device, Handled, Identity, Round, VirtioDevice};

/// A FUSE request. Its fields may have any values.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Request<'a> {
    /// The operation: `enum fuse_opcode`.
    pub opcode: u32,
    /// The node ID of the file or directory that the request applies to.
    pub node: u64,
    /// The bytes after the header.
    pub arguments: &'a [u8],
    /// The driver's ID for this request.
    pub unique: u64,
    /// The caller's user ID in the guest.
    pub uid: u32,
    /// The caller's group ID in the guest.
    pub gid: u32,
    /// The caller's thread ID in the guest.
    pub pid: u32,
    /// The guest's time in nanoseconds.
    pub now: u64,
}

impl<'a> Request<'a> {
    /// Creates a request with the given opcode, node and arguments. All other fields are zero.
    #[must_use]
    pub fn new(opcode: u32, node: u64, arguments: &'a [u8]) -> Self {
        Self {
            opcode,
            node,
            arguments,
            unique: 0,
            uid: 0,
            gid: 0,
            pid: 0,
            now: 0,
        }
    }
}

/// The error code with which a [`Server`] postpones a request. The device continues with other
/// requests, and retries the postponed one every few milliseconds. The value is Linux's
/// `ERESTARTSYS`, which is never valid in a reply.
pub const RETRY: u16 = 512;

/// Processes FUSE requests.
pub trait Server {
    /// Processes `request`, and writes the reply without its header to `reply`, which is empty at
    /// first.
    ///
    /// # Errors
    ///
    /// Linux's error number for the guest, such as 2 for `ENOENT`, or [`RETRY`].
    fn handle(&mut self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<(), u16>;
}

/// A virtio file system device. It is independent of the transport, which drives it through the
/// [`Device`] trait.
#[derive(Debug)]
pub struct VirtioFs {
    tag: [u8; TAG_MAX],
    features: Negotiated<Features>,
    /// A bitmap of the queues that must be served again, because they have requests left or are
    /// being polled.
    pending: u64,
    batches_forgets: bool,
    /// When each queue is processed next without a kick, in nanoseconds.
    poll_at: [Option<u64>; QUEUES as usize],
    request: Vec<u8>,
    reply: Vec<u8>,
}

/// The saved state of a [`VirtioFs`]. Its queues and its server are saved separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct VirtioFsState {
    features: u64,
    pending: u64,
    poll_at: [Option<u64>; QUEUES as usize],
}

virtqueue::feature_set! {
    /// The feature set. The device has no device-specific features.
    pub(crate) struct Features {}
}

/// The tag does not fit into the device's configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} cannot be a tag: use 1 to {TAG_MAX} bytes, none of them zero")]
pub struct InvalidTag(pub String);

impl VirtioFs {
    /// Creates a device that guests mount by `tag`.
    ///
    /// # Errors
    ///
    /// Fails if the tag is empty, has more than 36 bytes, or contains a zero.
    pub fn new(tag: &str) -> Result<Self, InvalidTag> {
        if !(1..=TAG_MAX).contains(&tag.len()) || tag.contains('\0') {
            return Err(InvalidTag(tag.to_owned()));
        }
        let mut padded = [0; TAG_MAX];
        padded[..tag.len()].copy_from_slice(tag.as_bytes());
        Ok(Self {
            tag: padded,
            // Do not offer in-order completion, because postponed requests complete out of order.
            features: Negotiated::new(Features::ALL.without(Features::IN_ORDER)),
            batches_forgets: false,
            poll_at: Default::default(),
            pending: 0,
            request: Vec::new(),
            reply: Vec::new(),
        })
    }

    /// Polls for FORGET requests while they keep arriving, which saves a kick and an interrupt for
    /// each deleted file. The transport must honour [`Device::next_deadline`].
    #[must_use]
    pub fn with_batched_forgets(mut self) -> Self {
        self.batches_forgets = true;
        self
    }

    /// The features that the driver has accepted, or 0. Until the guest mounts the file system,
    /// they are the device's only state.
    #[must_use]
    pub fn accepted_features(&self) -> u64 {
        self.features.accepted().0
    }

    /// Returns the device's state. A queue with a postponed request cannot be saved.
    #[must_use]
    pub fn state(&self) -> VirtioFsState {
        VirtioFsState {
            features: self.accepted_features(),
            pending: self.pending,
            poll_at: self.poll_at,
        }
    }

    /// Restores a saved state. Returns false if the device does not offer the saved features.
    #[must_use]
    pub fn restore(&mut self, state: VirtioFsState) -> bool {
        self.reset();
        for (index, poll_at) in state.poll_at.into_iter().enumerate() {
            self.pending |= state.pending & 1 << index;
            self.poll_at[index] = poll_at.filter(|_| self.pending & 1 << index != 0);
        }
        state.features == 0 || self.negotiate(state.features)
    }

    fn is_batched(&self, queue: u16) -> bool {
        self.batches_forgets && queue == 0
    }

    /// Processes one request. Returns the number of bytes written, or `None` if it is postponed.
    fn handle_request<M: GuestMemory + ?Sized>(
        &mut self,
        chain: &Chain,
        memory: &M,
        server: &mut dyn Server,
        now: u64,
    ) -> Option<u32> {
        let mut header = [[0; 4]; IN_HEADER / 4];
        if chain.read(memory, 0, header.as_flattened_mut()).ok() != Some(IN_HEADER) {
            return Some(0);
        }
        let header = header.map(u32::from_le_bytes);
        let [length, opcode, .., uid, gid, pid, _] = header;
        let [unique, node] =
            [2, 4].map(|at| u64::from(header[at]) | u64::from(header[at + 1]) << 32);
        self.reply.clear();
        let result = self
            .read_arguments(chain, memory, length)
            .and_then(|length| {
                let arguments = &self.request[..length];
                server.handle(
                    Request {
                        opcode,
                        node,
                        arguments,
                        unique,
                        uid,
                        gid,
                        pid,
                        now,
                    },
                    &mut self.reply,
                )
            });
        (result != Err(RETRY)).then(|| self.write_reply(chain, memory, unique, result))
    }

    fn write_reply<M: GuestMemory + ?Sized>(
        &self,
        chain: &Chain,
        memory: &M,
        unique: u64,
        result: Result<(), u16>,
    ) -> u32 {
        // Write nothing if the request has no buffer for a reply, as is the case for FORGET.
        let Some(room) = chain.writable_bytes().checked_sub(OUT_HEADER) else {
            return 0;
        };
        let fits = self.reply.len() as u64 <= room.min(u64::from(u32::MAX) - OUT_HEADER);
        let error = result.err().or_else(|| (!fits).then_some(EIO));
        let body = if error.is_some() {
            &[]
        } else {
            &self.reply[..]
        };
        let length = OUT_HEADER + body.len() as u64;
        let error = (-i32::from(error.unwrap_or(0))).cast_unsigned();
        let header = [length | u64::from(error) << 32, unique].map(u64::to_le_bytes);
        let written = chain.write(memory, 0, header.as_flattened());
        let written = written.and_then(|_| chain.write(memory, OUT_HEADER, body));
        written.map_or(0, |_| u32::try_from(length).unwrap_or(0))
    }

    /// Copies the arguments of a request into `self.request`, and returns their length. `length` is
    /// the total request length according to the header.
    fn read_arguments<M: GuestMemory + ?Sized>(
        &mut self,
        chain: &Chain,
        memory: &M,
        length: u32,
    ) -> Result<usize, u16> {
        let length = usize::try_from(length).map_err(|_| EIO)?;
        if !(IN_HEADER..=REQUEST_MAX).contains(&length) {
            return Err(EIO);
        }
        let length = length - IN_HEADER;
        // The buffer never shrinks, so that it is not zeroed for each large write.
        self.request.resize(length.max(self.request.len()), 0);
        match chain.read(memory, IN_HEADER as u64, &mut self.request[..length]) {
            Ok(read) if read == length => Ok(length),
            _ => Err(EIO),
        }
    }
}

impl VirtioDevice for VirtioFs {
    fn offered(&self) -> u64 {
        self.features.offered().0
    }

    fn negotiate(&mut self, features: u64) -> bool {
        self.features.accept(Features(features))
    }

    fn read_config(&self, offset: u64, data: &mut [u8]) {
        let request_queues = u32::from(QUEUES - 1).to_le_bytes();
        let from = usize::try_from(offset).unwrap_or(usize::MAX);
        let mut config = self.tag.into_iter().chain(request_queues).skip(from);
        data.fill_with(|| config.next().unwrap_or(0));
    }

    /// Resets the device. The server need not be told, because a driver begins each session with
    /// INIT.
    fn reset(&mut self) {
        self.features.reset();
        self.pending = 0;
        self.poll_at = Default::default();
    }
}

impl<S: Server> Device<S> for VirtioFs {
    fn identity(&self) -> Identity {
        Identity {
            device_type: DEVICE_TYPE,
            class: [0x01, 0x80, 0x00],
            queues: QUEUES,
            // The queue must be large, because Linux uses a separate buffer for each page of a
            // read.
            queue_size: 1024,
            config_length: CONFIG_LENGTH,
        }
    }

    /// A batch of FORGET requests waits for its poll.
    fn is_ready(&self, queue: u16, _: &S) -> bool {
        !self.is_batched(queue) || self.poll_at[0].is_none()
    }

    fn begin_round(&mut self, round: &mut Round, server: &mut S) {
        let poll_at = &mut self.poll_at[usize::from(round.queue().min(QUEUES - 1))];
        round.timing.skips_postponed = poll_at.take_if(|at| *at <= round.now()).is_none();
        round.timing.leaves_kicks = !self.is_ready(round.queue(), server);
        round.timing.polls = self.is_batched(round.queue());
    }

    fn handle<M: GuestMemory + ?Sized>(
        &mut self,
        mut request: virtqueue::Request<'_, M>,
        server: &mut S,
    ) -> Handled {
        let now = request.round().now();
        match self.handle_request(&request, request.memory(), server, now) {
            Some(written) => request.complete(written),
            None => request.postpone(),
        }
    }

    fn end_round(&mut self, round: &Round, _: &mut S) {
        let index = usize::from(round.queue().min(QUEUES - 1));
        let keeps_polling = round.timing.polls && !round.timing.has_kicks_enabled;
        if keeps_polling || round.timing.has_postponed {
            self.poll_at[index].get_or_insert_with(|| round.now().saturating_add(POLL_NS));
        }
        let is_pending = round.has_requests_left() || self.poll_at[index].is_some();
        self.pending = self.pending & !(1 << index) | u64::from(is_pending) << index;
    }

    /// A request for a lock waits for the one that releases it.
    fn needs_overtaking(&self) -> bool {
        true
    }

    fn wants(&self, _: &S) -> u64 {
        self.pending
    }

    fn next_deadline(&self) -> Option<u64> {
        self.poll_at.into_iter().flatten().min()
    }
}

const POLL_NS: u64 = 5_000_000;
/// `VIRTIO_ID_FS`.
const DEVICE_TYPE: u16 = 26;
/// One queue for FORGET and INTERRUPT, and one for other requests.
const QUEUES: u16 = 2;
const TAG_MAX: usize = 36;
/// The length of the configuration space, which holds the tag and the number of request queues.
const CONFIG_LENGTH: u16 = 40;
const IN_HEADER: usize = 40;
const OUT_HEADER: u64 = 16;
/// The maximum request size: Linux's longest write, plus a page for its headers.
const REQUEST_MAX: usize = (1 << 20) + 4096;
const EIO: u16 = 5;
