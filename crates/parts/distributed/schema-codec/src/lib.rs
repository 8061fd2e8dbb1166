#![doc = include_str!("../README.md")]
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

mod access;
mod batch;
mod comparable;
mod compare;
mod de;
mod decoder;
mod depth;
mod encoder;
mod error;
mod graph;
mod known_types;
mod message;
mod positional;
mod reader;
mod round_trip;
mod row;
mod ser;
mod value;
mod writer;

pub use batch::{
    from_bytes, from_bytes_unchecked, to_bytes, to_bytes_unchecked, to_canonical_bytes,
};
pub use comparable::{Comparable, to_comparable_bytes, to_comparable_bytes_unchecked};
pub use decoder::Decoder;
pub use encoder::{Encoder, Run};
pub use error::{FormatError, SchemaError};
pub use graph::Schema;
pub use message::MessageCodec;
pub use positional::read::{TextTypes, take_positional_with};
pub use row::{RowEncoder, take_positional, take_row};
