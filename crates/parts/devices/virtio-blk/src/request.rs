//! The parts of a request: its header and ranges, and its possible errors. Virtio 1.3, 5.2.6.

use std::io;

use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, transmute};

/// The header at the start of each request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) kind: u32,
    pub(crate) sector: u64,
}

/// `struct virtio_blk_discard_write_zeroes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Range {
    pub(crate) sector: u64,
    pub(crate) count: u32,
    pub(crate) flags: u32,
}

/// Why a request failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The type or a flag is not supported.
    Unsupported,
    /// The driver violated a rule.
    Refused,
    /// The disk returned an error.
    Disk(io::Error),
}

/// A [`Header`] in guest memory.
#[derive(FromBytes)]
#[repr(C)]
struct RawHeader {
    kind: U32,
    _reserved: U32,
    sector: U64,
}

impl Header {
    pub(crate) fn decode(bytes: [u8; HEADER]) -> Self {
        let raw: RawHeader = transmute!(bytes);
        Self {
            kind: raw.kind.get(),
            sector: raw.sector.get(),
        }
    }
}

/// A [`Range`] in guest memory.
#[derive(FromBytes)]
#[repr(C)]
struct RawRange {
    sector: U64,
    count: U32,
    flags: U32,
}

impl Range {
    pub(crate) fn decode(bytes: [u8; RANGE]) -> Self {
        let raw: RawRange = transmute!(bytes);
        Self {
            sector: raw.sector.get(),
            count: raw.count.get(),
            flags: raw.flags.get(),
        }
    }
}

impl Failure {
    /// The status code for the failure.
    pub(crate) fn status(&self) -> u8 {
        match self {
            Self::Unsupported => STATUS_UNSUPPORTED,
            Self::Refused | Self::Disk(_) => STATUS_ERROR,
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Disk(error)
    }
}

/// Length of the header in bytes.
pub(crate) const HEADER: usize = 16;
/// Length of a range in bytes.
pub(crate) const RANGE: usize = 16;

// Values of the request header's `type` field.
pub(crate) const IN: u32 = 0;
pub(crate) const OUT: u32 = 1;
pub(crate) const FLUSH: u32 = 4;
pub(crate) const GET_ID: u32 = 8;
pub(crate) const DISCARD: u32 = 11;
pub(crate) const WRITE_ZEROES: u32 = 13;

/// The flag of [`WRITE_ZEROES`] that permits deallocation.
pub(crate) const UNMAP: u32 = 1;

// Values of a request's `status` byte.
pub(crate) const STATUS_OK: u8 = 0;
const STATUS_ERROR: u8 = 1;
const STATUS_UNSUPPORTED: u8 = 2;
