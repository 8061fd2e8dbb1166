//! The device, used through the transports' interface.

use virtio_net::virtqueue::vm_memory::{Bytes, GuestAddress};
use virtio_net::virtqueue::{Device, Notify, Segment};
use virtio_net::{NetFeatures, VirtioNet};

use crate::coalesce::{LARGE, segments};
use crate::common::{BUFFERS, Machine, TestCable, assert_checksums, frame, header, memory, tcp4};

fn serve(machine: &mut Machine<'_>, index: u16, cable: &mut TestCable) -> Notify {
    let Machine {
        net, queue, memory, ..
    } = machine;
    queue.serve(index, net, *memory, cable, 7).unwrap()
}

#[test]
fn backend_holds_frames_until_buffers_arrive() {
    let memory = memory();
    let mut machine = Machine::new(&memory, &[]);
    let mut cable = TestCable::default();
    assert_eq!(machine.net.wants(&cable), 0);
    cable.waiting.extend([frame(60), frame(61)]);
    assert_eq!(machine.net.wants(&cable), 1, "the first queue receives");
    machine.add_receive_buffers(&[2000]);
    assert_eq!(serve(&mut machine, 0, &mut cable), Notify::Send);
    assert_eq!(cable.waiting, [frame(61)]);
    assert_eq!(serve(&mut machine, 0, &mut cable), Notify::Idle);
    machine.add_receive_buffers(&[2000]);
    assert_eq!(serve(&mut machine, 0, &mut cable), Notify::Send);
    assert!(cable.waiting.is_empty());
    let written = [(); 2].map(|()| machine.driver.take_used().unwrap().unwrap().written);
    assert_eq!(written, [72, 73]);
}

#[test]
fn segments_that_waited_for_buffers_are_merged() {
    let memory = memory();
    let mut machine = Machine::new(&memory, &LARGE);
    let mut cable = TestCable::default();
    cable.waiting.extend(segments(&tcp4(3000), 1000));
    assert_eq!(serve(&mut machine, 0, &mut cable), Notify::Idle);
    assert_eq!(cable.waiting.len(), 3);
    machine.add_receive_buffers(&[2000; 2]);
    assert_eq!(serve(&mut machine, 0, &mut cable), Notify::Send);
    assert!(cable.waiting.is_empty());
    let counts = machine.net.counts();
    assert_eq!((counts.rx_frames, counts.rx_bytes), (1, 54 + 3000));
}

#[test]
fn transmit_reaches_backend() {
    let memory = memory();
    let mut machine = Machine::new(&memory, &[]);
    let mut cable = TestCable::default();
    // A header of 12 bytes, followed by a frame.
    let buffer = Segment {
        address: GuestAddress(BUFFERS),
        length: 72,
    };
    machine.driver.add(&[buffer], &[]).unwrap();
    let _ = machine.driver.publish().unwrap();
    assert_eq!(serve(&mut machine, 1, &mut cable), Notify::Send);
    assert_eq!(cable.sent, [(60, 7)]);
    let identity = Device::<TestCable>::identity(&machine.net);
    assert_eq!(
        (identity.device_type, identity.queues),
        (VirtioNet::DEVICE_TYPE, 3)
    );
    // There is no such pair.
    assert_eq!(serve(&mut machine, 9, &mut cable), Notify::Idle);
}

#[test]
fn large_tcp_packet_stays_whole_if_the_backend_accepts_it() {
    let memory = memory();
    let mut machine = Machine::new(&memory, &[NetFeatures::CSUM, NetFeatures::HOST_TSO4]);
    let packet = [&header(1, 1, 1000, 34, 16)[..], &tcp4(60_001)].concat();
    let (address, length) = (GuestAddress(BUFFERS), packet.len().try_into().unwrap());
    memory.write_slice(&packet, address).unwrap();
    for (accepts_large_tcp, frames, last_payload) in [(false, 61, 1), (true, 1, 60_001)] {
        let mut cable = TestCable {
            accepts_large_tcp,
            ..TestCable::default()
        };
        machine
            .driver
            .add(&[Segment { address, length }], &[])
            .unwrap();
        let _ = machine.driver.publish().unwrap();
        let _ = serve(&mut machine, 1, &mut cable);
        assert_eq!(
            (cable.sent.len(), cable.last_sent.len()),
            (frames, 54 + last_payload)
        );
        assert_checksums(&cable.last_sent);
    }
}
