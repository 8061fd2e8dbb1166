//! Sense data: SPC-4, 4.5 and annex D.

use std::io;

/// A sense key with its additional code and qualifier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sense(u8, u8, u8);

impl Sense {
    /// NO SENSE.
    pub(crate) const NONE: Self = Self(0, 0, 0);
    pub(crate) const READ_ERROR: Self = Self(MEDIUM_ERROR, 0x11, 0);
    pub(crate) const WRITE_ERROR: Self = Self(MEDIUM_ERROR, 0x0c, 0);
    pub(crate) const LIST_LENGTH: Self = Self(ILLEGAL_REQUEST, 0x1a, 0);
    pub(crate) const UNKNOWN_COMMAND: Self = Self(ILLEGAL_REQUEST, 0x20, 0);
    pub(crate) const OUT_OF_RANGE: Self = Self(ILLEGAL_REQUEST, 0x21, 0);
    pub(crate) const INVALID_FIELD: Self = Self(ILLEGAL_REQUEST, 0x24, 0);
    pub(crate) const NO_SUCH_UNIT: Self = Self(ILLEGAL_REQUEST, 0x25, 0);
    pub(crate) const INVALID_PARAMETER: Self = Self(ILLEGAL_REQUEST, 0x26, 0);
    pub(crate) const NOT_SAVED: Self = Self(ILLEGAL_REQUEST, 0x39, 0);
    pub(crate) const READ_ONLY: Self = Self(DATA_PROTECT, 0x27, 0);
    /// Space allocation failed on a thinly provisioned disk.
    pub(crate) const NO_SPACE: Self = Self(DATA_PROTECT, 0x27, 7);

    /// Returns the sense data to report for a failed write on the host.
    pub(crate) fn from_write_error(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::NO_SPACE,
            _ => Self::WRITE_ERROR,
        }
    }

    /// Encodes the sense data in the fixed format (SPC-4, 4.5.3).
    pub(crate) fn to_bytes(self) -> [u8; SENSE_LENGTH] {
        let Self(key, code, qualifier) = self;
        let mut bytes = [0; SENSE_LENGTH];
        (bytes[0], bytes[2], bytes[7]) = (0x70, key, 10);
        (bytes[12], bytes[13]) = (code, qualifier);
        bytes
    }
}

pub(crate) const SENSE_LENGTH: usize = 18;
const MEDIUM_ERROR: u8 = 3;
const ILLEGAL_REQUEST: u8 = 5;
const DATA_PROTECT: u8 = 7;
