//! A device with our own driver side, and packets.

use std::collections::VecDeque;

use virtio_net::virtqueue::testing::TestRing;
use virtio_net::virtqueue::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use virtio_net::virtqueue::{DeviceQueue, DriverQueue, Notify, QueueError, Ring, Segment, testing};
use virtio_net::{Cable, NetFeatures, Offload, VirtioNet};

pub(crate) const MAC: [u8; 6] = [0x52, 0x54, 0, 0, 0, 1];
pub(crate) const BUFFERS: u64 = 0x1_0000;

#[derive(Default)]
pub(crate) struct TestCable {
    pub(crate) sent: Vec<(usize, u64)>,
    pub(crate) last_sent: Vec<u8>,
    pub(crate) accepts_large_tcp: bool,
    pub(crate) waiting: VecDeque<Vec<u8>>,
    pub(crate) offload: Option<Offload>,
}

impl Cable for TestCable {
    fn send(&mut self, frame: &[u8], now: u64) {
        self.sent.push((frame.len(), now));
        self.last_sent = frame.to_vec();
    }

    fn accepts_large_tcp(&self) -> bool {
        self.accepts_large_tcp
    }

    fn waiting(&self) -> &VecDeque<Vec<u8>> {
        &self.waiting
    }

    fn offload(&self) -> Offload {
        self.offload.unwrap_or(Offload::NONE)
    }

    fn forget(&mut self, count: usize) {
        self.waiting.drain(..count);
    }
}

/// What has become of a received frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RxOutcome {
    Delivered,
    Filtered,
    Dropped,
    NoBuffers,
}

/// Runs a round on the control queue.
pub(crate) fn control(
    net: &mut VirtioNet,
    queue: &mut DeviceQueue<impl Ring>,
    memory: &GuestMemoryMmap,
) -> Result<Notify, QueueError> {
    queue.serve(
        net.control_queue(),
        net,
        memory,
        &mut TestCable::default(),
        0,
    )
}

/// Runs a round on the receive queue of `pair`, with one pending frame.
pub(crate) fn receive(
    net: &mut VirtioNet,
    pair: u16,
    queue: &mut DeviceQueue<impl Ring>,
    memory: &GuestMemoryMmap,
    frame: &[u8],
    offload: Offload,
) -> RxOutcome {
    let before = *net.counts();
    let mut cable = TestCable {
        waiting: [frame.to_vec()].into(),
        offload: Some(offload),
        ..TestCable::default()
    };
    let _ = queue.serve(2 * pair, net, memory, &mut cable, 0).unwrap();
    match net.counts() {
        _ if !cable.waiting.is_empty() => RxOutcome::NoBuffers,
        after if after.rx_frames > before.rx_frames => RxOutcome::Delivered,
        after if after.rx_dropped > before.rx_dropped => RxOutcome::Dropped,
        _ => RxOutcome::Filtered,
    }
}

/// A device with one queue, used for any purpose.
pub(crate) struct Machine<'m> {
    pub(crate) net: VirtioNet,
    pub(crate) memory: &'m GuestMemoryMmap,
    pub(crate) driver: DriverQueue<TestRing<'m>>,
    pub(crate) queue: DeviceQueue<TestRing<'m>>,
}

pub(crate) fn memory() -> GuestMemoryMmap {
    testing::memory(0x10_0000)
}

pub(crate) fn union(features: &[NetFeatures]) -> NetFeatures {
    let bits = features.iter().fold(0, |bits, feature| bits | feature.0);
    NetFeatures(bits | NetFeatures::VERSION_1.0)
}

impl<'m> Machine<'m> {
    pub(crate) fn new(memory: &'m GuestMemoryMmap, features: &[NetFeatures]) -> Self {
        let mut net = VirtioNet::new(MAC, NetFeatures::ALL);
        assert!(net.negotiate(union(features)));
        let (driver, queue) = testing::driver_and_device(memory, net.features().0, 16, 0x1000);
        Self {
            net,
            memory,
            driver,
            queue,
        }
    }

    /// Queues a packet after a header; returns the frames that the device sends.
    pub(crate) fn send(&mut self, header: [u8; 12], packet: &[u8]) -> Vec<Vec<u8>> {
        let at = |offset| GuestAddress(BUFFERS + offset);
        self.memory.write_slice(&header, at(0)).unwrap();
        self.memory.write_slice(packet, at(12)).unwrap();
        let length = u32::try_from(packet.len()).unwrap();
        let buffers = [
            Segment {
                address: at(0),
                length: 12,
            },
            Segment {
                address: at(12),
                length,
            },
        ];
        let count = if packet.is_empty() { 1 } else { 2 };
        self.driver.add(&buffers[..count], &[]).unwrap();
        let _ = self.driver.publish().unwrap();
        let mut frames = Vec::new();
        let sent = self
            .net
            .transmit(&mut self.queue, self.memory, &mut |frame| {
                frames.push(frame.to_vec());
            });
        assert_eq!(sent, Ok(Notify::Send));
        assert!(self.driver.take_used().unwrap().is_some());
        frames
    }

    /// Adds receive buffers of these lengths.
    pub(crate) fn add_receive_buffers(&mut self, lengths: &[u32]) {
        for (index, &length) in (0..).zip(lengths) {
            let address = GuestAddress(BUFFERS + 0x1000 * index);
            self.driver
                .add(&[], &[Segment { address, length }])
                .unwrap();
        }
        let _ = self.driver.publish().unwrap();
    }

    pub(crate) fn receive(&mut self, frame: &[u8]) -> RxOutcome {
        self.receive_large(frame, Offload::NONE)
    }

    pub(crate) fn receive_large(&mut self, packet: &[u8], offload: Offload) -> RxOutcome {
        receive(
            &mut self.net,
            0,
            &mut self.queue,
            self.memory,
            packet,
            offload,
        )
    }

    pub(crate) fn command(&mut self, bytes: &[u8]) -> u8 {
        let address = GuestAddress(BUFFERS);
        self.memory.write_slice(bytes, address).unwrap();
        let length = u32::try_from(bytes.len()).unwrap();
        let ack = GuestAddress(BUFFERS + 0x2000);
        self.memory.write_obj(0xee_u8, ack).unwrap();
        let answer = Segment {
            address: ack,
            length: 1,
        };
        self.driver
            .add(&[Segment { address, length }], &[answer])
            .unwrap();
        let _ = self.driver.publish().unwrap();
        let _ = control(&mut self.net, &mut self.queue, self.memory).unwrap();
        assert_eq!(self.driver.take_used().unwrap().unwrap().written, 1);
        self.memory.read_obj(ack).unwrap()
    }
}

pub(crate) fn frame(length: usize) -> Vec<u8> {
    let mut frame: Vec<u8> = (0..=255).cycle().take(length).collect();
    frame[..6].fill(0xff);
    frame
}

/// Creates a header from flags, segmentation type, segment size, and checksum start and offset.
pub(crate) fn header(flags: u8, kind: u8, segment: u16, start: u16, offset: u16) -> [u8; 12] {
    let mut bytes = [0; 12];
    bytes[0] = flags;
    bytes[1] = kind;
    bytes[4..6].copy_from_slice(&segment.to_le_bytes());
    bytes[6..8].copy_from_slice(&start.to_le_bytes());
    bytes[8..10].copy_from_slice(&offset.to_le_bytes());
    bytes
}

/// The ones' complement sum of 16-bit words.
pub(crate) fn ones_complement_sum(bytes: &[u8]) -> u16 {
    let mut sum = 0_u32;
    for pair in bytes.chunks(2) {
        let low = pair.get(1).copied().unwrap_or(0);
        sum += u32::from(u16::from_be_bytes([pair[0], low]));
        sum = (sum & 0xffff) + (sum >> 16);
    }
    u16::try_from(sum).unwrap()
}

/// A TCP packet over IPv4 whose checksum field contains the sum over the pseudo-header, like one
/// from a driver.
pub(crate) fn tcp4(payload: usize) -> Vec<u8> {
    let mut packet = frame(54 + payload);
    let length = u16::try_from(40 + payload).unwrap().to_be_bytes();
    packet[12..14].copy_from_slice(&[8, 0]);
    packet[14..34].copy_from_slice(&[
        0x45, 0, length[0], length[1], 0x12, 0x34, 0x40, 0, 64, 6, 0xab, 0xcd, 10, 0, 2, 15, 10, 0,
        2, 2,
    ]);
    packet[34..54].copy_from_slice(&[
        4, 210, 0, 80, 255, 255, 255, 0, 0, 0, 0, 1, 0x50, 0x19, 255, 255, 0, 0, 0, 0,
    ]);
    let tcp = u16::try_from(20 + payload).unwrap().to_be_bytes();
    let sum = ones_complement_sum(&[10, 0, 2, 15, 10, 0, 2, 2, 0, 6, tcp[0], tcp[1]]);
    packet[50..52].copy_from_slice(&sum.to_be_bytes());
    packet
}

pub(crate) fn assert_checksums(segment: &[u8]) {
    assert_eq!(ones_complement_sum(&segment[14..34]), 0xffff, "IP");
    let length = u16::try_from(segment.len() - 34).unwrap().to_be_bytes();
    let covered = [&segment[26..34], &[0, 6], &length, &segment[34..]].concat();
    assert_eq!(ones_complement_sum(&covered), 0xffff, "TCP");
}
