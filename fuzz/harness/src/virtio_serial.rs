//! A device with several ports under a driver that says and queues anything.

use std::collections::VecDeque;

use ::virtio_console::virtqueue::vm_memory::{Bytes, GuestAddress};
use ::virtio_console::virtqueue::{Device, Segment, VirtioDevice, testing};
use ::virtio_console::{Port, SerialFeatures, Terminal, VirtioSerial};
use arbitrary::{Result, Unstructured};

use crate::Reached;
use crate::memory::Memory;

const GOALS: &[&str] = &["control message received", "input received", "output shown"];

/// A host-side client that connects, disconnects and sends input.
#[derive(Default)]
struct Peer {
    typed: VecDeque<u8>,
    is_there: bool,
    has_room: bool,
    has_shown: bool,
}

impl Terminal for Peer {
    fn show(&mut self, text: &[u8]) {
        assert!(self.has_room && !text.is_empty());
        self.has_shown = true;
    }

    fn has_input(&self) -> bool {
        !self.typed.is_empty()
    }

    fn input(&mut self) -> &mut VecDeque<u8> {
        &mut self.typed
    }

    fn has_room(&self) -> bool {
        self.has_room
    }

    fn is_connected(&self) -> bool {
        self.is_there
    }
}

/// Drives a device with `data`.
pub fn virtio_serial(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, drive)
}

fn drive(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let memory = &*Memory::zeroed();
    let ports = [Port::console(0), Port::named(1, "one")];
    let mut device = VirtioSerial::new(ports).expect("two numbers");
    let mut peers = vec![Peer::default(), Peer::default()];
    let features = SerialFeatures::VERSION_1.with(SerialFeatures::MULTIPORT);
    assert!(device.negotiate(features.0));
    let bases = (1..=QUEUES).map(|number| 0x1000 * number as u64);
    let ends = bases.map(|base| testing::driver_and_device(memory, features.0, 8, base));
    let mut queues: Vec<_> = ends.collect();
    // DEVICE_READY, then PORT_READY and PORT_OPEN for each port.
    for (port, event) in [(0, 0), (0, 3), (1, 3), (0, 6), (1, 6)] {
        let (address, (driver, queue)) = (GuestAddress(0x8000), &mut queues[3]);
        memory
            .write_slice(&[port, 0, 0, 0, event, 0, 1, 0], address)
            .expect("in memory");
        driver
            .add(&[Segment { address, length: 8 }], &[])
            .expect("there is room");
        let _ = driver.publish().expect("in memory");
        let _ = queue
            .serve(3, &mut device, memory, &mut peers, 0)
            .expect("a valid chain");
    }
    while !u.is_empty() {
        let index = u.int_in_range(0..=QUEUES - 1)?;
        // Bias towards nearly valid control messages.
        let message = [u.int_in_range(0..=3)?, 0, 0, 0, u.int_in_range(0..=8)?, 0];
        let value = [u.arbitrary::<bool>()?.into(), 0];
        let address = GuestAddress(0x8000 + 0x100 * index as u64);
        let whole = [&message[..], &value].concat();
        memory.write_slice(&whole, address).expect("in memory");
        let (driver, queue) = &mut queues[index];
        let length = u.int_in_range(1..=0x20)?;
        let segment = [Segment { address, length }];
        let _ = match index % 2 {
            0 => driver.add(&[], &segment),
            _ => driver.add(&segment, &[]),
        };
        let _ = driver.publish();
        let peer = &mut peers[index % 2];
        peer.typed.extend(u.bytes(length as usize % 5)?);
        [peer.is_there, peer.has_room] = u.arbitrary()?;
        let number = u16::try_from(index).expect("few");
        let _ = queue.serve(number, &mut device, memory, &mut peers, 0);
        while let Ok(Some(used)) = queues[index].0.take_used() {
            assert!(used.id < 8);
            reached.add(
                if index == 2 {
                    "control message received"
                } else {
                    "input received"
                },
                used.written,
            );
        }
        assert_eq!(device.wants(&peers) >> QUEUES, 0, "there are no more");
        let state = device.state();
        device.restore(state.clone()).expect("its own state");
        assert_eq!(device.state(), state);
    }
    reached.add("output shown", peers.iter().any(|peer| peer.has_shown));
    Ok(())
}

const QUEUES: usize = 6;
