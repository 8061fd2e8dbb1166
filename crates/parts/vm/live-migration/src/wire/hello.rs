//! The first messages, in which both sides agree on the parameters.

use super::message::{Fields, MessageError};

/// The version of the protocol. There is only one so far, and others are rejected.
pub const VERSION: u16 = 1;

/// The guest's memory, which must be equal on both sides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Layout {
    /// The number of pages.
    pub pages: u64,
    /// The size of a page in bytes: a power of two from 64 to 2 MiB.
    pub page_size: u32,
    /// A hash of all other configuration that must be equal on both sides: guest memory addresses,
    /// devices and CPU model.
    pub machine: u64,
}

impl Layout {
    /// Returns the layout for `bytes` of memory in 4 KiB pages.
    pub fn of_bytes(bytes: u64) -> Self {
        Self {
            pages: bytes.div_ceil(4096),
            page_size: 4096,
            machine: 0,
        }
    }

    /// Whether frames support the page size.
    pub fn is_sound(&self) -> bool {
        self.page_size.is_power_of_two() && (64..=2 << 20).contains(&self.page_size)
    }
}

/// Optional parts of the protocol, which a source may use and a destination must support.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Features(pub u32);

impl Features {
    /// The guest may run at the destination before all its memory has arrived.
    pub const POST_COPY: Self = Self(1);
    /// Pages may be compressed by Zstandard.
    pub const ZSTD: Self = Self(2);
    /// The destination only runs the guest after it has won the fence.
    pub const FENCE: Self = Self(4);
    /// During the hand-over, the source may send [`Message::State`](super::Message::State) with the
    /// input that reached the guest while it was paused.
    pub const ARRIVALS: Self = Self(8);
    /// The source delays the switchover until the destination reports that it has prepared, by
    /// sending an empty [`Message::State`](super::Message::State).
    pub const PREPARED_AHEAD: Self = Self(16);

    /// The union of both sets.
    #[must_use]
    pub const fn and(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Whether all of `other` are in this set.
    pub const fn has(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// The features that `other` lacks.
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

/// The first message on each channel of a connection, from the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Hello {
    /// The source's protocol version, [`VERSION`].
    pub version: u16,
    /// The number of this migration, which must be unique, such as a random one.
    pub session: u128,
    /// The number of the connection in this session, counted from 1.
    pub epoch: u32,
    /// The number of the channel. Channel 0 carries messages.
    pub channel: u16,
    /// The number of channels of the connection.
    pub channels: u16,
    /// The source's memory layout.
    pub layout: Layout,
    /// The features that the source uses.
    pub features: Features,
}

/// Why a destination rejects a guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Refusal {
    /// The destination has another version of the protocol.
    #[error("the destination speaks version {0}")]
    Version(u16),
    /// The destination's memory layout or machine configuration differs.
    #[error("the destination has {pages} pages of {page_size} bytes, machine {machine:#x}", pages = .0.pages, page_size = .0.page_size, machine = .0.machine)]
    Layout(Layout),
    /// The destination lacks features that the source requires.
    #[error("the destination lacks features {:#x}", .0.0)]
    Features(Features),
    /// The destination takes part in another migration.
    #[error("the destination takes part in another migration")]
    Busy,
    /// A newer connection has replaced this one.
    #[error("connection {0} is not the latest")]
    Stale(u32),
}

impl Layout {
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.pages.to_le_bytes());
        out.extend_from_slice(&self.page_size.to_le_bytes());
        out.extend_from_slice(&self.machine.to_le_bytes());
    }

    pub(super) fn get(fields: &mut Fields<'_>) -> Result<Self, MessageError> {
        Ok(Self {
            pages: fields.u64()?,
            page_size: fields.u32()?,
            machine: fields.u64()?,
        })
    }
}

impl Hello {
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.version.to_le_bytes());
        out.extend_from_slice(&self.session.to_le_bytes());
        out.extend_from_slice(&self.epoch.to_le_bytes());
        out.extend_from_slice(&self.channel.to_le_bytes());
        out.extend_from_slice(&self.channels.to_le_bytes());
        self.layout.put(out);
        out.extend_from_slice(&self.features.0.to_le_bytes());
    }

    pub(super) fn get(fields: &mut Fields<'_>) -> Result<Self, MessageError> {
        Ok(Self {
            version: fields.u16()?,
            session: u128::from_le_bytes(fields.array()?),
            epoch: fields.u32()?,
            channel: fields.u16()?,
            channels: fields.u16()?,
            layout: Layout::get(fields)?,
            features: Features(fields.u32()?),
        })
    }
}

impl Refusal {
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Version(version) => {
                out.push(0);
                out.extend_from_slice(&version.to_le_bytes());
            }
            Self::Layout(layout) => {
                out.push(1);
                layout.put(out);
            }
            Self::Features(features) => {
                out.push(2);
                out.extend_from_slice(&features.0.to_le_bytes());
            }
            Self::Busy => out.push(3),
            Self::Stale(epoch) => {
                out.push(4);
                out.extend_from_slice(&epoch.to_le_bytes());
            }
        }
    }

    pub(super) fn get(fields: &mut Fields<'_>) -> Result<Self, MessageError> {
        Ok(match fields.u8()? {
            0 => Self::Version(fields.u16()?),
            1 => Self::Layout(Layout::get(fields)?),
            2 => Self::Features(Features(fields.u32()?)),
            3 => Self::Busy,
            4 => Self::Stale(fields.u32()?),
            other => return Err(MessageError::Value("refusal", other)),
        })
    }
}
