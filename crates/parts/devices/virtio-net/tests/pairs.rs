//! Several pairs of queues.

use virtio_net::virtqueue::testing::TestRing;
use virtio_net::virtqueue::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use virtio_net::virtqueue::{DeviceQueue, DriverQueue, Segment, testing};
use virtio_net::{InvalidPairs, NetFeatures, Offload, PairsState, VirtioNet};

use crate::common::{BUFFERS, MAC, RxOutcome, TestCable, control, memory, tcp4, union};

struct Machine<'m> {
    net: VirtioNet,
    memory: &'m GuestMemoryMmap,
    drivers: Vec<DriverQueue<TestRing<'m>>>,
    queues: Vec<DeviceQueue<TestRing<'m>>>,
}

const MQ: [NetFeatures; 3] = [
    NetFeatures::MQ,
    NetFeatures::CTRL_VQ,
    NetFeatures::MRG_RXBUF,
];

impl<'m> Machine<'m> {
    fn new(memory: &'m GuestMemoryMmap, pairs: u16) -> Self {
        let mut net = VirtioNet::with_pairs(MAC, NetFeatures::ALL, pairs);
        assert!(net.negotiate(union(&MQ)));
        let bases = (1..=net.queues()).map(|number| 0x1000 * u64::from(number));
        let ends = bases.map(|base| testing::driver_and_device(memory, net.features().0, 16, base));
        let (drivers, queues) = ends.unzip();
        Self {
            net,
            memory,
            drivers,
            queues,
        }
    }

    /// Sends a frame from the driver on a pair.
    fn send(&mut self, pair: u16, packet: &[u8]) {
        let index = usize::from(2 * pair + 1);
        let address = GuestAddress(BUFFERS);
        self.memory.write_slice(&[0; 12], address).unwrap();
        self.memory
            .write_slice(packet, GuestAddress(BUFFERS + 12))
            .unwrap();
        let length = u32::try_from(12 + packet.len()).unwrap();
        self.drivers[index]
            .add(&[Segment { address, length }], &[])
            .unwrap();
        let _ = self.drivers[index].publish().unwrap();
        let mut cable = TestCable::default();
        let served =
            self.queues[index].serve(2 * pair + 1, &mut self.net, self.memory, &mut cable, 0);
        assert!(served.is_ok() && cable.sent.len() == 1);
        self.drivers[index].take_used().unwrap().unwrap();
    }

    fn use_pairs(&mut self, count: u16) -> u8 {
        let index = usize::from(self.net.control_queue());
        let [low, high] = count.to_le_bytes();
        let address = GuestAddress(BUFFERS);
        self.memory
            .write_slice(&[4, 0, low, high, 0xee], address)
            .unwrap();
        let command = Segment { address, length: 4 };
        let ack = Segment {
            address: GuestAddress(BUFFERS + 4),
            length: 1,
        };
        self.drivers[index].add(&[command], &[ack]).unwrap();
        let _ = self.drivers[index].publish().unwrap();
        let _ = control(&mut self.net, &mut self.queues[index], self.memory).unwrap();
        self.drivers[index].take_used().unwrap().unwrap();
        self.memory.read_obj(ack.address).unwrap()
    }
}

/// A packet of a flow, and one in the other direction.
fn flow(port: u16) -> [Vec<u8>; 2] {
    let mut there = tcp4(10);
    there[34..36].copy_from_slice(&port.to_be_bytes());
    let mut back = there.clone();
    back[26..30].copy_from_slice(&there[30..34]);
    back[30..34].copy_from_slice(&there[26..30]);
    back[34..36].copy_from_slice(&there[36..38]);
    back[36..38].copy_from_slice(&there[34..36]);
    [there, back]
}

#[test]
fn config_reports_queue_pair_count() {
    let net = VirtioNet::with_pairs(MAC, NetFeatures::ALL, 300);
    let mut config = [0xff; 12];
    net.read_config(0, &mut config);
    assert_eq!(config[6..], [1, 0, 44, 1, 0, 0]);
    assert_eq!(
        (net.queues(), net.pairs(), net.active_pairs()),
        (601, 300, 1)
    );
    assert_eq!(
        net.control_queue(),
        2,
        "for a driver that knows nothing of pairs"
    );
    assert!(net.offered().contains(NetFeatures::MQ));
    for one in [
        VirtioNet::new(MAC, NetFeatures::ALL),
        VirtioNet::with_pairs(MAC, NetFeatures::ALL.without(NetFeatures::CTRL_VQ), 4),
    ] {
        assert!(!one.offered().contains(NetFeatures::MQ));
        one.read_config(8, &mut config);
        assert_eq!(config, [0; 12]);
    }
}

#[test]
fn driver_sets_active_pairs() {
    let memory = memory();
    let mut machine = Machine::new(&memory, 4);
    assert_eq!(machine.net.control_queue(), 8);
    for (count, ack, active) in [(4, 0, 4), (0, 1, 4), (5, 1, 4), (0x8000, 1, 4), (2, 0, 2)] {
        assert_eq!(
            (machine.use_pairs(count), machine.net.active_pairs()),
            (ack, active)
        );
    }
    machine.net.reset();
    assert_eq!(machine.net.active_pairs(), 1);
    assert!(machine.net.negotiate(union(&MQ[1..])));
    assert_eq!(
        (machine.net.control_queue(), machine.use_pairs(2)),
        (2, 1),
        "not chosen"
    );
}

#[test]
fn flows_are_steered_to_transmitting_pair() {
    let memory = memory();
    let mut machine = Machine::new(&memory, 4);
    assert_eq!(machine.use_pairs(4), 0);
    for (pair, port) in (0..4).cycle().zip(1000..1012) {
        let [there, back] = flow(port);
        machine.send(pair, &there);
        assert_eq!(machine.net.pair_for(&back), pair, "port {port}");
        assert_eq!(machine.net.pair_for(&there), pair);
    }
    let [there, back] = flow(1001);
    machine.send(3, &there);
    assert_eq!(machine.net.pair_for(&back), 3, "the last one counts");
    // Flows without any sent frame are distributed over the active pairs.
    let mut unknown: Vec<_> = (5000..5100)
        .map(|port| machine.net.pair_for(&flow(port)[1]))
        .collect();
    unknown.sort_unstable();
    unknown.dedup();
    assert_eq!(unknown, [0, 1, 2, 3]);
    assert_eq!(machine.use_pairs(2), 0);
    assert!(machine.net.pair_for(&back) < 2);
    assert_eq!(machine.use_pairs(1), 0);
    assert_eq!(machine.net.pair_for(&back), 0);
    for short in [0, 13, 14, 15, 20, 33, 35] {
        assert!(machine.net.pair_for(&back[..short]) < 4);
    }
}

#[test]
fn queue_pairs_receive_frames_independently() {
    let memory = memory();
    let mut machine = Machine::new(&memory, 2);
    assert_eq!(machine.use_pairs(2), 0);
    let [there, back] = flow(7);
    machine.send(1, &there);
    let pair = machine.net.pair_for(&back);
    assert_eq!(pair, 1);
    let (address, length) = (GuestAddress(BUFFERS), 50);
    for queue in [0, 2] {
        machine.drivers[queue]
            .add(&[], &[Segment { address, length }])
            .unwrap();
        let _ = machine.drivers[queue].publish().unwrap();
    }
    let receive = |machine: &mut Machine<'_>, pair: u16| {
        let queue = &mut machine.queues[usize::from(2 * pair)];
        crate::common::receive(&mut machine.net, pair, queue, &memory, &back, Offload::NONE)
    };
    assert_eq!(receive(&mut machine, 1), RxOutcome::NoBuffers);
    assert_eq!(receive(&mut machine, 0), RxOutcome::NoBuffers);
    machine.drivers[2]
        .add(&[], &[Segment { address, length }])
        .unwrap();
    assert!(machine.drivers[2].publish().unwrap().is_due(), "the kick");
    assert_eq!(receive(&mut machine, 1), RxOutcome::Delivered);
    assert_eq!(receive(&mut machine, 0), RxOutcome::NoBuffers);
    let used = std::iter::from_fn(|| machine.drivers[2].take_used().unwrap());
    assert_eq!(used.map(|used| used.written).collect::<Vec<_>>(), [50, 26]);
}

#[test]
fn state_of_every_queue_pair_is_saved() {
    let memory = memory();
    let mut machine = Machine::new(&memory, 3);
    assert_eq!(machine.use_pairs(3), 0);
    let state = machine.net.pairs_state();
    assert_eq!((state.active, state.others.len()), (3, 2));
    let json = serde_json::to_string(&state).unwrap();
    let mut other = VirtioNet::with_pairs([0; 6], NetFeatures::ALL, 3);
    other
        .restore_pairs(serde_json::from_str(&json).unwrap())
        .unwrap();
    assert_eq!(other.pairs_state(), state);
    assert_eq!((other.active_pairs(), other.control_queue()), (3, 6));

    let mut fewer = VirtioNet::with_pairs([0; 6], NetFeatures::ALL, 2);
    let refused = fewer.restore_pairs(state.clone());
    assert_eq!(refused, Err(InvalidPairs::Count { saved: 3, here: 2 }));
    for active in [0, 4] {
        let refused = other.restore_pairs(PairsState {
            active,
            ..state.clone()
        });
        assert_eq!(refused, Err(InvalidPairs::Active { active }));
    }
    let mut forged = state;
    forged.net.features = NetFeatures(1 << 63);
    assert!(matches!(
        other.restore_pairs(forged.clone()),
        Err(InvalidPairs::Active { active: 3 })
    ));
    forged.active = 1;
    assert!(matches!(
        other.restore_pairs(forged),
        Err(InvalidPairs::Net(_))
    ));
}

#[test]
#[should_panic(expected = "pairs")]
fn creating_device_with_zero_queue_pairs_panics() {
    let _ = VirtioNet::with_pairs(MAC, NetFeatures::ALL, 0);
}
