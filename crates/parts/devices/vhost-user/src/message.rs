//! Requests of a front end, and the replies.

use zerocopy::FromBytes;
use zerocopy::little_endian::{U32, U64};

use crate::header::Header;
use crate::region::{REGIONS_MAX, Region};

/// A request of a front end. Descriptors are sent separately from the bytes; only their number is
/// checked here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Get the offered virtio features.
    Features,
    /// Set the features accepted by the driver.
    SetFeatures(u64),
    /// Begin the session.
    SetOwner,
    /// End the session; deprecated, but sent by older front ends.
    ResetOwner,
    /// Set the memory regions, with one descriptor for each.
    SetMemoryTable(Vec<Region>),
    /// Set the number of descriptors of a ring.
    SetVringSize {
        /// The vring index.
        ring: u32,
        /// Number of descriptors.
        size: u32,
    },
    /// Set the addresses of a ring.
    SetVringAddresses(VringAddresses),
    /// Set the start position in a ring.
    SetVringBase {
        /// The vring index.
        ring: u32,
        /// The position. Split ring: 16 bits. Packed ring: the next descriptor to take and, in the
        /// upper half, the next to write as used, each with its wrap counter in bit 15.
        base: u32,
    },
    /// Stop a ring and get its position.
    VringBase {
        /// The vring index.
        ring: u32,
    },
    /// Set the descriptor for the driver's kicks, which starts the ring. Without a descriptor, the
    /// back end polls.
    SetVringKick {
        /// The vring index.
        ring: u8,
        /// Whether a descriptor is attached.
        has_fd: bool,
    },
    /// Set the descriptor for interrupts to the driver.
    SetVringCall {
        /// The vring index.
        ring: u8,
        /// Whether a descriptor is attached.
        has_fd: bool,
    },
    /// Set the descriptor for reporting a broken ring.
    SetVringError {
        /// The vring index.
        ring: u8,
        /// Whether a descriptor is attached.
        has_fd: bool,
    },
    /// Get the offered protocol features.
    ProtocolFeatures,
    /// Set the protocol features accepted by the front end.
    SetProtocolFeatures(u64),
    /// Get the number of queues.
    QueueCount,
    /// Enable or disable a ring.
    SetVringEnable {
        /// The vring index.
        ring: u32,
        /// Whether the ring is enabled.
        enabled: bool,
    },
    /// Set the device status written by the driver.
    SetStatus(u8),
    /// Get the device status.
    Status,
}

/// User addresses of the areas of a ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VringAddresses {
    /// The vring index.
    pub ring: u32,
    /// Bit 0 requests a log of writes to used buffers.
    pub flags: u32,
    /// Descriptor area.
    pub descriptors: u64,
    /// Device area: used ring.
    pub device: u64,
    /// Driver area: available ring.
    pub driver: u64,
    /// Guest address of the log.
    pub log: u64,
}

/// Why a message cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// The message is a reply where a request was expected, or vice versa.
    #[error("a reply instead of a request, or a request instead of a reply")]
    Direction,
    /// The request is unknown to this crate.
    #[error("request {code} is unknown")]
    Unknown {
        /// The request's number.
        code: u32,
    },
    /// The payload is too short or too long.
    #[error("request {code}: invalid payload length {size}")]
    Size {
        /// The request code.
        code: u32,
        /// Length of the payload in bytes.
        size: usize,
    },
    /// There are too few or too many descriptors.
    #[error("request {code}: {found} descriptors instead of {expected}")]
    Descriptors {
        /// The request code.
        code: u32,
        /// The expected number of descriptors.
        expected: usize,
        /// The number of descriptors received.
        found: usize,
    },
    /// A value is out of range.
    #[error("request {code}: invalid value {value:#x}")]
    Value {
        /// The request code.
        code: u32,
        /// The out-of-range value.
        value: u64,
    },
}

/// Numbers of the requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
#[expect(missing_docs, reason = "each is the request of its name")]
pub enum Code {
    Features = 1,
    SetFeatures = 2,
    SetOwner = 3,
    ResetOwner = 4,
    SetMemoryTable = 5,
    SetVringSize = 8,
    SetVringAddresses = 9,
    SetVringBase = 10,
    VringBase = 11,
    SetVringKick = 12,
    SetVringCall = 13,
    SetVringError = 14,
    ProtocolFeatures = 15,
    SetProtocolFeatures = 16,
    QueueCount = 17,
    SetVringEnable = 18,
    SetStatus = 39,
    Status = 40,
}

impl Code {
    /// All codes.
    pub const ALL: [Self; 18] = [
        Self::Features,
        Self::SetFeatures,
        Self::SetOwner,
        Self::ResetOwner,
        Self::SetMemoryTable,
        Self::SetVringSize,
        Self::SetVringAddresses,
        Self::SetVringBase,
        Self::VringBase,
        Self::SetVringKick,
        Self::SetVringCall,
        Self::SetVringError,
        Self::ProtocolFeatures,
        Self::SetProtocolFeatures,
        Self::QueueCount,
        Self::SetVringEnable,
        Self::SetStatus,
        Self::Status,
    ];

    /// The code's number.
    #[must_use]
    pub fn number(self) -> u32 {
        self as u32
    }

    fn from_number(code: u32) -> Result<Self, MessageError> {
        let found = Self::ALL.into_iter().find(|known| known.number() == code);
        found.ok_or(MessageError::Unknown { code })
    }
}

impl Request {
    /// Decodes the payload of a message that arrived with `descriptors` descriptors.
    ///
    /// # Errors
    ///
    /// Returns what is wrong. The next message can still be read.
    pub fn decode(
        header: &Header,
        payload: &[u8],
        descriptors: usize,
    ) -> Result<Self, MessageError> {
        if header.is_reply {
            return Err(MessageError::Direction);
        }
        let code = Code::from_number(header.code)?;
        let request = Self::decode_payload(code, payload)?;
        let expected = request.descriptors();
        if descriptors == expected {
            Ok(request)
        } else {
            Err(MessageError::Descriptors {
                code: code.number(),
                expected,
                found: descriptors,
            })
        }
    }

    fn decode_payload(code: Code, payload: &[u8]) -> Result<Self, MessageError> {
        let fields = Fields { code, payload };
        Ok(match code {
            Code::Features => fields.expect_no_payload(Self::Features)?,
            Code::SetOwner => fields.expect_no_payload(Self::SetOwner)?,
            Code::ResetOwner => fields.expect_no_payload(Self::ResetOwner)?,
            Code::ProtocolFeatures => fields.expect_no_payload(Self::ProtocolFeatures)?,
            Code::QueueCount => fields.expect_no_payload(Self::QueueCount)?,
            Code::Status => fields.expect_no_payload(Self::Status)?,
            Code::SetFeatures => Self::SetFeatures(fields.payload_u64()?),
            Code::SetProtocolFeatures => Self::SetProtocolFeatures(fields.payload_u64()?),
            Code::SetStatus => Self::SetStatus(fields.byte()?),
            Code::SetMemoryTable => Self::SetMemoryTable(fields.regions()?),
            Code::SetVringAddresses => Self::SetVringAddresses(fields.addresses()?),
            Code::SetVringSize => {
                let [ring, size] = fields.payload_u32_pair()?;
                Self::SetVringSize { ring, size }
            }
            Code::SetVringBase => {
                let [ring, base] = fields.payload_u32_pair()?;
                Self::SetVringBase { ring, base }
            }
            Code::VringBase => {
                let [ring, _] = fields.payload_u32_pair()?;
                Self::VringBase { ring }
            }
            Code::SetVringEnable => match fields.payload_u32_pair()? {
                [ring, flag @ (0 | 1)] => Self::SetVringEnable {
                    ring,
                    enabled: flag == 1,
                },
                [_, value] => return Err(fields.invalid_value_error(value.into())),
            },
            Code::SetVringKick => {
                let (ring, has_fd) = fields.event()?;
                Self::SetVringKick { ring, has_fd }
            }
            Code::SetVringCall => {
                let (ring, has_fd) = fields.event()?;
                Self::SetVringCall { ring, has_fd }
            }
            Code::SetVringError => {
                let (ring, has_fd) = fields.event()?;
                Self::SetVringError { ring, has_fd }
            }
        })
    }

    /// The request's code.
    #[must_use]
    pub fn code(&self) -> Code {
        match self {
            Self::Features => Code::Features,
            Self::SetFeatures(_) => Code::SetFeatures,
            Self::SetOwner => Code::SetOwner,
            Self::ResetOwner => Code::ResetOwner,
            Self::SetMemoryTable(_) => Code::SetMemoryTable,
            Self::SetVringSize { .. } => Code::SetVringSize,
            Self::SetVringAddresses(_) => Code::SetVringAddresses,
            Self::SetVringBase { .. } => Code::SetVringBase,
            Self::VringBase { .. } => Code::VringBase,
            Self::SetVringKick { .. } => Code::SetVringKick,
            Self::SetVringCall { .. } => Code::SetVringCall,
            Self::SetVringError { .. } => Code::SetVringError,
            Self::ProtocolFeatures => Code::ProtocolFeatures,
            Self::SetProtocolFeatures(_) => Code::SetProtocolFeatures,
            Self::QueueCount => Code::QueueCount,
            Self::SetVringEnable { .. } => Code::SetVringEnable,
            Self::SetStatus(_) => Code::SetStatus,
            Self::Status => Code::Status,
        }
    }

    /// Number of attached descriptors.
    #[must_use]
    pub fn descriptors(&self) -> usize {
        match self {
            Self::SetMemoryTable(regions) => regions.len(),
            Self::SetVringKick { has_fd, .. }
            | Self::SetVringCall { has_fd, .. }
            | Self::SetVringError { has_fd, .. } => usize::from(*has_fd),
            _ => 0,
        }
    }

    /// Returns whether the request has a reply with a payload, as opposed to a mere
    /// acknowledgement.
    #[must_use]
    pub fn has_answer(&self) -> bool {
        matches!(
            self,
            Self::Features
                | Self::ProtocolFeatures
                | Self::QueueCount
                | Self::VringBase { .. }
                | Self::Status
        )
    }

    /// Encodes the request, for a front end.
    ///
    /// # Panics
    ///
    /// If a memory table has more than [`REGIONS_MAX`] regions.
    #[must_use]
    pub fn encode(&self, needs_reply: bool) -> Vec<u8> {
        let header = Header {
            code: self.code().number(),
            is_reply: false,
            needs_reply,
            size: 0,
        };
        header.message(&self.payload())
    }

    fn payload(&self) -> Vec<u8> {
        let event = |ring: u8, has_fd: bool| {
            let absent = if has_fd { 0 } else { NO_DESCRIPTOR };
            (u64::from(ring) | absent).to_le_bytes().to_vec()
        };
        let pair = |words: [u32; 2]| words.map(u32::to_le_bytes).as_flattened().to_vec();
        match self {
            Self::SetFeatures(word) | Self::SetProtocolFeatures(word) => word.to_le_bytes().into(),
            Self::SetStatus(status) => u64::from(*status).to_le_bytes().into(),
            Self::SetMemoryTable(regions) => {
                let count = u32::try_from(regions.len()).unwrap_or(u32::MAX);
                let mut payload = pair([count, 0]);
                for region in regions {
                    payload.extend(region.words().map(u64::to_le_bytes).as_flattened());
                }
                payload
            }
            Self::SetVringSize { ring, size: value } | Self::SetVringBase { ring, base: value } => {
                pair([*ring, *value])
            }
            Self::VringBase { ring } => pair([*ring, 0]),
            Self::SetVringEnable { ring, enabled } => pair([*ring, u32::from(*enabled)]),
            Self::SetVringAddresses(at) => {
                let mut payload = pair([at.ring, at.flags]);
                let words = [at.descriptors, at.device, at.driver, at.log];
                payload.extend(words.map(u64::to_le_bytes).as_flattened());
                payload
            }
            Self::SetVringKick { ring, has_fd }
            | Self::SetVringCall { ring, has_fd }
            | Self::SetVringError { ring, has_fd } => event(*ring, *has_fd),
            _ => Vec::new(),
        }
    }
}

/// A reply of a back end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// A 64-bit value: features, a count or a status. In an acknowledgement, 0 means success.
    Number(u64),
    /// The position at which a ring stopped.
    VringBase {
        /// The vring index.
        ring: u32,
        /// The position, as in [`Request::SetVringBase`].
        base: u32,
    },
}

impl Reply {
    /// Encodes the reply to `code`.
    #[must_use]
    pub fn encode(&self, code: Code) -> Vec<u8> {
        let header = Header {
            code: code.number(),
            is_reply: true,
            needs_reply: false,
            size: 0,
        };
        match self {
            Self::Number(number) => header.message(&number.to_le_bytes()),
            Self::VringBase { ring, base } => {
                header.message([*ring, *base].map(u32::to_le_bytes).as_flattened())
            }
        }
    }

    /// Decodes a reply to `code`, for a front end.
    ///
    /// # Errors
    ///
    /// Returns what is wrong: the reply is to another request, or has the wrong length.
    pub fn decode(code: Code, header: &Header, payload: &[u8]) -> Result<Self, MessageError> {
        if !header.is_reply {
            return Err(MessageError::Direction);
        }
        if header.code != code.number() {
            return Err(MessageError::Unknown { code: header.code });
        }
        let fields = Fields { code, payload };
        if code == Code::VringBase {
            let [ring, base] = fields.payload_u32_pair()?;
            return Ok(Self::VringBase { ring, base });
        }
        Ok(Self::Number(fields.payload_u64()?))
    }
}

impl Region {
    fn words(&self) -> [u64; 4] {
        [
            self.guest_address,
            self.size,
            self.user_address,
            self.file_offset,
        ]
    }
}

/// A payload, and the request that it belongs to.
struct Fields<'a> {
    code: Code,
    payload: &'a [u8],
}

impl Fields<'_> {
    /// Checks that there is no payload. Front ends may send one unused word.
    fn expect_no_payload(&self, request: Request) -> Result<Request, MessageError> {
        match self.payload.len() {
            0 | 8 => Ok(request),
            _ => Err(self.wrong_size()),
        }
    }

    fn payload_u64(&self) -> Result<u64, MessageError> {
        let bytes = <[u8; 8]>::try_from(self.payload);
        bytes.map(u64::from_le_bytes).map_err(|_| self.wrong_size())
    }

    fn byte(&self) -> Result<u8, MessageError> {
        let value = self.payload_u64()?;
        u8::try_from(value).map_err(|_| self.invalid_value_error(value))
    }

    fn payload_u32_pair(&self) -> Result<[u32; 2], MessageError> {
        let (words, rest) = self.payload.as_chunks::<4>();
        match (words, rest) {
            ([a, b], []) => Ok([a, b].map(|word| u32::from_le_bytes(*word))),
            _ => Err(self.wrong_size()),
        }
    }

    fn event(&self) -> Result<(u8, bool), MessageError> {
        let value = self.payload_u64()?;
        let ring =
            u8::try_from(value & !NO_DESCRIPTOR).map_err(|_| self.invalid_value_error(value))?;
        Ok((ring, value & NO_DESCRIPTOR == 0))
    }

    fn addresses(&self) -> Result<VringAddresses, MessageError> {
        /// `struct vhost_vring_addr`.
        #[derive(FromBytes)]
        #[repr(C)]
        struct RawAddresses {
            ring: U32,
            flags: U32,
            descriptors: U64,
            device: U64,
            driver: U64,
            log: U64,
        }

        let raw = RawAddresses::read_from_bytes(self.payload).map_err(|_| self.wrong_size())?;
        Ok(VringAddresses {
            ring: raw.ring.get(),
            flags: raw.flags.get(),
            descriptors: raw.descriptors.get(),
            device: raw.device.get(),
            driver: raw.driver.get(),
            log: raw.log.get(),
        })
    }

    /// Decodes a memory table. The count is checked against the length of the payload.
    fn regions(&self) -> Result<Vec<Region>, MessageError> {
        let (head, rest) = self
            .payload
            .split_first_chunk::<8>()
            .ok_or_else(|| self.wrong_size())?;
        let [a, b, c, d, ..] = *head;
        let count = u32::from_le_bytes([a, b, c, d]);
        let (words, tail) = rest.as_chunks::<32>();
        let there = usize::try_from(count).unwrap_or(usize::MAX);
        if there > REGIONS_MAX {
            return Err(self.invalid_value_error(count.into()));
        }
        // Some front ends always send the whole table, regardless of the count.
        if !tail.is_empty() || words.len() < there {
            return Err(self.wrong_size());
        }
        Ok(words[..there].iter().map(Region::decode).collect())
    }

    fn wrong_size(&self) -> MessageError {
        MessageError::Size {
            code: self.code.number(),
            size: self.payload.len(),
        }
    }

    fn invalid_value_error(&self, value: u64) -> MessageError {
        MessageError::Value {
            code: self.code.number(),
            value,
        }
    }
}

impl Region {
    fn decode(bytes: &[u8; 32]) -> Self {
        let (words, _) = bytes.as_chunks::<8>();
        let word = |index: usize| u64::from_le_bytes(words[index]);
        Self {
            guest_address: word(0),
            size: word(1),
            user_address: word(2),
            file_offset: word(3),
        }
    }
}

/// `VHOST_USER_VRING_NOFD_MASK`.
const NO_DESCRIPTOR: u64 = 1 << 8;
