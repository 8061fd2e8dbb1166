//! Checksums and segmentation for packets that the driver left incomplete: virtio 1.3, 5.1.6.2.

use crate::checksum::{IPV4, IPV6, payload};
use crate::header::{GSO_ECN, GSO_NONE, GSO_TCPV4, GSO_TCPV6, Header, NEEDS_CSUM, TCP_CHECKSUM};

/// Completes a packet and passes each of its frames to `send`. Returns `false`, without sending
/// anything, if the header does not match the packet.
pub(crate) fn finish(
    header: Header,
    packet: &mut [u8],
    frame: &mut Vec<u8>,
    send: &mut dyn FnMut(&[u8]),
) -> bool {
    match header.segmentation & !GSO_ECN {
        GSO_NONE => {
            if header.flags & NEEDS_CSUM != 0 && !fill_checksum(header, packet) {
                return false;
            }
            send(packet);
            true
        }
        GSO_TCPV4 => send_segments(header, Ip::V4, packet, frame, send),
        GSO_TCPV6 => send_segments(header, Ip::V6, packet, frame, send),
        _ => false,
    }
}

/// Like [`finish`], without reused storage.
pub(crate) fn segments(header: Header, packet: &mut [u8], send: &mut dyn FnMut(&[u8])) -> bool {
    finish(header, packet, &mut Vec::new(), send)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Ip {
    V4,
    V6,
}

/// Computes the checksum from `csum_start` to the end; the field already contains the driver's sum
/// over the pseudo-header.
pub(crate) fn fill_checksum(header: Header, packet: &mut [u8]) -> bool {
    let start = usize::from(header.checksum_start);
    let at = start + usize::from(header.checksum_offset);
    let (Some(covered), true) = (packet.get(start..), at + 2 <= packet.len()) else {
        return false;
    };
    // In UDP, a checksum of zero means "none": RFC 768.
    let sum = match !ones_complement_sum(covered) {
        0 => 0xffff,
        sum => sum,
    };
    put_u16(packet, at, sum);
    true
}

fn send_segments(
    header: Header,
    ip: Ip,
    packet: &[u8],
    frame: &mut Vec<u8>,
    send: &mut dyn FnMut(&[u8]),
) -> bool {
    let tcp = usize::from(header.checksum_start);
    let segment = usize::from(header.segment);
    let Some(&words) = packet.get(tcp + 12) else {
        return false;
    };
    let headers = tcp + usize::from(words >> 4) * 4;
    // Linux also leaves segmentation to the device on VLANs, with the tag in the frame.
    let (start, least) = match (ip, payload(packet)) {
        (Ip::V4, Some((IPV4, start))) => (start, 20),
        (Ip::V6, Some((IPV6, start))) => (start, 40),
        _ => return false,
    };
    let fits = header.flags & NEEDS_CSUM != 0
        && header.checksum_offset == TCP_CHECKSUM
        && segment > 0
        && tcp >= start + least
        && headers >= tcp + 20
        && headers < packet.len();
    if !fits {
        return false;
    }
    let (prototype, payload) = packet.split_at(headers);
    let count = payload.len().div_ceil(segment);
    let whole = payload.len() + headers - tcp;
    for (index, piece) in payload.chunks(segment).enumerate() {
        frame.clear();
        frame.extend_from_slice(prototype);
        frame.extend_from_slice(piece);
        update_ip_header(ip, &mut frame[start..], index);
        let sequence = add(u32_at(frame, tcp + 4), index * segment);
        frame[tcp + 4..tcp + 8].copy_from_slice(&sequence.to_be_bytes());
        if index + 1 < count {
            frame[tcp + 13] &= !(TCP_FIN | TCP_PSH);
        }
        // Adjust the pseudo-header checksum: replace the length of the whole packet with the length
        // of this segment.
        let at = tcp + usize::from(TCP_CHECKSUM);
        let sum = u32::from(u16_at(frame, at));
        let less = !low_16_bits(whole);
        let sum = fold_checksum(sum + u32::from(less) + u32::from(low_16_bits(frame.len() - tcp)));
        put_u16(frame, at, sum);
        fill_checksum(header, frame);
        send(frame);
    }
    true
}

/// Updates length, identification and checksum of the IP header at the start of `packet`.
fn update_ip_header(ip: Ip, packet: &mut [u8], index: usize) {
    match ip {
        Ip::V4 => {
            put_u16(packet, 2, low_16_bits(packet.len()));
            let identification = u16_at(packet, 4).wrapping_add(low_16_bits(index));
            put_u16(packet, 4, identification);
            let length = usize::from(packet[0] & 0xf) * 4;
            let end = packet.len().min(length.max(20));
            put_u16(packet, 10, 0);
            let sum = !ones_complement_sum(&packet[..end]);
            put_u16(packet, 10, sum);
        }
        Ip::V6 => put_u16(packet, 4, low_16_bits(packet.len() - 40)),
    }
}

/// The ones' complement sum of RFC 1071.
pub(crate) fn ones_complement_sum(bytes: &[u8]) -> u16 {
    let (words, rest) = bytes.as_chunks::<4>();
    let mut tail = [0; 4];
    tail[..rest.len()].copy_from_slice(rest);
    // The sum commutes with byte swapping (RFC 1071, 2), so only the result is swapped.
    let value = |word: &[u8; 4]| u64::from(u32::from_le_bytes(*word));
    let sum = words.iter().map(value).sum::<u64>() + value(&tail);
    let sum = (sum >> 32) + (sum & 0xffff_ffff);
    let sum = (sum >> 16) + (sum & 0xffff);
    fold_checksum(u32::try_from(sum).unwrap_or(u32::MAX)).swap_bytes()
}

pub(crate) fn fold_checksum(sum: u32) -> u16 {
    let sum = (sum >> 16) + (sum & 0xffff);
    let sum = (sum >> 16) + (sum & 0xffff);
    u16::try_from(sum).unwrap_or(u16::MAX)
}

/// Returns the low 16 bits, as used in header fields.
fn low_16_bits(value: usize) -> u16 {
    u16::try_from(value & 0xffff).unwrap_or(0)
}

fn add(sequence: u32, bytes: usize) -> u32 {
    sequence.wrapping_add(u32::try_from(bytes).unwrap_or(0))
}

fn u16_at(frame: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([frame[at], frame[at + 1]])
}

fn u32_at(frame: &[u8], at: usize) -> u32 {
    u32::from(u16_at(frame, at)) << 16 | u32::from(u16_at(frame, at + 2))
}

fn put_u16(frame: &mut [u8], at: usize, value: u16) {
    frame[at..at + 2].copy_from_slice(&value.to_be_bytes());
}

const TCP_FIN: u8 = 1 << 0;
const TCP_PSH: u8 = 1 << 3;
