//! Decodes CDBs: SPC-4, chapter 6, and SBC-3, chapter 5.

use crate::cdrom::MmcQuery;
use crate::sense::Sense;

/// A decoded SCSI command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    /// TEST UNIT READY, or another command that succeeds without effect.
    Ready,
    /// A query, with its allocation length.
    Query(Query, u32),
    Read(BlockRange),
    Write {
        blocks: BlockRange,
        /// Force unit access: the data must be durable on completion.
        fua: bool,
    },
    /// VERIFY, which only checks the range.
    Verify(BlockRange),
    Flush,
    /// UNMAP, with its parameter list length.
    Unmap(u16),
    /// MODE SELECT, with its parameter list length.
    ModeSelect {
        is_long: bool,
        length: u16,
    },
    /// WRITE SAME: repeats one block over a range.
    WriteSame {
        blocks: BlockRange,
        may_unmap: bool,
        /// NDOB: write zeros, without a data-out buffer.
        is_zero: bool,
    },
}

/// A command that only returns information.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Query {
    /// REQUEST SENSE. Always empty, since errors are reported by autosense.
    Sense,
    /// INQUIRY, optionally for a VPD page.
    Inquiry(Option<u8>),
    ModeSense(ModeSense),
    /// READ CAPACITY (10) or (16).
    Capacity {
        is_long: bool,
    },
    /// REPORT LUNS.
    ReportLuns {
        well_known: bool,
    },
    /// A query that only CD-ROM drives support.
    MmcQuery(MmcQuery),
}

/// The parameters of MODE SENSE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ModeSense {
    /// Whether this is the 10-byte form.
    pub(crate) is_long: bool,
    pub(crate) page: u8,
    /// Return the mask of changeable bits instead of the current values.
    pub(crate) changeable: bool,
    pub(crate) has_block_descriptor: bool,
}

/// A range of logical blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockRange {
    pub(crate) first: u64,
    pub(crate) count: u64,
}

impl Command {
    /// Decodes a CDB, whose length follows from its opcode.
    pub(crate) fn decode(bytes: &[u8; COMMAND_LENGTH]) -> Result<Self, Sense> {
        let [operation, flags, ..] = *bytes;
        let half = |at: usize| u16::from_be_bytes([bytes[at], bytes[at + 1]]);
        let word = |at: usize| u32::from(half(at)) << 16 | u32::from(half(at + 2));
        let as_query = |query, allocation_length: u32| Ok(Self::Query(query, allocation_length));
        let fua = flags & FORCE_UNIT_ACCESS != 0;
        Ok(match operation {
            // TEST UNIT READY, START STOP UNIT, PREVENT ALLOW MEDIUM REMOVAL.
            0x00 | 0x1b | 0x1e => Self::Ready,
            0x03 if flags & 1 == 0 => return as_query(Query::Sense, bytes[4].into()),
            0x12 => {
                let page = match (flags & 3, bytes[2]) {
                    (0, 0) => None,
                    (1, page) => Some(page),
                    _ => return Err(Sense::INVALID_FIELD),
                };
                return as_query(Query::Inquiry(page), half(3).into());
            }
            0x1a | 0x5a => {
                let is_long = operation == 0x5a;
                let mode = ModeSense::decode(is_long, flags, [bytes[2], bytes[3]])?;
                let allocation_length = if is_long { half(7) } else { bytes[4].into() };
                return as_query(Query::ModeSense(mode), allocation_length.into());
            }
            // MODE SELECT with PF set (standard pages) and SP clear (do not save).
            0x15 | 0x55 if flags & 0x11 == 0x10 => {
                let is_long = operation == 0x55;
                let length = if is_long { half(7) } else { bytes[4].into() };
                Self::ModeSelect { is_long, length }
            }
            0x25 => return as_query(Query::Capacity { is_long: false }, 8),
            // SERVICE ACTION IN (16).
            0x9e if flags & 0x1f == 0x10 => {
                return as_query(Query::Capacity { is_long: true }, word(10));
            }
            0x43 => {
                let query = MmcQuery::ReadToc {
                    is_msf: flags & 2 != 0,
                    format: bytes[2] & 0xf,
                    track: bytes[6],
                };
                return as_query(Query::MmcQuery(query), half(7).into());
            }
            0x46 => {
                let query = MmcQuery::Features {
                    only_one: flags & 3 == 2,
                    first: half(2),
                };
                return as_query(Query::MmcQuery(query), half(7).into());
            }
            0x4a => {
                let query = MmcQuery::Events {
                    is_polled: flags & 1 != 0,
                    classes: bytes[4],
                };
                return as_query(Query::MmcQuery(query), half(7).into());
            }
            0xa0 => {
                let well_known = match bytes[2] {
                    0 | 2 => false,
                    1 => true,
                    _ => return Err(Sense::INVALID_FIELD),
                };
                return as_query(Query::ReportLuns { well_known }, word(6));
            }
            0x08 => Self::Read(BlockRange::decode(bytes)),
            0x28 | 0xa8 | 0x88 => Self::Read(BlockRange::decode_without_protection(bytes)?),
            0x0a => Self::Write {
                blocks: BlockRange::decode(bytes),
                fua: false,
            },
            0x2a | 0xaa | 0x8a => Self::Write {
                blocks: BlockRange::decode_without_protection(bytes)?,
                fua,
            },
            // VERIFY, without data to compare with.
            0x2f | 0xaf | 0x8f if flags & 6 == 0 => {
                Self::Verify(BlockRange::decode_without_protection(bytes)?)
            }
            0x35 | 0x91 => Self::Flush,
            0x42 => Self::Unmap(half(7)),
            0x41 | 0x93 => Self::WriteSame {
                blocks: BlockRange::decode_without_protection(bytes)?,
                may_unmap: flags & 8 != 0,
                is_zero: operation == 0x93 && flags & 1 != 0,
            },
            0x03 | 0x15 | 0x55 | 0x2f | 0xaf | 0x8f => return Err(Sense::INVALID_FIELD),
            _ => return Err(Sense::UNKNOWN_COMMAND),
        })
    }
}

impl ModeSense {
    fn decode(is_long: bool, flags: u8, [page, subpage]: [u8; 2]) -> Result<Self, Sense> {
        if !matches!(subpage, 0 | 0xff) {
            return Err(Sense::INVALID_FIELD);
        }
        let changeable = match page >> 6 {
            0 | 2 => false,
            1 => true,
            _ => return Err(Sense::NOT_SAVED),
        };
        Ok(Self {
            is_long,
            page: page & 0x3f,
            changeable,
            has_block_descriptor: flags & 8 == 0,
        })
    }
}

impl BlockRange {
    /// Extracts the LBA and length. The opcode's top three bits select the CDB layout.
    fn decode(bytes: &[u8; COMMAND_LENGTH]) -> Self {
        let number = |from: usize, to: usize| {
            let bytes = bytes[from..to].iter();
            bytes.fold(0, |number, &byte| number << 8 | u64::from(byte))
        };
        let (first, count) = match bytes[0] >> 5 {
            0 => {
                let count = number(4, 5);
                // The specification says: "A TRANSFER LENGTH field set to zero specifies that 256
                // logical blocks shall be" transferred.
                let count = if count == 0 { 256 } else { count };
                (number(1, 4) & 0x1f_ffff, count)
            }
            1 | 2 => (number(2, 6), number(7, 9)),
            4 => (number(2, 10), number(10, 14)),
            _ => (number(2, 6), number(6, 10)),
        };
        Self { first, count }
    }

    /// Like `decode`, but rejects requests for protection information.
    fn decode_without_protection(bytes: &[u8; COMMAND_LENGTH]) -> Result<Self, Sense> {
        if bytes[1] >> 5 != 0 {
            return Err(Sense::INVALID_FIELD);
        }
        Ok(Self::decode(bytes))
    }
}

/// The number of CDB bytes that are decoded.
pub(crate) const COMMAND_LENGTH: usize = 32;
const FORCE_UNIT_ACCESS: u8 = 8;
