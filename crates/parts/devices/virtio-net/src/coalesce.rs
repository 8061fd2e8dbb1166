//! Merging of TCP segments into one packet for the driver: virtio 1.3, 5.1.6.4.

use std::ops::Range;

use crate::checksum::{IPV4, is_valid, payload};
use crate::features::NetFeatures;
use crate::header::{DATA_VALID, GSO_TCPV4, GSO_TCPV6, Header, LENGTH, NEEDS_CSUM, TCP_CHECKSUM};
use crate::offload::{fold_checksum, ones_complement_sum, segments};

/// The offloads still to be applied to a packet: computing its checksum, and splitting it into
/// segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Offload(pub(crate) Header);

impl Offload {
    /// No offload: a complete frame, as on the wire.
    pub const NONE: Self = Self(Header {
        flags: 0,
        segmentation: 0,
        headers: 0,
        segment: 0,
        checksum_start: 0,
        checksum_offset: 0,
    });

    /// Decodes the first 10 bytes of the header that a tap device puts before a packet
    /// (`IFF_VNET_HDR`), in little-endian order.
    #[must_use]
    pub fn from_tap(header: [u8; 10]) -> Self {
        let mut bytes = [0; LENGTH];
        bytes[..10].copy_from_slice(&header);
        let mut header = Header::decode(bytes);
        header.flags &= match header.needs_checksum() {
            true => NEEDS_CSUM,
            false => DATA_VALID,
        };
        Self(header)
    }

    /// Applies the offloads in software, and passes each resulting frame to `send`. Use this if the
    /// driver does not [accept](crate::VirtioNet::takes) the offload. Returns `false`, without
    /// sending anything, if the packet does not match the offload.
    pub fn finish(self, packet: &mut [u8], send: &mut dyn FnMut(&[u8])) -> bool {
        segments(self.0, packet, send)
    }
}

/// Merges consecutive TCP segments, so that the driver has fewer packets to process.
///
/// ```rust
/// use virtio_net::{Joiner, NetFeatures, Offload};
///
/// let waiting = [vec![0xff; 60], vec![0xff; 60]];
/// let mut joiner = Joiner::default();
/// let joined = joiner.join(waiting.iter().map(Vec::as_slice), NetFeatures::GUEST_TSO4);
/// // These are no segments of one connection. Pass `packet` and `offload` to `receive_large`,
/// // then drop `count` frames.
/// assert_eq!((joined.count, joined.offload), (1, Offload::NONE));
/// ```
#[derive(Clone, Debug, Default)]
pub struct Joiner {
    packet: Vec<u8>,
}

/// The result of merging frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Joined<'a> {
    /// Number of merged frames; 0 only if there was no frame.
    pub count: usize,
    /// The coalesced packet.
    pub packet: &'a [u8],
    /// The checksum and segmentation offloads still to be applied to the packet.
    pub offload: Offload,
}

impl Joiner {
    /// Merges the leading frames of `frames` that are consecutive segments of one flow, if a driver
    /// with `features` accepts the result. A single frame is left unchanged.
    ///
    /// Only segments with valid checksums are merged, since the packet gets a new one.
    pub fn join<'a>(
        &'a mut self,
        frames: impl IntoIterator<Item = &'a [u8]>,
        features: NetFeatures,
    ) -> Joined<'a> {
        let mut frames = frames.into_iter();
        let first = frames.next();
        let mut joined = Joined {
            count: usize::from(first.is_some()),
            packet: first.unwrap_or_default(),
            offload: Offload::NONE,
        };
        let Some(segment) = first.and_then(|frame| Segment::parse(frame, features)) else {
            return joined;
        };
        let mut run = Run::new(segment);
        for next in frames {
            let next = Segment::parse(next, features);
            let Some(next) = next.filter(|next| run.can_merge(next)) else {
                break;
            };
            if joined.count == 1 {
                self.packet.clear();
                self.packet.extend_from_slice(segment.without_padding());
            }
            self.packet.extend_from_slice(next.data());
            run.add(&next);
            joined.count += 1;
        }
        if joined.count > 1 {
            joined.offload = run.close(&mut self.packet);
            joined.packet = &self.packet;
        }
        joined
    }
}

/// A TCP segment with valid checksums.
#[derive(Clone, Copy, Debug)]
struct Segment<'a> {
    frame: &'a [u8],
    is_v4: bool,
    ip: usize,
    tcp: usize,
    data: usize,
    end: usize,
}

impl<'a> Segment<'a> {
    fn parse(frame: &'a [u8], features: NetFeatures) -> Option<Self> {
        let (kind, ip) = payload(frame)?;
        let is_v4 = kind == IPV4;
        let (feature, header, protocol) = if is_v4 {
            (NetFeatures::GUEST_TSO4, 20, 9)
        } else {
            (NetFeatures::GUEST_TSO6, 40, 6)
        };
        let is_tcp = frame.get(ip + protocol) == Some(&TCP);
        if !features.contains(feature) || !is_tcp || !is_valid(frame) {
            return None;
        }
        let length = |at| usize::from(u16::from_be_bytes([frame[at], frame[at + 1]]));
        // Do not merge segments with IPv4 options, which apply to a single segment only.
        let end = match is_v4 {
            true if frame[ip] != 0x45 => return None,
            true => ip + length(ip + 2),
            false => ip + 40 + length(ip + 4),
        };
        let tcp = ip + header;
        let data = tcp + 4 * usize::from(frame[tcp + 12] >> 4);
        (tcp + 20 <= data && data < end).then_some(Self {
            frame,
            is_v4,
            ip,
            tcp,
            data,
            end,
        })
    }

    fn data(&self) -> &'a [u8] {
        &self.frame[self.data..self.end]
    }

    /// The segment without padding.
    fn without_padding(&self) -> &'a [u8] {
        &self.frame[..self.end]
    }

    fn flags(&self) -> u8 {
        self.frame[self.tcp + 13]
    }

    fn sequence(&self) -> u32 {
        let bytes = &self.frame[self.tcp + 4..self.tcp + 8];
        bytes
            .iter()
            .fold(0, |word, byte| word << 8 | u32::from(*byte))
    }

    /// The header fields that must be equal in all segments of a packet: everything except lengths,
    /// identification, checksums, sequence number and flags.
    fn invariant_fields(&self) -> [Range<usize>; 7] {
        let (ip, tcp) = (self.ip, self.tcp);
        let [first, second] = if self.is_v4 {
            [0..ip + 2, ip + 6..ip + 10]
        } else {
            [0..ip + 4, ip + 6..ip + 8]
        };
        let addresses = if self.is_v4 {
            ip + 12..tcp
        } else {
            ip + 8..tcp
        };
        let (acknowledgement, window) = (tcp + 8..tcp + 13, tcp + 14..tcp + 16);
        let options = tcp + 18..self.data;
        [
            first,
            second,
            addresses,
            tcp..tcp + 4,
            acknowledgement,
            window,
            options,
        ]
    }
}

/// The segments merged so far.
#[derive(Debug)]
struct Run<'a> {
    first: Segment<'a>,
    /// Payload length of each segment except the last.
    size: usize,
    length: usize,
    /// The last segment's TCP flags, which no earlier segment may have.
    flags: u8,
    is_over: bool,
}

impl<'a> Run<'a> {
    fn new(first: Segment<'a>) -> Self {
        let size = first.data().len();
        Self {
            first,
            size,
            length: size,
            flags: first.flags(),
            is_over: first.flags() != ACK,
        }
    }

    fn can_merge(&self, next: &Segment<'_>) -> bool {
        let first = &self.first;
        let length = u32::try_from(self.length).unwrap_or(u32::MAX);
        let (data, headers) = (next.data().len(), first.data - first.ip);
        !self.is_over
            && next.flags() & !(FIN | PSH) == ACK
            && data <= self.size
            && headers + self.length + data <= usize::from(u16::MAX)
            && next.data == first.data
            && next.sequence() == first.sequence().wrapping_add(length)
            && first
                .invariant_fields()
                .into_iter()
                .all(|part| next.frame[part.clone()] == first.frame[part])
    }

    fn add(&mut self, next: &Segment<'_>) {
        self.length += next.data().len();
        self.flags = next.flags();
        self.is_over = next.data().len() < self.size || next.flags() != ACK;
    }

    /// Adjusts the headers to the merged packet, and stores the sum of the pseudo-header in the
    /// checksum field.
    fn close(&self, packet: &mut [u8]) -> Offload {
        let Segment {
            is_v4,
            ip,
            tcp,
            data,
            ..
        } = self.first;
        let length = |from| u16::try_from(packet.len() - from).unwrap_or(u16::MAX);
        let (whole, transport) = (length(ip), length(tcp));
        let (segmentation, addresses) = if is_v4 {
            put_u16(packet, ip + 2, whole);
            put_u16(packet, ip + 10, 0);
            let sum = !ones_complement_sum(&packet[ip..tcp]);
            put_u16(packet, ip + 10, sum);
            (GSO_TCPV4, ip + 12..tcp)
        } else {
            put_u16(packet, ip + 4, transport);
            (GSO_TCPV6, ip + 8..tcp)
        };
        packet[tcp + 13] = self.flags;
        let parts = [
            ones_complement_sum(&packet[addresses]),
            TCP.into(),
            transport,
        ];
        let sum = fold_checksum(parts.map(u32::from).iter().sum());
        put_u16(packet, tcp + usize::from(TCP_CHECKSUM), sum);
        let place = |at| u16::try_from(at).unwrap_or(u16::MAX);
        Offload(Header {
            flags: NEEDS_CSUM,
            segmentation,
            headers: place(data),
            segment: place(self.size),
            checksum_start: place(tcp),
            checksum_offset: TCP_CHECKSUM,
        })
    }
}

fn put_u16(packet: &mut [u8], at: usize, value: u16) {
    packet[at..at + 2].copy_from_slice(&value.to_be_bytes());
}

const TCP: u8 = 6;
// TCP flags.
const FIN: u8 = 1 << 0;
const PSH: u8 = 1 << 3;
const ACK: u8 = 1 << 4;
