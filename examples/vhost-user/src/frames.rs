//! Ethernet frames of minimum length that contain a sequence number.

/// Size of a frame in bytes, without its checksum, and with the same padding as in DPDK's
/// generator.
pub const FRAME: usize = 64;
/// Size of the virtio header before each frame: virtio 1.3, 5.1.6.
pub const HEADER: usize = 12;
/// Size of a packet: virtio header and frame.
pub const PACKET: usize = HEADER + FRAME;

/// Creates a packet: a broadcast with an experimental `EtherType` that contains `number`.
#[must_use]
pub fn packet(number: u64) -> [u8; PACKET] {
    let mut packet = [0; PACKET];
    // num_buffers, which the receiver reads if mergeable buffers are enabled.
    packet[10] = 1;
    packet[HEADER..HEADER + 6].fill(0xff);
    packet[HEADER + 6] = 0x02;
    packet[HEADER + 12..HEADER + 14].copy_from_slice(&EXPERIMENTAL);
    packet[NUMBER..NUMBER + 8].copy_from_slice(&number.to_be_bytes());
    packet
}

/// The number in a packet that [`packet`] created.
#[must_use]
pub fn number(packet: &[u8]) -> Option<u64> {
    let experimental = packet.get(HEADER + 12..HEADER + 14)? == EXPERIMENTAL;
    let (number, _) = packet.get(NUMBER..)?.split_first_chunk()?;
    experimental.then(|| u64::from_be_bytes(*number))
}

const NUMBER: usize = HEADER + 14;
/// IEEE 802, local experimental type 1.
const EXPERIMENTAL: [u8; 2] = [0x88, 0xb5];
