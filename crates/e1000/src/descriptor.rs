//! The formats of receive and transmit descriptors, for drivers, tests and debuggers.
//!
//! ```
//! use e1000::descriptor::{CMD_EOP, CMD_RS, LegacyDescriptor, TxDescriptor};
//!
//! let descriptor = LegacyDescriptor {
//!     address: 0x2000,
//!     length: 64,
//!     command: CMD_EOP | CMD_RS,
//!     ..LegacyDescriptor::default()
//! };
//! let bytes = descriptor.to_bytes();
//! assert_eq!(bytes[8..12], [64, 0, 0, 9]);
//! assert_eq!(TxDescriptor::from_bytes(bytes), TxDescriptor::Legacy(descriptor));
//! ```

pub use crate::offload::{ChecksumOptions, OffloadContext};

/// Length of every descriptor in bytes.
pub(crate) const DESCRIPTOR_LENGTH: u32 = 16;

/// Transmit command: the last descriptor of a packet.
pub const CMD_EOP: u8 = 1 << 0;
/// Transmit command: append the frame check sequence. The model treats it as always set.
pub const CMD_IFCS: u8 = 1 << 1;
/// Command of a legacy descriptor: insert a checksum.
pub const CMD_IC: u8 = 1 << 2;
/// Command of a context or data descriptor: segment the packet.
pub const CMD_TSE: u8 = 1 << 2;
/// Transmit command: set [`STATUS_DD`] on completion.
pub const CMD_RS: u8 = 1 << 3;
/// Transmit command: like [`CMD_RS`], but reports the status only after the packet has been sent.
pub(crate) const CMD_RPS: u8 = 1 << 4;
/// Transmit command: marks a context or data descriptor. The `to_bytes` methods of those two types
/// set this bit automatically.
pub const CMD_DEXT: u8 = 1 << 5;
/// Transmit command: insert a VLAN tag, if CTRL.VME is set.
pub const CMD_VLE: u8 = 1 << 6;
/// Transmit command: delay the interrupt by TIDV.
pub const CMD_IDE: u8 = 1 << 7;

/// Receive and transmit status: the adapter is done with the descriptor.
pub const STATUS_DD: u8 = 1 << 0;
/// Receive status: the last descriptor of a frame.
pub const STATUS_EOP: u8 = 1 << 1;
/// Receive status: ignore the checksum bits.
pub(crate) const STATUS_IXSM: u8 = 1 << 2;
/// Receive status: a VLAN tag was stripped.
pub const STATUS_VP: u8 = 1 << 3;
/// Receive status: the TCP or UDP checksum was verified.
pub(crate) const STATUS_TCPCS: u8 = 1 << 5;
/// Receive status: the IPv4 header checksum was verified.
pub(crate) const STATUS_IPCS: u8 = 1 << 6;

/// Receive error: wrong TCP or UDP checksum.
pub(crate) const ERROR_TCPE: u8 = 1 << 5;
/// Receive error: wrong IPv4 header checksum.
pub(crate) const ERROR_IPE: u8 = 1 << 6;
/// Receive error: the data is invalid. The adapter sets this bit when it cannot write to a buffer.
pub const ERROR_RXE: u8 = 1 << 7;

/// A receive descriptor (manual, table 3-1). The driver sets `address`, and the adapter fills in
/// the other fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RxDescriptor {
    /// DMA address of the buffer. The adapter skips descriptors whose address is 0.
    pub address: u64,
    /// Number of bytes in the buffer.
    pub length: u16,
    /// The packet checksum, which the model does not compute.
    pub checksum: u16,
    /// `STATUS_*` bits.
    pub status: u8,
    /// `ERROR_*` bits. Only valid if [`STATUS_EOP`] is set.
    pub errors: u8,
    /// The stripped VLAN tag (the manual's "special" field), valid with [`STATUS_VP`].
    pub vlan_tag: u16,
}

/// A transmit descriptor in any of its formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxDescriptor {
    /// A legacy descriptor: [`CMD_DEXT`] is clear.
    Legacy(LegacyDescriptor),
    /// A TCP/IP context descriptor: the descriptor type (DTYP) is 0.
    Context(ContextDescriptor),
    /// A TCP/IP data descriptor. Reserved descriptor types also decode to this variant.
    Data(DataDescriptor),
}

/// A buffer to transmit, without segmentation (manual, 3.3.3).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LegacyDescriptor {
    /// DMA address of the buffer.
    pub address: u64,
    /// Length of the buffer in bytes.
    pub length: u16,
    /// CSO: where [`CMD_IC`] inserts the checksum.
    pub checksum_offset: u8,
    /// `CMD_*` bits.
    pub command: u8,
    /// The status, in which the adapter sets [`STATUS_DD`] on completion.
    pub status: u8,
    /// CSS: the first byte that the checksum covers.
    pub checksum_start: u8,
    /// The VLAN tag to insert with [`CMD_VLE`] (the manual's "special" field).
    pub vlan_tag: u16,
}

/// A descriptor that sets the offload parameters for subsequent data descriptors (manual, 3.3.6).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ContextDescriptor {
    /// The checksum and segmentation parameters.
    pub context: OffloadContext,
    /// Command bits: any combination of [`CMD_TSE`], [`CMD_RS`] and [`CMD_IDE`].
    pub command: u8,
    /// The status, in which the adapter sets [`STATUS_DD`] on completion.
    pub status: u8,
}

/// A buffer to transmit with the offloads of the current context (manual, table 3-17).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DataDescriptor {
    /// DMA address of the buffer.
    pub address: u64,
    /// Length of the buffer in bytes. Only the low 20 bits are encoded.
    pub length: u32,
    /// `CMD_*` bits other than [`CMD_DEXT`].
    pub command: u8,
    /// The status, in which the adapter sets [`STATUS_DD`] on completion.
    pub status: u8,
    /// The checksums to insert (POPTS). Only valid in the first descriptor of a packet.
    pub checksums: ChecksumOptions,
    /// The VLAN tag to insert with [`CMD_VLE`]. It is taken from a packet's last descriptor, or
    /// from the first if the packet is segmented.
    pub vlan_tag: u16,
}

impl RxDescriptor {
    /// Decodes a descriptor from guest memory.
    #[inline]
    #[must_use]
    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        let [address @ .., l0, l1, c0, c1, status, errors, v0, v1] = bytes;
        Self {
            address: u64::from_le_bytes(address),
            length: u16::from_le_bytes([l0, l1]),
            checksum: u16::from_le_bytes([c0, c1]),
            status,
            errors,
            vlan_tag: u16::from_le_bytes([v0, v1]),
        }
    }

    /// Encodes the descriptor for guest memory.
    #[inline]
    #[must_use]
    pub fn to_bytes(self) -> [u8; 16] {
        let [c0, c1] = self.checksum.to_le_bytes();
        let length = u32::from(self.length) | u32::from(c0) << 16;
        encode(
            self.address,
            length,
            [c1, self.status, self.errors],
            self.vlan_tag,
        )
    }
}

impl TxDescriptor {
    /// Decodes a descriptor from guest memory. Reserved bits are ignored.
    #[inline]
    #[must_use]
    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        let [address @ .., l0, l1, l2, command, status, options, s0, s1] = bytes;
        let special = u16::from_le_bytes([s0, s1]);
        let length_and_type = u32::from_le_bytes([l0, l1, l2, 0]);
        if command & CMD_DEXT == 0 {
            Self::Legacy(LegacyDescriptor {
                address: u64::from_le_bytes(address),
                length: u16::from_le_bytes([l0, l1]),
                checksum_offset: l2,
                command,
                status,
                checksum_start: options,
                vlan_tag: special,
            })
        } else if length_and_type & !LENGTH_MASK == 0 {
            Self::Context(ContextDescriptor {
                context: OffloadContext {
                    ip_start: bytes[0],
                    ip_offset: bytes[1],
                    ip_end: u16::from_le_bytes([bytes[2], bytes[3]]),
                    transport_start: bytes[4],
                    transport_offset: bytes[5],
                    transport_end: u16::from_le_bytes([bytes[6], bytes[7]]),
                    payload: length_and_type,
                    header: options,
                    segment: special,
                    tcp: command & TUCMD_TCP != 0,
                    ipv4: command & TUCMD_IP != 0,
                },
                command: command & !(CMD_DEXT | TUCMD_TCP | TUCMD_IP),
                status,
            })
        } else {
            Self::Data(DataDescriptor {
                address: u64::from_le_bytes(address),
                length: length_and_type & LENGTH_MASK,
                command: command & !CMD_DEXT,
                status,
                checksums: ChecksumOptions {
                    ip: options & POPTS_IXSM != 0,
                    transport: options & POPTS_TXSM != 0,
                },
                vlan_tag: special,
            })
        }
    }

    /// Returns the descriptor's `command` field.
    #[inline]
    #[must_use]
    pub fn command(&self) -> u8 {
        match self {
            Self::Legacy(descriptor) => descriptor.command,
            Self::Context(descriptor) => descriptor.command,
            Self::Data(descriptor) => descriptor.command,
        }
    }

    /// Returns the descriptor's `status` field.
    #[inline]
    #[must_use]
    pub fn status(&self) -> u8 {
        match self {
            Self::Legacy(descriptor) => descriptor.status,
            Self::Context(descriptor) => descriptor.status,
            Self::Data(descriptor) => descriptor.status,
        }
    }
}

impl LegacyDescriptor {
    /// Encodes the descriptor for guest memory.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 16] {
        let length = u32::from(self.length) | u32::from(self.checksum_offset) << 16;
        let flags = [self.command, self.status, self.checksum_start];
        encode(self.address, length, flags, self.vlan_tag)
    }
}

impl ContextDescriptor {
    /// Encodes the descriptor for guest memory.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 16] {
        let context = self.context;
        let offsets = u64::from(context.ip_start)
            | u64::from(context.ip_offset) << 8
            | u64::from(context.ip_end) << 16
            | u64::from(context.transport_start) << 32
            | u64::from(context.transport_offset) << 40
            | u64::from(context.transport_end) << 48;
        let protocols = flag(context.tcp, TUCMD_TCP) | flag(context.ipv4, TUCMD_IP);
        let flags = [
            self.command | CMD_DEXT | protocols,
            self.status,
            context.header,
        ];
        encode(
            offsets,
            context.payload & LENGTH_MASK,
            flags,
            context.segment,
        )
    }
}

impl DataDescriptor {
    /// Encodes the descriptor for guest memory.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 16] {
        let ChecksumOptions { ip, transport } = self.checksums;
        let options = flag(ip, POPTS_IXSM) | flag(transport, POPTS_TXSM);
        let flags = [self.command | CMD_DEXT, self.status, options];
        let length_and_type = self.length & LENGTH_MASK | DTYP_DATA;
        encode(self.address, length_and_type, flags, self.vlan_tag)
    }
}

/// Packs the layout that all descriptors share: address, 24-bit length, three flag bytes and the
/// special field.
#[inline]
fn encode(address: u64, length: u32, [f0, f1, f2]: [u8; 3], special: u16) -> [u8; 16] {
    let flags = u32::from_le_bytes([f0, f1, f2, 0]);
    let upper = u64::from(length) | u64::from(flags) << 24 | u64::from(special) << 48;
    (u128::from(address) | u128::from(upper) << 64).to_le_bytes()
}

#[inline]
pub(crate) fn flag(is_set: bool, bit: u8) -> u8 {
    if is_set { bit } else { 0 }
}

/// Offset of the status byte in every format.
pub(crate) const STATUS_OFFSET: u64 = 12;
const LENGTH_MASK: u32 = 0xf_ffff;
const DTYP_DATA: u32 = 1 << 20;
const TUCMD_TCP: u8 = 1 << 0;
const TUCMD_IP: u8 = 1 << 1;
const POPTS_IXSM: u8 = 1 << 0;
const POPTS_TXSM: u8 = 1 << 1;
