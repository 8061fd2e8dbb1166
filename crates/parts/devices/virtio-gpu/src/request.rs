//! The wire format of requests and responses (virtio 1.3, section 5.7.6.7).

use virtqueue::Chain;
use virtqueue::vm_memory::GuestMemory;

/// The fixed-size part of a request from the driver, which excludes any list of memory ranges that
/// follows it. All fields are 32-bit words.
#[derive(Debug)]
pub(crate) struct Request {
    words: [u32; WORDS],
    /// The number of valid entries in `words`.
    length: usize,
}

/// Why a request was rejected: the errors of the specification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestError {
    Unspecified = 0x1200,
    OutOfMemory = 0x1201,
    ScanoutId = 0x1202,
    ResourceId = 0x1203,
    Parameter = 0x1205,
}

/// The answer to a request.
#[derive(Debug)]
pub(crate) struct Response {
    kind: u32,
    /// The data after the header.
    pub(crate) body: Vec<u8>,
}

impl Request {
    /// Number of words in the header, which may be a complete request.
    pub(crate) const HEADER: usize = 6;
    /// The byte offset of the entry list in a request that has two fields after its header.
    pub(crate) const LIST: u64 = 4 * (Self::HEADER as u64 + 2);

    /// Reads a request from a descriptor chain. Returns `None` if the header is incomplete or lies
    /// outside guest memory.
    pub(crate) fn read<M: GuestMemory + ?Sized>(chain: &Chain, memory: &M) -> Option<Self> {
        let mut bytes = [0; 4 * WORDS];
        let length = chain.read(memory, 0, &mut bytes).ok()? / 4;
        let mut words = [0; WORDS];
        for (word, bytes) in words.iter_mut().zip(bytes.as_chunks().0) {
            *word = u32::from_le_bytes(*bytes);
        }
        (length >= Self::HEADER).then_some(Self { words, length })
    }

    pub(crate) fn request_type(&self) -> u32 {
        self.words[0]
    }

    /// Returns the fields after the header.
    pub(crate) fn fields<const N: usize>(&self) -> Result<[u32; N], RequestError> {
        let sent = &self.words[Self::HEADER..self.length];
        let fields = sent.first_chunk().copied();
        fields.ok_or(RequestError::Parameter)
    }

    /// Encodes the response to this request. If the request has a fence, the response echoes it,
    /// because the request has completed by now (section 5.7.6.7).
    pub(crate) fn answer(&self, answer: Result<Response, RequestError>) -> Vec<u8> {
        let (kind, body) = match answer {
            Ok(answer) => (answer.kind, answer.body),
            Err(refusal) => (refusal as u32, Vec::new()),
        };
        let mut header = [0; Self::HEADER];
        if self.words[1] & FENCE != 0 {
            header.copy_from_slice(&self.words[..Self::HEADER]);
            header[1] = FENCE;
        }
        header[0] = kind;
        let header = header.into_iter().flat_map(u32::to_le_bytes);
        header.chain(body).collect()
    }
}

impl Response {
    pub(crate) const DONE: Self = Self {
        kind: 0x1100,
        body: Vec::new(),
    };

    pub(crate) fn display_info(body: Vec<u8>) -> Self {
        let kind = 0x1101;
        Self { kind, body }
    }

    pub(crate) fn edid(body: Vec<u8>) -> Self {
        let kind = 0x1104;
        Self { kind, body }
    }
}

/// Number of words in the longest request, without lists.
const WORDS: usize = 14;
const FENCE: u32 = 1 << 0;

// Request codes.
pub(crate) const GET_DISPLAY_INFO: u32 = 0x0100;
pub(crate) const CREATE_2D: u32 = 0x0101;
pub(crate) const UNREF: u32 = 0x0102;
pub(crate) const SET_SCANOUT: u32 = 0x0103;
pub(crate) const FLUSH: u32 = 0x0104;
pub(crate) const TRANSFER_TO_HOST: u32 = 0x0105;
pub(crate) const ATTACH_BACKING: u32 = 0x0106;
pub(crate) const DETACH_BACKING: u32 = 0x0107;
pub(crate) const GET_EDID: u32 = 0x010a;
pub(crate) const UPDATE_CURSOR: u32 = 0x0300;
pub(crate) const MOVE_CURSOR: u32 = 0x0301;
