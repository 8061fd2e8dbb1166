//! The messages of channel 0: everything except pages.

use super::hello::{Hello, Refusal};
use super::parts::SetPart;

/// How much of the guest the destination holds when a connection begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Holds {
    /// The destination does not know this migration.
    Nothing,
    /// The destination has the acknowledged pages. The guest does not run there.
    Pages,
    /// The destination has the acknowledged pages and the loaded devices. The guest runs once the
    /// source commits.
    Prepared,
    /// The guest runs at the destination, and some pages are missing.
    Running {
        /// The number of missing pages; [`Message::Missing`] has listed them.
        missing: u64,
    },
    /// The guest never ran at the destination and never will.
    GaveUp,
}

/// A message of either side. Those of the source are listed first.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Message {
    /// The first message on each channel.
    Hello(Hello),
    /// The guest is paused. The destination must drop the missing pages and device state of any
    /// earlier pause.
    Switch,
    /// Lists pages that the destination lacks, or has in an old version. The source sends this
    /// during the switchover. The destination sends it after a reconnect if the guest already runs
    /// there.
    Missing(SetPart),
    /// The next chunk of the device state. This message also has three other uses:
    ///
    /// - Before [`Switch`](Self::Switch), it carries preparation data, which ends with an empty
    ///   message. Destinations that do not prepare ignore it.
    /// - Between [`Prepared`](Self::Prepared) and [`Commit`](Self::Commit), with
    ///   [`Features::ARRIVALS`](super::Features::ARRIVALS), it carries input that reached the guest
    ///   while it was paused.
    /// - With [`Features::PREPARED_AHEAD`](super::Features::PREPARED_AHEAD), the destination sends
    ///   an empty one to report that it has prepared.
    State(Vec<u8>),
    /// The state is complete. Load it once `pages` pages have arrived over this connection.
    Load {
        /// Number of pages that the source has sent over all channels of this connection.
        pages: u64,
    },
    /// Hands the guest over. From now on, it belongs to the destination.
    Commit,
    /// The guest stays with the source.
    Cancel,

    /// The positive answer to [`Message::Hello`].
    Accept(Holds),
    /// The destination rejects the handshake.
    Refuse(Refusal),
    /// A batch was written to the guest's memory.
    Ack {
        /// The batch's number.
        batch: u32,
        /// The length of the batch's frame.
        bytes: u32,
    },
    /// The devices are loaded, and the guest can run.
    Prepared,
    /// The devices could not be loaded.
    LoadFailed,
    /// The guest runs at the destination.
    Running,
    /// The guest waits for this page.
    Request(u64),
    /// The guest never ran at the destination and never will.
    GaveUp,
}

/// Why a message is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// The message is truncated.
    #[error("a message ends within a field")]
    Short,
    /// The message has additional bytes after its last field.
    #[error("{0} bytes after a message")]
    Long(usize),
    /// A tag has an unknown value.
    #[error("{0} {1} is unknown")]
    Value(&'static str, u8),
}

/// Reads fields from the front of a message.
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl Fields<'_> {
    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], MessageError> {
        let (array, rest) = self.0.split_first_chunk().ok_or(MessageError::Short)?;
        self.0 = rest;
        Ok(*array)
    }

    pub(super) fn u8(&mut self) -> Result<u8, MessageError> {
        Ok(self.array::<1>()?[0])
    }

    pub(super) fn u16(&mut self) -> Result<u16, MessageError> {
        Ok(u16::from_le_bytes(self.array()?))
    }

    pub(super) fn u32(&mut self) -> Result<u32, MessageError> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    pub(super) fn u64(&mut self) -> Result<u64, MessageError> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    fn take_remaining(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.0).to_vec()
    }
}

impl Holds {
    fn put(self, out: &mut Vec<u8>) {
        out.push(match self {
            Self::Nothing => 0,
            Self::Pages => 1,
            Self::Prepared => 2,
            Self::Running { .. } => 3,
            Self::GaveUp => 4,
        });
        if let Self::Running { missing } = self {
            out.extend_from_slice(&missing.to_le_bytes());
        }
    }

    fn get(fields: &mut Fields<'_>) -> Result<Self, MessageError> {
        Ok(match fields.u8()? {
            0 => Self::Nothing,
            1 => Self::Pages,
            2 => Self::Prepared,
            3 => Self::Running {
                missing: fields.u64()?,
            },
            4 => Self::GaveUp,
            other => return Err(MessageError::Value("holding", other)),
        })
    }
}

impl Message {
    /// The payload for the message.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![self.tag()];
        match self {
            Self::Hello(hello) => hello.put(&mut out),
            Self::Missing(part) => part.put(&mut out),
            Self::State(bytes) => out.extend_from_slice(bytes),
            Self::Load { pages } => out.extend_from_slice(&pages.to_le_bytes()),
            Self::Accept(holds) => holds.put(&mut out),
            Self::Refuse(refusal) => refusal.put(&mut out),
            Self::Ack { batch, bytes } => {
                out.extend_from_slice(&batch.to_le_bytes());
                out.extend_from_slice(&bytes.to_le_bytes());
            }
            Self::Request(page) => out.extend_from_slice(&page.to_le_bytes()),
            Self::Switch
            | Self::Commit
            | Self::Cancel
            | Self::Prepared
            | Self::LoadFailed
            | Self::Running
            | Self::GaveUp => {}
        }
        out
    }

    fn tag(&self) -> u8 {
        match self {
            Self::Hello(_) => 1,
            Self::Switch => 2,
            Self::Missing(_) => 3,
            Self::State(_) => 4,
            Self::Load { .. } => 5,
            Self::Commit => 6,
            Self::Cancel => 7,
            Self::Accept(_) => 16,
            Self::Refuse(_) => 17,
            Self::Ack { .. } => 18,
            Self::Prepared => 19,
            Self::LoadFailed => 20,
            Self::Running => 21,
            Self::Request(_) => 22,
            Self::GaveUp => 23,
        }
    }

    /// The message in a payload.
    pub fn decode(payload: &[u8]) -> Result<Self, MessageError> {
        let mut fields = Fields(payload);
        let message = match fields.u8()? {
            1 => Self::Hello(Hello::get(&mut fields)?),
            2 => Self::Switch,
            3 => Self::Missing(SetPart {
                first_word: fields.u64()?,
                bytes: fields.take_remaining(),
            }),
            4 => Self::State(fields.take_remaining()),
            5 => Self::Load {
                pages: fields.u64()?,
            },
            6 => Self::Commit,
            7 => Self::Cancel,
            16 => Self::Accept(Holds::get(&mut fields)?),
            17 => Self::Refuse(Refusal::get(&mut fields)?),
            18 => Self::Ack {
                batch: fields.u32()?,
                bytes: fields.u32()?,
            },
            19 => Self::Prepared,
            20 => Self::LoadFailed,
            21 => Self::Running,
            22 => Self::Request(fields.u64()?),
            23 => Self::GaveUp,
            other => return Err(MessageError::Value("message", other)),
        };
        match fields.0.len() {
            0 => Ok(message),
            left => Err(MessageError::Long(left)),
        }
    }
}
