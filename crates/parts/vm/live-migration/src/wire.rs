//! The protocol: frames, and the messages in them.

mod frame;
mod hello;
mod message;
mod parts;
mod varint;

pub use frame::{Frame, FrameError, FrameReader, FrameWriter, HEADER_LEN, Kind, PAYLOAD_MAX};
pub use hello::{Features, Hello, Layout, Refusal, VERSION};
pub use message::{Holds, Message, MessageError};
pub use parts::{PART_PAGES, PartError, SetPart};
pub(crate) use varint::{get_varint, put_varint};
