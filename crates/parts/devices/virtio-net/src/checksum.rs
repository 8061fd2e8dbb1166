//! Verification of a frame's checksums.

use crate::offload::{fold_checksum, ones_complement_sum};

/// Returns whether the frame contains unfragmented TCP or UDP over IPv4 or IPv6, with all checksums
/// correct.
pub(crate) fn is_valid(frame: &[u8]) -> bool {
    payload(frame).is_some_and(|(kind, at)| match kind {
        IPV4 => is_valid_v4(&frame[at..]) == Some(true),
        IPV6 => is_valid_v6(&frame[at..]) == Some(true),
        _ => false,
    })
}

/// Returns the type of a frame and the offset of its payload, after at most two VLAN tags (IEEE
/// 802.1Q, 802.1ad).
pub(crate) fn payload(frame: &[u8]) -> Option<([u8; 2], usize)> {
    let tags = [12, 16].into_iter().take_while(|&at| {
        let kind = frame.get(at..at + 2);
        kind.is_some_and(|kind| [VLAN, SERVICE_VLAN].iter().any(|tag| kind == tag))
    });
    let at = 12 + 4 * tags.count();
    let kind = frame.get(at..)?.first_chunk()?;
    Some((*kind, at + 2))
}

/// RFC 791.
fn is_valid_v4(packet: &[u8]) -> Option<bool> {
    let fields = packet.first_chunk::<20>()?;
    let header = packet.get(..usize::from(fields[0] & 0xf) * 4)?;
    let total = u16::from_be_bytes([fields[2], fields[3]]);
    let payload = packet.get(header.len()..total.into())?;
    let whole = u16::from_be_bytes([fields[6], fields[7]]) & MORE_OR_OFFSET == 0;
    let is_header =
        fields[0] >> 4 == 4 && header.len() >= 20 && ones_complement_sum(header) == 0xffff;
    Some(is_header && whole && is_payload_valid(fields[9], &fields[12..20], payload))
}

/// RFC 8200, without extension headers.
fn is_valid_v6(packet: &[u8]) -> Option<bool> {
    let fields = packet.first_chunk::<40>()?;
    let length = usize::from(u16::from_be_bytes([fields[4], fields[5]]));
    let payload = packet.get(40..40 + length)?;
    Some(fields[0] >> 4 == 6 && is_payload_valid(fields[6], &fields[8..40], payload))
}

/// Verifies the checksum including its pseudo-header: RFC 9293, 3.1; RFC 768; RFC 8200, 8.1.
fn is_payload_valid(protocol: u8, addresses: &[u8], payload: &[u8]) -> bool {
    let has_checksum = match protocol {
        TCP => payload.len() >= 20,
        // A UDP checksum of zero means that there is none.
        UDP => payload.len() >= 8 && payload[6..8] != [0, 0],
        _ => false,
    };
    let length = u16::try_from(payload.len()).unwrap_or(u16::MAX);
    let parts = [
        ones_complement_sum(addresses),
        protocol.into(),
        length,
        ones_complement_sum(payload),
    ];
    has_checksum && fold_checksum(parts.map(u32::from).iter().sum()) == 0xffff
}

pub(crate) const IPV4: [u8; 2] = [0x08, 0x00];
pub(crate) const IPV6: [u8; 2] = [0x86, 0xdd];
const VLAN: [u8; 2] = [0x81, 0x00];
const SERVICE_VLAN: [u8; 2] = [0x88, 0xa8];
/// The "more fragments" flag and the fragment offset.
const MORE_OR_OFFSET: u16 = 0x3fff;
const TCP: u8 = 6;
const UDP: u8 = 17;
