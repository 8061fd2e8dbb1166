//! The device: its configuration, and the transfer of requests to a server.

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{
    Chain, DeviceQueue, Identity, Negotiated, Notify, Pending, QueueError, Ring, Serve,
    VirtioDevice,
};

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
}

impl<'a> Request<'a> {
    /// A request with these fields.
    #[must_use]
    pub fn new(opcode: u32, node: u64, arguments: &'a [u8]) -> Self {
        Self {
            opcode,
            node,
            arguments,
        }
    }
}

/// Processes FUSE requests.
pub trait Server {
    /// Processes `request`, and writes the reply without its header to `reply`, which is empty at
    /// first.
    ///
    /// # Errors
    ///
    /// Linux's error number for the guest, such as 2 for `ENOENT`.
    fn handle(&mut self, request: Request<'_>, reply: &mut Vec<u8>) -> Result<(), u16>;
}

/// A file system device without a transport, which calls it through [`Serve`].
#[derive(Debug)]
pub struct VirtioFs {
    tag: [u8; TAG_MAX],
    features: Negotiated<Features>,
    /// The queues in which a call has left requests, a bit each.
    pending: u64,
    /// Reused storage; a chain has the size of its queue.
    chains: [Option<Chain>; QUEUES as usize],
    request: Vec<u8>,
    reply: Vec<u8>,
}

virtqueue::feature_set! {
    /// The device has no features of its own.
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
            features: Negotiated::new(Features::ALL),
            pending: 0,
            chains: Default::default(),
            request: Vec::new(),
            reply: Vec::new(),
        })
    }

    /// Processes one request; returns the number of bytes written.
    fn handle_request<M: GuestMemory + ?Sized>(
        &mut self,
        chain: &Chain,
        memory: &M,
        server: &mut dyn Server,
    ) -> u32 {
        let mut header = [[0; 8]; IN_HEADER / 8];
        if chain.read(memory, 0, header.as_flattened_mut()).ok() != Some(IN_HEADER) {
            return 0;
        }
        let [sizes, unique, node, ..] = header.map(u64::from_le_bytes);
        let (length, opcode) = (sizes & 0xffff_ffff, (sizes >> 32) as u32);
        self.reply.clear();
        let result = self.read_arguments(chain, memory, length).and_then(|()| {
            server.handle(Request::new(opcode, node, &self.request), &mut self.reply)
        });
        // FORGET comes without a buffer for a reply.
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

    /// Copies the rest of a request whose header claims `length` bytes in all.
    fn read_arguments<M: GuestMemory + ?Sized>(
        &mut self,
        chain: &Chain,
        memory: &M,
        length: u64,
    ) -> Result<(), u16> {
        let length = usize::try_from(length).map_err(|_| EIO)?;
        if !(IN_HEADER..=REQUEST_MAX).contains(&length) {
            return Err(EIO);
        }
        self.request.resize(length - IN_HEADER, 0);
        match chain.read(memory, IN_HEADER as u64, &mut self.request) {
            Ok(read) if read == self.request.len() => Ok(()),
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

    /// The server need not be told: a driver begins each session with INIT.
    fn reset(&mut self) {
        self.features.reset();
        self.pending = 0;
        self.chains = Default::default();
    }
}

impl<S: Server> Serve<S> for VirtioFs {
    fn identity(&self) -> Identity {
        Identity {
            device_type: DEVICE_TYPE,
            class: [0x01, 0x80, 0x00],
            queues: QUEUES,
            // Linux sends a buffer for each page of a read.
            queue_size: 256,
            config_length: CONFIG_LENGTH,
        }
    }

    fn serve<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        index: u16,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        server: &mut S,
        _: u64,
    ) -> Result<Notify, QueueError> {
        let index = usize::from(index.min(QUEUES - 1));
        let kept = self.chains[index].take();
        let mut chain = kept.unwrap_or_else(|| Chain::new(queue.config()));
        // Limited to one ring size, so that a driver that adds requests continuously cannot keep
        // the device in this loop.
        let limit = queue.config().config().size;
        queue.disable_kicks()?;
        queue.serve(&mut chain, limit, |chain| {
            self.handle_request(chain, memory, server)
        })?;
        self.chains[index] = Some(chain);
        let has_more = queue.enable_kicks()? == Pending::More;
        self.pending = self.pending & !(1 << index) | u64::from(has_more) << index;
        Ok(queue.flush()?)
    }

    fn wants(&self, _: &S) -> u64 {
        self.pending
    }
}

/// `VIRTIO_ID_FS`.
const DEVICE_TYPE: u16 = 26;
/// One queue for FORGET and INTERRUPT, and one for other requests.
const QUEUES: u16 = 2;
const TAG_MAX: usize = 36;
/// The tag and the number of request queues.
const CONFIG_LENGTH: u16 = 40;
const IN_HEADER: usize = 40;
const OUT_HEADER: u64 = 16;
/// Linux's longest write, and a page for its headers.
const REQUEST_MAX: usize = (1 << 20) + 4096;
const EIO: u16 = 5;
