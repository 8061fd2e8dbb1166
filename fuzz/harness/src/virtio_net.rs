//! The virtio network device under a driver that writes any packet, header, buffer and command.

use std::collections::VecDeque;

use ::virtio_net::virtqueue::testing::TestRing;
use ::virtio_net::virtqueue::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use ::virtio_net::virtqueue::{DriverQueue, Segment, testing};
use ::virtio_net::{Cable, Joiner, NetFeatures, Offload, PACKET_MAX, VirtioNet};
use arbitrary::{Result, Unstructured};

use crate::Reached;
use crate::damage::{config_offset, damage_bytes, one_in};
use crate::memory::{BYTES, Memory};

const GOALS: &[&str] = &[
    "frame sent",
    "packet segmented",
    "frame received",
    "command answered",
];

const PAIRS: u16 = 2;
const QUEUES: usize = 5;

/// Drives a device with `data`.
pub fn virtio_net(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, drive)
}

fn drive(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let memory = &*Memory::zeroed();
    let mut net = VirtioNet::with_pairs([2, 0, 0, 0, 0, 1], NetFeatures::ALL, PAIRS);
    let chosen = NetFeatures(u.arbitrary::<u64>()? & net.offered().0);
    if !net.negotiate(NetFeatures(chosen.0 | NetFeatures::VERSION_1.0)) {
        assert!(net.negotiate(net.offered()));
    }
    let bases = (1..=QUEUES).map(|number| 0x1000 * number as u64);
    let ends = bases.map(|base| testing::driver_and_device(memory, net.features().0, 8, base));
    let (mut drivers, mut queues): (Vec<_>, Vec<_>) = ends.unzip();
    let mut cable = Wire {
        sent: Vec::new(),
        waiting: VecDeque::new(),
        offload: Offload::NONE,
    };
    while !u.is_empty() {
        let index = u.int_in_range(0..=QUEUES - 1)?;
        if one_in(u, 8)? {
            add(u, memory, &mut drivers[index])?;
        } else {
            add_valid(u, memory, &mut drivers[index], index)?;
        }
        match index {
            0 | 2 => cable.fill(u, &net)?,
            1 | 3 => cable.sent.clear(),
            _ => {}
        }
        let number = match index {
            4 => net.control_queue(),
            _ => u16::try_from(index).expect("few"),
        };
        let _ = queues[index].serve(number, &mut net, memory, &mut cable, 0);
        reached.add("frame sent", !cable.sent.is_empty());
        reached.add("packet segmented", cable.sent.len() > 1);
        while let Ok(Some(used)) = drivers[index].take_used() {
            assert!(used.id < 8);
            reached.add(
                if index == 4 {
                    "command answered"
                } else {
                    "frame received"
                },
                used.written,
            );
        }
        let mut config = vec![0; u.int_in_range(0..=20)?];
        net.read_config(config_offset(u)?, &mut config);
    }
    net.restore_pairs(net.pairs_state()).expect("its own state");
    Ok(())
}

struct Wire {
    sent: Vec<Vec<u8>>,
    waiting: VecDeque<Vec<u8>>,
    offload: Offload,
}

impl Wire {
    /// Makes an arbitrary tap frame pending, or the frames that were sent last.
    fn fill(&mut self, u: &mut Unstructured<'_>, net: &VirtioNet) -> Result<()> {
        let frame = vec![u.arbitrary()?; u.int_in_range(0..=3_000)?];
        if u.arbitrary()? {
            let mut joiner = Joiner::default();
            let joined = joiner.join(self.sent.iter().map(Vec::as_slice), net.features());
            assert!(joined.count <= self.sent.len() && joined.packet.len() <= PACKET_MAX);
            self.offload = Offload::NONE;
            self.waiting = self.sent.clone().into();
        } else {
            assert!(net.pair_for(&frame) < net.active_pairs());
            self.offload = Offload::from_tap(u.arbitrary()?);
            let _finished = self.offload.finish(&mut frame.clone(), &mut |_| {});
            self.waiting = [frame].into();
        }
        Ok(())
    }
}

impl Cable for Wire {
    fn send(&mut self, frame: &[u8], _: u64) {
        assert!(frame.len() <= PACKET_MAX);
        if self.sent.len() < 64 {
            self.sent.push(frame.to_vec());
        }
    }

    fn waiting(&self) -> &VecDeque<Vec<u8>> {
        &self.waiting
    }

    fn offload(&self) -> Offload {
        self.offload
    }

    fn forget(&mut self, count: usize) {
        self.waiting.drain(..count);
    }
}

/// Adds a chain that suits queue `index`. Its contents may be damaged.
fn add_valid(
    u: &mut Unstructured<'_>,
    memory: &GuestMemoryMmap,
    driver: &mut DriverQueue<TestRing<'_>>,
    index: usize,
) -> Result<()> {
    let mut bytes = match index {
        0 | 2 => Vec::new(),
        // Promiscuous mode, the MAC table, the MAC address, a VLAN, the number of queue pairs.
        4 => u
            .choose::<&[u8]>(&[
                b"\0\0\x01",
                b"\x01\0\0\0\0\0\0\0\0\0",
                b"\x01\x01\x02abcde",
                b"\x02\0\x05\0",
                b"\x04\0\x02\0",
            ])?
            .to_vec(),
        _ => [
            // Checksum offload, and possibly TCP segmentation into 32 bytes.
            &[1, u.int_in_range(0..=1)?, 54, 0, 32, 0, 34, 0, 16, 0, 0, 0][..],
            b"\x02\0\0\0\0\x01\x02\0\0\0\0\x02\x08\0",
            b"\x45\0\0\x78\0\x01\x40\0\x40\x06\0\0\x0a\0\0\x02\x0a\0\0\x01",
            b"\x10\0\0\x50\0\0\0\x01\0\0\0\x01\x50\x10\x10\0\0\0\0\0",
            &[7; 80],
        ]
        .concat(),
    };
    damage_bytes(u, &mut bytes)?;
    let readable = [Segment {
        address: GuestAddress(0x8000),
        length: u32::try_from(bytes.len()).expect("short"),
    }];
    let writable = [Segment {
        address: GuestAddress(0x9000),
        length: 1600,
    }];
    memory
        .write_slice(&bytes, readable[0].address)
        .expect("in memory");
    let _ = match index {
        0 | 2 => driver.add(&[], &writable),
        4 => driver.add(&readable, &writable),
        _ => driver.add(&readable, &[]),
    };
    let _ = driver.publish();
    Ok(())
}

fn add(
    u: &mut Unstructured<'_>,
    memory: &GuestMemoryMmap,
    driver: &mut DriverQueue<TestRing<'_>>,
) -> Result<()> {
    let mut segments = Vec::new();
    for _ in 0..u.int_in_range(1..=4)? {
        let address = u64::from(u.arbitrary::<u32>()?) % (BYTES as u64 + 64);
        let length = 1 + u32::from(u.arbitrary::<u16>()? >> u.int_in_range(0..=15)?);
        let address = GuestAddress(address);
        segments.push(Segment { address, length });
    }
    // Headers and commands that are nearly right, at the first buffer.
    let count = u.int_in_range(0..=64)?;
    let bytes = u.bytes(count)?;
    let _ = memory.write(bytes, segments[0].address);
    let readable = u.int_in_range(0..=segments.len())?;
    let (readable, writable) = segments.split_at(readable);
    let _ = driver.add(readable, writable);
    let _ = driver.publish();
    Ok(())
}
