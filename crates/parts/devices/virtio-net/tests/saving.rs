//! Saving while a frame waits for buffers.

use virtio_net::virtqueue::vm_memory::GuestAddress;
use virtio_net::virtqueue::{HostRing, Segment};
use virtio_net::{NetFeatures, VirtioNet};

use crate::common::{MAC, Machine, RxOutcome, frame, memory};

#[test]
fn frame_that_waits_for_more_chains_survives_a_save() {
    for extra in [
        NetFeatures::EVENT_IDX,
        NetFeatures::RING_PACKED,
        NetFeatures::IN_ORDER,
        NetFeatures::INDIRECT_DESC,
    ] {
        let memory = memory();
        let mut machine = Machine::new(&memory, &[NetFeatures::MRG_RXBUF, extra]);
        machine.add_receive_buffers(&[300, 200]);
        assert_eq!(machine.receive(&frame(900)), RxOutcome::NoBuffers);
        let (net, queue) = (machine.net.state(), machine.queue.state().unwrap());

        machine.net = VirtioNet::new(MAC, NetFeatures::ALL);
        machine.net.restore(net).unwrap();
        machine.queue = queue
            .restore(|config| HostRing::new(config, &memory))
            .unwrap();
        assert_eq!(machine.receive(&frame(900)), RxOutcome::NoBuffers);
        let address = GuestAddress(0x2_0000);
        let more = Segment {
            address,
            length: 500,
        };
        machine.driver.add(&[], &[more]).unwrap();
        assert!(machine.driver.publish().unwrap().is_due(), "the kick");
        assert_eq!(machine.receive(&frame(900)), RxOutcome::Delivered);
        let used = std::iter::from_fn(|| machine.driver.take_used().unwrap());
        assert_eq!(
            used.map(|used| used.written).collect::<Vec<_>>(),
            [300, 200, 412]
        );
    }
}
