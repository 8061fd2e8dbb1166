//! A virtio function with 70 queues. Its driver had kicked the last one, and had then cleared Bus
//! Master Enable. The saved state has one bit for all queues from 62 on, and one for blocked DMA.

use std::sync::Arc;

use virtio_pci::virtqueue::HostRing;
use virtio_pci::virtqueue::vm_memory::{GuestAddress, GuestMemoryMmap};
use virtio_pci::{Identity, VirtioPci};

use crate::archive::unpack;

const LAST_QUEUE: u16 = 69;

#[test]
fn kick_of_a_high_queue_waits_for_bus_master_enable() {
    let data = unpack("d621f630/devices.tar.xz", &["virtio.json"]);
    let state = serde_json::from_slice(&data.bytes("virtio.json")).unwrap();
    let memory = GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 1 << 20)]);
    let memory: Arc<GuestMemoryMmap> = Arc::new(memory.unwrap());
    let identity = Identity {
        device_type: 4,
        class: [0xff, 0, 0],
        queues: LAST_QUEUE + 1,
        queue_size: 8,
        config_length: 0,
    };
    let ring = move |config: &_| HostRing::new(config, memory.clone());
    let (mut transport, mut space) = VirtioPci::new(identity, true, Box::new(ring));
    transport.restore(&state).unwrap();
    assert_eq!(transport.take_kicked(), 0);
    assert!(transport.queue(LAST_QUEUE).is_none());

    // The transport looks at the command register whenever it delivers interrupts.
    space.write(4, &[6]);
    transport.interrupt(&space, &mut |_| {});
    assert_ne!(transport.take_kicked() & Identity::queue_bit(LAST_QUEUE), 0);
    assert!(transport.queue(LAST_QUEUE).is_some());
}
