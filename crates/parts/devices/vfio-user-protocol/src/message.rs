//! Commands of both directions. All are sent by the client, except [`Request::DmaRead`] and
//! [`Request::DmaWrite`], which the server sends.

use crate::bytes::{Reader, encode_u32s};
use crate::errno;
use crate::header::{Header, Kind};
use crate::version::Version;

/// Maximum amount of data in one message: 1 MiB, the protocol's default.
pub const DATA_MAX: usize = 1 << 20;

/// A command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// The client's version and capabilities; the first message.
    Version(Version),
    /// Memory that the device may access from now on. If a descriptor is attached, it can be
    /// mapped.
    DmaMap(DmaMap),
    /// Memory that the device may no longer access.
    DmaUnmap {
        /// Whether to remove all memory; `address` and `size` are 0 then.
        all: bool,
        /// Address of the first byte.
        address: u64,
        /// Number of bytes.
        size: u64,
    },
    /// Request the number of regions and of interrupt kinds.
    DeviceInfo,
    /// Request information about a region.
    RegionInfo {
        /// The index of the device region.
        index: u32,
        /// Maximum length of the reply in bytes.
        room: u32,
    },
    /// Request information about a kind of interrupt.
    IrqInfo {
        /// The interrupt type (VFIO IRQ index).
        index: u32,
    },
    /// Configure, mask, unmask or trigger interrupts, as in `VFIO_DEVICE_SET_IRQS`.
    SetIrqs(SetIrqs),
    /// Read a region.
    RegionRead(Access),
    /// Write a region; the length of the data matches that of the access.
    RegionWrite(Access, Vec<u8>),
    /// Reset the device.
    Reset,
    /// Read the client's memory.
    DmaRead {
        /// Address of the first byte.
        address: u64,
        /// Number of bytes, at most [`DATA_MAX`].
        count: u64,
    },
    /// Write the client's memory.
    DmaWrite {
        /// Address of the first byte.
        address: u64,
        /// The data to write.
        data: Vec<u8>,
    },
}

/// Memory that a device may access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DmaMap {
    /// The accesses that the device may make.
    pub direction: Direction,
    /// Offset of the memory in the descriptor's file.
    pub offset: u64,
    /// Address of the first byte.
    pub address: u64,
    /// Number of bytes.
    pub size: u64,
}

/// The accesses that a device may make to memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Direction {
    /// The device may read the memory.
    pub read: bool,
    /// The device may write the memory.
    pub write: bool,
}

/// An access to a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Access {
    /// The index of the device region.
    pub region: u32,
    /// Offset of the first byte.
    pub offset: u64,
    /// Number of bytes, at most [`DATA_MAX`].
    pub count: u32,
}

/// Changes to some interrupts of one kind, as in `VFIO_DEVICE_SET_IRQS`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetIrqs {
    /// The interrupt type (VFIO IRQ index).
    pub index: u32,
    /// The first interrupt.
    pub start: u32,
    /// Number of interrupts.
    pub count: u32,
    /// `VFIO_IRQ_SET_*`: the action, and the kind of data.
    pub flags: u32,
    /// One byte per interrupt, with `VFIO_IRQ_SET_DATA_BOOL`.
    pub bools: Vec<u8>,
}

/// Why a payload does not match its header. The next message can still be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The message is a reply, though a command was expected.
    #[error("a reply instead of a command")]
    Reply,
    /// The command does not exist, or this crate does not support it.
    #[error("command {command} is not supported")]
    Command {
        /// The command's number.
        command: u16,
    },
    /// The payload is too short, too long, or has contradictory sizes.
    #[error("command {command}: invalid payload of {size} bytes")]
    Payload {
        /// The command's number.
        command: u16,
        /// Length of the payload in bytes.
        size: usize,
    },
    /// The flags are unknown to this crate.
    #[error("command {command}: unknown flags {flags:#x}")]
    Flags {
        /// The command's number.
        command: u16,
        /// The request's whole flags field.
        flags: u32,
    },
    /// The request is for more data than a message can have.
    #[error("{count} bytes of data, more than a message can have")]
    TooMuch {
        /// Number of bytes.
        count: u64,
    },
    /// The number of descriptors does not match the command.
    #[error("command {command}: unexpected number of descriptors: {count}")]
    Descriptors {
        /// The command's number.
        command: u16,
        /// Number of descriptors.
        count: usize,
    },
}

impl RequestError {
    /// The error number for the reply.
    #[must_use]
    pub fn errno(&self) -> u32 {
        match self {
            Self::Command { .. } | Self::Flags { .. } => errno::ENOTSUP,
            _ => errno::EINVAL,
        }
    }
}

impl Request {
    /// Decodes a command that arrived with `descriptors` descriptors.
    ///
    /// # Errors
    ///
    /// Returns what is wrong; reply with its [`errno`](RequestError::errno).
    pub fn decode(
        header: &Header,
        payload: &[u8],
        descriptors: usize,
    ) -> Result<Self, RequestError> {
        let command = header.command;
        if let Kind::Reply { .. } = header.kind {
            return Err(RequestError::Reply);
        }
        let short = RequestError::Payload {
            command,
            size: payload.len(),
        };
        let mut reader = Reader(payload);
        let request = read(command, &mut reader)?.ok_or(short)?;
        if !reader.0.is_empty() && !request.may_be_longer() {
            return Err(short);
        }
        if !request.accepts_descriptor_count(descriptors) {
            let count = descriptors;
            return Err(RequestError::Descriptors { command, count });
        }
        Ok(request)
    }

    /// Encodes the command as a message.
    #[must_use]
    pub fn encode(&self, id: u16, wants_reply: bool) -> Vec<u8> {
        let header = Header {
            id,
            command: self.command(),
            kind: Kind::Command { wants_reply },
            size: 0,
        };
        header.message(&self.encode_payload())
    }

    /// The command's number.
    #[must_use]
    pub fn command(&self) -> u16 {
        match self {
            Self::Version(_) => VERSION,
            Self::DmaMap(_) => DMA_MAP,
            Self::DmaUnmap { .. } => DMA_UNMAP,
            Self::DeviceInfo => DEVICE_INFO,
            Self::RegionInfo { .. } => REGION_INFO,
            Self::IrqInfo { .. } => IRQ_INFO,
            Self::SetIrqs(_) => SET_IRQS,
            Self::RegionRead(_) => REGION_READ,
            Self::RegionWrite(..) => REGION_WRITE,
            Self::Reset => RESET,
            Self::DmaRead { .. } => DMA_READ,
            Self::DmaWrite { .. } => DMA_WRITE,
        }
    }

    /// Whether the payload may have extra bytes. Requests that begin with their own size may be
    /// longer in later versions of the protocol.
    fn may_be_longer(&self) -> bool {
        matches!(
            self,
            Self::DeviceInfo | Self::RegionInfo { .. } | Self::IrqInfo { .. }
        )
    }

    fn accepts_descriptor_count(&self, count: usize) -> bool {
        match self {
            Self::DmaMap(_) => count <= 1,
            // A request without descriptors is valid, and removes the existing eventfds.
            Self::SetIrqs(irqs) if irqs.flags & SetIrqs::EVENTFD != 0 => {
                count == 0 || u32::try_from(count) == Ok(irqs.count)
            }
            _ => count == 0,
        }
    }

    fn encode_payload(&self) -> Vec<u8> {
        match self {
            Self::Version(version) => version.encode(),
            Self::DmaMap(map) => {
                let flags = u32::from(map.direction.read) | u32::from(map.direction.write) << 1;
                let head = encode_u32s([32, flags]);
                let tail = [map.offset, map.address, map.size].map(u64::to_le_bytes);
                [head.as_slice(), tail.as_flattened()].concat()
            }
            Self::DmaUnmap { all, address, size } => {
                let head = encode_u32s([24, if *all { UNMAP_ALL } else { 0 }]);
                let tail = [address, size].map(|number| number.to_le_bytes());
                [head.as_slice(), tail.as_flattened()].concat()
            }
            Self::DeviceInfo => encode_u32s([16, 0, 0, 0]),
            Self::RegionInfo { index, room } => encode_u32s([*room, 0, *index, 0, 0, 0, 0, 0]),
            Self::IrqInfo { index } => encode_u32s([16, 0, *index, 0]),
            Self::SetIrqs(irqs) => {
                let SetIrqs {
                    index,
                    start,
                    count,
                    flags,
                    bools,
                } = irqs;
                let size = u32::try_from(20 + bools.len()).expect("at most a byte for each");
                let head = encode_u32s([size, *flags, *index, *start, *count]);
                [head.as_slice(), bools].concat()
            }
            Self::RegionRead(access) => access.encode(),
            Self::RegionWrite(access, data) => [access.encode().as_slice(), data].concat(),
            Self::Reset => Vec::new(),
            Self::DmaRead { address, count } => encode_range(*address, *count),
            Self::DmaWrite { address, data } => {
                [encode_range(*address, data.len() as u64).as_slice(), data].concat()
            }
        }
    }
}

/// Returns `Ok(None)` if the payload is too short, or has contradictory parts.
fn read(command: u16, reader: &mut Reader<'_>) -> Result<Option<Request>, RequestError> {
    Ok(match command {
        VERSION => Version::decode(reader.rest()).map(Request::Version),
        DMA_MAP => read_dma_map(reader)?,
        DMA_UNMAP => read_dma_unmap(reader)?,
        DEVICE_INFO => read_struct_size(reader, 16).and_then(|_| {
            let (_flags, _regions, _irqs) = (reader.u32()?, reader.u32()?, reader.u32()?);
            Some(Request::DeviceInfo)
        }),
        REGION_INFO => read_region_info(reader),
        IRQ_INFO => read_struct_size(reader, 16).and_then(|_| {
            let (_flags, index, _count) = (reader.u32()?, reader.u32()?, reader.u32()?);
            Some(Request::IrqInfo { index })
        }),
        SET_IRQS => read_set_irqs(reader),
        REGION_READ => match Access::read(reader) {
            Some(access) => Some(Request::RegionRead(access.check_count_limit()?)),
            None => None,
        },
        REGION_WRITE => Access::read(reader).and_then(|access| {
            let data = reader.rest();
            (u32::try_from(data.len()) == Ok(access.count))
                .then(|| Request::RegionWrite(access, data.to_vec()))
        }),
        RESET => Some(Request::Reset),
        DMA_READ => match (reader.u64(), reader.u64()) {
            (_, Some(count)) if count > DATA_MAX as u64 => {
                return Err(RequestError::TooMuch { count });
            }
            (Some(address), Some(count)) => Some(Request::DmaRead { address, count }),
            _ => None,
        },
        DMA_WRITE => reader.u64().zip(reader.u64()).and_then(|(address, count)| {
            let data = reader.rest();
            (data.len() as u64 == count).then(|| Request::DmaWrite {
                address,
                data: data.to_vec(),
            })
        }),
        _ => return Err(RequestError::Command { command }),
    })
}

fn read_dma_map(reader: &mut Reader<'_>) -> Result<Option<Request>, RequestError> {
    let Some(flags) = read_struct_size(reader, 32).and_then(|_| reader.u32()) else {
        return Ok(None);
    };
    if flags & !(MAP_READ | MAP_WRITE) != 0 {
        let command = DMA_MAP;
        return Err(RequestError::Flags { command, flags });
    }
    let numbers = (reader.u64(), reader.u64(), reader.u64());
    let (Some(offset), Some(address), Some(size)) = numbers else {
        return Ok(None);
    };
    let direction = Direction {
        read: flags & MAP_READ != 0,
        write: flags & MAP_WRITE != 0,
    };
    Ok(Some(Request::DmaMap(DmaMap {
        direction,
        offset,
        address,
        size,
    })))
}

fn read_dma_unmap(reader: &mut Reader<'_>) -> Result<Option<Request>, RequestError> {
    let Some(flags) = read_struct_size(reader, 24).and_then(|_| reader.u32()) else {
        return Ok(None);
    };
    // Dirty page bitmaps are not supported.
    if flags & !UNMAP_ALL != 0 {
        let command = DMA_UNMAP;
        return Err(RequestError::Flags { command, flags });
    }
    let all = flags & UNMAP_ALL != 0;
    let (Some(address), Some(size)) = (reader.u64(), reader.u64()) else {
        return Ok(None);
    };
    let consistent = !all || (address, size) == (0, 0);
    Ok(consistent.then_some(Request::DmaUnmap { all, address, size }))
}

fn read_region_info(reader: &mut Reader<'_>) -> Option<Request> {
    let room = read_struct_size(reader, 32)?;
    let (_flags, index, _cap) = (reader.u32()?, reader.u32()?, reader.u32()?);
    let (_size, _offset) = (reader.u64()?, reader.u64()?);
    Some(Request::RegionInfo { index, room })
}

fn read_set_irqs(reader: &mut Reader<'_>) -> Option<Request> {
    read_struct_size(reader, 20)?;
    let flags = reader.u32()?;
    let (index, start, count) = (reader.u32()?, reader.u32()?, reader.u32()?);
    let bools = reader.rest();
    let wanted = if flags & SetIrqs::BOOL != 0 { count } else { 0 };
    (u32::try_from(bools.len()) == Ok(wanted)).then(|| {
        Request::SetIrqs(SetIrqs {
            index,
            start,
            count,
            flags,
            bools: bools.to_vec(),
        })
    })
}

/// Reads the size at the beginning of a structure, if it is at least `least`.
fn read_struct_size(reader: &mut Reader<'_>, least: u32) -> Option<u32> {
    reader.u32().filter(|&size| size >= least)
}

fn encode_range(address: u64, count: u64) -> Vec<u8> {
    [address, count].map(u64::to_le_bytes).concat()
}

impl Access {
    pub(crate) fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let (offset, region, count) = (reader.u64()?, reader.u32()?, reader.u32()?);
        Some(Self {
            region,
            offset,
            count,
        })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let tail = encode_u32s([self.region, self.count]);
        [self.offset.to_le_bytes().as_slice(), &tail].concat()
    }

    fn check_count_limit(self) -> Result<Self, RequestError> {
        match usize::try_from(self.count) {
            Ok(count) if count <= DATA_MAX => Ok(self),
            _ => Err(RequestError::TooMuch {
                count: self.count.into(),
            }),
        }
    }
}

impl SetIrqs {
    /// No data: the action applies to all interrupts in the range.
    pub const NONE: u32 = 1 << 0;
    /// One byte per interrupt.
    pub const BOOL: u32 = 1 << 1;
    /// One descriptor per interrupt, or none at all, which disables signalling.
    pub const EVENTFD: u32 = 1 << 2;
    /// Mask the interrupts.
    pub const MASK: u32 = 1 << 3;
    /// Unmask the interrupts.
    pub const UNMASK: u32 = 1 << 4;
    /// Raise the interrupts, or set how they are signalled.
    pub const TRIGGER: u32 = 1 << 5;
}

const VERSION: u16 = 1;
const DMA_MAP: u16 = 2;
const DMA_UNMAP: u16 = 3;
const DEVICE_INFO: u16 = 4;
const REGION_INFO: u16 = 5;
const IRQ_INFO: u16 = 7;
const SET_IRQS: u16 = 8;
const REGION_READ: u16 = 9;
const REGION_WRITE: u16 = 10;
const DMA_READ: u16 = 11;
const DMA_WRITE: u16 = 12;
const RESET: u16 = 13;
const MAP_READ: u32 = 1 << 0;
const MAP_WRITE: u32 = 1 << 1;
const UNMAP_ALL: u32 = 1 << 1;

#[cfg(test)]
mod tests;
