//! The header before each packet, and the offloads it requests: virtio 1.3, 5.1.6.

use zerocopy::little_endian::U16;
use zerocopy::{FromBytes, IntoBytes, transmute};

use crate::checksum::{IPV4, IPV6, payload};
use crate::device::PACKET_MAX;
use crate::features::NetFeatures;

/// Length of the header in bytes, for a non-legacy device.
pub(crate) const LENGTH: usize = 12;

/// `struct virtio_net_hdr` without the number of buffers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) flags: u8,
    pub(crate) segmentation: u8,
    /// `hdr_len`: a hint, which is not used.
    pub(crate) headers: u16,
    pub(crate) segment: u16,
    pub(crate) checksum_start: u16,
    pub(crate) checksum_offset: u16,
}

/// `struct virtio_net_hdr` in guest memory.
#[derive(FromBytes, IntoBytes)]
#[repr(C)]
struct RawHeader {
    flags: u8,
    segmentation: u8,
    headers: U16,
    segment: U16,
    checksum_start: U16,
    checksum_offset: U16,
    buffers: U16,
}

impl Header {
    pub(crate) fn decode(bytes: [u8; LENGTH]) -> Self {
        let raw: RawHeader = transmute!(bytes);
        Self {
            flags: raw.flags,
            segmentation: raw.segmentation,
            headers: raw.headers.get(),
            segment: raw.segment.get(),
            checksum_start: raw.checksum_start.get(),
            checksum_offset: raw.checksum_offset.get(),
        }
    }

    /// Encodes the header for the driver, with the number of buffers of the packet.
    pub(crate) fn for_driver(self, buffers: u16) -> [u8; LENGTH] {
        let raw = RawHeader {
            flags: self.flags,
            segmentation: self.segmentation,
            headers: self.headers.into(),
            segment: self.segment.into(),
            checksum_start: self.checksum_start.into(),
            checksum_offset: self.checksum_offset.into(),
            buffers: buffers.into(),
        };
        transmute!(raw)
    }

    pub(crate) fn needs_checksum(self) -> bool {
        self.flags & NEEDS_CSUM != 0
    }

    /// Returns whether the packet's checksums are known to be valid.
    pub(crate) fn is_checked(self) -> bool {
        self.flags & DATA_VALID != 0
    }

    pub(crate) fn set_checked(&mut self, is_checked: bool) {
        self.flags = if is_checked { DATA_VALID } else { 0 };
    }

    /// Returns the feature that a driver needs to receive such a packet; `None` if no driver can
    /// receive it.
    pub(crate) fn guest_feature(self) -> Option<NetFeatures> {
        match self.segmentation {
            GSO_NONE => Some(NetFeatures::default()),
            GSO_TCPV4 => Some(NetFeatures::GUEST_TSO4),
            GSO_TCPV6 => Some(NetFeatures::GUEST_TSO6),
            _ => None,
        }
    }

    /// Returns whether the packet matches the header, which a driver relies on.
    pub(crate) fn matches_packet(self, packet: &[u8]) -> bool {
        let sum = usize::from(self.checksum_start) + usize::from(self.checksum_offset);
        let has_sum = !self.needs_checksum() || sum + 2 <= packet.len();
        let is_segmented = match self.segmentation {
            GSO_NONE => true,
            GSO_TCPV4 => self.is_tcp(packet, IPV4, 20),
            GSO_TCPV6 => self.is_tcp(packet, IPV6, 40),
            _ => false,
        };
        packet.len() <= PACKET_MAX && has_sum && is_segmented
    }

    /// 5.1.6.4.1: a packet to be segmented has a segment size and an incomplete checksum.
    fn is_tcp(self, packet: &[u8], kind: [u8; 2], least: usize) -> bool {
        let start = usize::from(self.checksum_start);
        let is_after = |(found, at)| found == kind && start >= at + least;
        let words = packet
            .get(start + 12)
            .map_or(0, |byte| usize::from(byte >> 4));
        payload(packet).is_some_and(is_after)
            && self.needs_checksum()
            && self.checksum_offset == TCP_CHECKSUM
            && self.segment > 0
            && words >= 5
            && start + 4 * words < packet.len()
    }
}

// 5.1.6, `flags` and `gso_type`.
pub(crate) const NEEDS_CSUM: u8 = 1;
pub(crate) const DATA_VALID: u8 = 2;
pub(crate) const GSO_NONE: u8 = 0;
pub(crate) const GSO_TCPV4: u8 = 1;
pub(crate) const GSO_TCPV6: u8 = 4;
pub(crate) const GSO_ECN: u8 = 0x80;
/// Offset of the checksum in a TCP header.
pub(crate) const TCP_CHECKSUM: u16 = 16;
