//! Tests the device with a simulated driver.

use virtio_balloon::virtqueue::testing::TestRing;
use virtio_balloon::virtqueue::testing::segment;
use virtio_balloon::virtqueue::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use virtio_balloon::virtqueue::{Device, DeviceQueue, DriverQueue, Notify, Segment, testing};
use virtio_balloon::{BalloonFeatures, InvalidState, PAGES_MAX, Statistic, VirtioBalloon};

type Given = Vec<(u64, u64)>;

const INFLATE: u16 = 0;
const DEFLATE: u16 = 1;
const STATISTICS: u16 = 2;

struct Machine<'m> {
    balloon: VirtioBalloon,
    memory: &'m GuestMemoryMmap,
    drivers: Vec<DriverQueue<TestRing<'m>>>,
    queues: Vec<DeviceQueue<TestRing<'m>>>,
}

fn memory() -> GuestMemoryMmap {
    GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 1 << 20), (GuestAddress(4 << 20), 1 << 20)])
        .unwrap()
}

impl<'m> Machine<'m> {
    fn new(memory: &'m GuestMemoryMmap, features: BalloonFeatures) -> Self {
        let mut balloon = VirtioBalloon::new(BalloonFeatures::ALL);
        assert!(balloon.negotiate(features.with(BalloonFeatures::VERSION_1)));
        let bases = (0x1000..).step_by(0x1000).take(5);
        let ends =
            bases.map(|base| testing::driver_and_device(memory, balloon.features().0, 8, base));
        let (drivers, queues) = ends.unzip();
        Self {
            balloon,
            memory,
            drivers,
            queues,
        }
    }

    /// Processes a queue; returns the memory that was given up.
    fn serve(&mut self, queue: u16) -> Given {
        let mut given = Vec::new();
        let mut owner = |start: GuestAddress, length| given.push((start.0, length));
        let served = &mut self.queues[usize::from(queue)];
        let served = served.serve(queue, &mut self.balloon, self.memory, &mut owner, 0);
        let _ = served.unwrap();
        given
    }

    fn name_pages(&mut self, queue: u16, pages: &[u32]) -> Given {
        let bytes: Vec<u8> = pages.iter().flat_map(|page| page.to_le_bytes()).collect();
        let at = 0x8_0000;
        self.memory.write_slice(&bytes, GuestAddress(at)).unwrap();
        self.offer(
            queue,
            &[segment(at, u32::try_from(bytes.len()).unwrap())],
            &[],
        );
        let given = self.serve(queue);
        assert!(self.take_used(queue), "each buffer comes back");
        given
    }

    fn offer(&mut self, queue: u16, readable: &[Segment], writable: &[Segment]) {
        let driver = &mut self.drivers[usize::from(queue)];
        driver.add(readable, writable).unwrap();
        let kicks = driver.publish().unwrap();
        assert_eq!(kicks, Notify::Send, "the device sleeps until it is kicked");
    }

    fn take_used(&mut self, queue: u16) -> bool {
        let driver = &mut self.drivers[usize::from(queue)];
        driver.take_used().unwrap().is_some()
    }
}

const LAYOUTS: [BalloonFeatures; 4] = [
    BalloonFeatures::EVENT_IDX,
    BalloonFeatures::RING_PACKED,
    BalloonFeatures::IN_ORDER,
    BalloonFeatures::INDIRECT_DESC,
];

#[test]
fn pages_are_released_in_ranges() {
    for layout in LAYOUTS {
        let memory = memory();
        let mut machine = Machine::new(&memory, layout);
        let given = machine.name_pages(INFLATE, &[0x50, 0x52, 0x51, 0x60, 0x51, 0x400]);
        let stretches = [(0x5_0000, 0x3000), (0x6_0000, 0x1000), (4 << 20, 0x1000)];
        assert_eq!(given, stretches);
        assert_eq!(machine.name_pages(DEFLATE, &[0x50]), []);
        let counts = *machine.balloon.counts();
        assert_eq!(
            (counts.inflated, counts.deflated, counts.malformed),
            (5, 1, 0)
        );
    }
}

#[test]
fn non_ram_pages_are_not_released() {
    let memory = memory();
    let mut machine = Machine::new(&memory, BalloonFeatures::REPORTING);
    // The last page of the first region, the hole after it, and the end of the address space.
    let given = machine.name_pages(INFLATE, &[0xff, 0x100, 0x101, u32::MAX]);
    assert_eq!(given, [(0xf_f000, 0x1000)]);
    let many = vec![0x60; PAGES_MAX + 1];
    assert_eq!(machine.name_pages(INFLATE, &many), []);
    assert_eq!(machine.balloon.counts().malformed, 2);
    // Partial pages are ignored, as is everything beyond the end of memory.
    let free = [segment(0x9_0800, 0x2000), segment(0xf_f000, 0x2000)];
    machine.offer(2, &[], &free);
    assert_eq!(machine.serve(2), [(0x9_1000, 0x1000)]);
    assert_eq!(machine.balloon.counts().malformed, 3);
}

#[test]
fn free_page_reporting_accepts_both_queue_indices() {
    let (statistics, reporting) = (BalloonFeatures::STATS_VQ, BalloonFeatures::REPORTING);
    // Test both numberings: Linux numbers only the queues in use, while the specification assigns
    // fixed indices.
    for (features, queue) in [
        (reporting, 2),
        (reporting, 4),
        (reporting.with(statistics), 3),
        (reporting.with(statistics), 4),
    ] {
        let memory = memory();
        let mut machine = Machine::new(&memory, features);
        machine.offer(
            queue,
            &[],
            &[segment(0x8_0000, 0x2_0000), segment(4 << 20, 0x1000)],
        );
        assert_eq!(
            machine.serve(queue),
            [(0x8_0000, 0x2_0000), (4 << 20, 0x1000)]
        );
        assert_eq!(machine.balloon.counts().reported, 0x2_1000);
    }
}

#[test]
fn free_pages_with_nonzero_poison_value_are_not_released() {
    let memory = memory();
    let poison = BalloonFeatures::REPORTING.with(BalloonFeatures::PAGE_POISON);
    let mut machine = Machine::new(&memory, poison);
    machine.balloon.write_config(12, &[0xaa; 4]);
    machine.offer(2, &[], &[segment(0x8_0000, 0x2000)]);
    assert_eq!(machine.serve(2), []);
    machine.balloon.write_config(12, &[0; 4]);
    machine.offer(2, &[], &[segment(0x8_0000, 0x2000)]);
    assert_eq!(machine.serve(2), [(0x8_0000, 0x2000)]);
}

#[test]
fn statistics_arrive_on_request() {
    for layout in LAYOUTS {
        let memory = memory();
        let mut machine = Machine::new(&memory, layout.with(BalloonFeatures::STATS_VQ));
        let say = |machine: &mut Machine<'_>, free: u64| {
            // Put an entry with an unknown tag first, which the device must skip.
            let mut bytes = [&999_u16.to_le_bytes()[..], &[7; 8]].concat();
            bytes.extend([&4_u16.to_le_bytes()[..], &free.to_le_bytes()].concat());
            machine
                .memory
                .write_slice(&bytes, GuestAddress(0x8_0000))
                .unwrap();
            machine.offer(STATISTICS, &[segment(0x8_0000, 20)], &[]);
        };
        let free = |machine: &Machine<'_>| {
            let latest = machine.balloon.statistics()?;
            assert_eq!(latest.get(Statistic::Total), None);
            latest.get(Statistic::Free)
        };
        // Queue the first statistics without a kick. Linux queues them before the device is
        // running, so its kick is lost.
        say(&mut machine, 5 << 20);
        assert_eq!(free(&machine), None);
        let nobody = |_: GuestAddress, _: u64| {};
        for megabytes in 6..20 {
            assert_eq!(machine.balloon.wants(&nobody), 0);
            machine.balloon.ask_statistics();
            assert_eq!(machine.balloon.wants(&nobody), 1 << STATISTICS);
            // The queue must be saveable: no chain is in flight while the statistics buffer waits
            // in it.
            assert!(machine.queues[2].state().is_ok());
            machine.serve(STATISTICS);
            assert_eq!(free(&machine), Some((megabytes - 1) << 20), "the latest");
            assert!(machine.balloon.awaits_statistics());
            assert!(machine.take_used(STATISTICS));
            assert_eq!(machine.balloon.wants(&nobody), 0, "it is the driver's turn");
            say(&mut machine, megabytes << 20);
            machine.serve(STATISTICS);
            assert_eq!(free(&machine), Some(megabytes << 20));
            assert!(
                !machine.take_used(STATISTICS),
                "the device keeps the buffer"
            );
            assert!(!machine.balloon.awaits_statistics());
        }
    }
}

#[test]
fn driver_reads_target_and_writes_actual() {
    let mut balloon = VirtioBalloon::new(BalloonFeatures::ALL);
    balloon.set_target((3 << 20) + 5);
    assert!(Device::<fn(GuestAddress, u64)>::take_configuration_change(
        &mut balloon
    ));
    assert!(!Device::<fn(GuestAddress, u64)>::take_configuration_change(
        &mut balloon
    ));
    // The target can only be changed by the host.
    balloon.write_config(0, &[0xff; 4]);
    balloon.write_config(4, &[0, 1, 0, 0]);
    balloon.write_config(u64::MAX, &[1, 2]);
    let mut config = [7; 18];
    balloon.read_config(0, &mut config);
    assert_eq!(
        config,
        [0, 3, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]
    );
    assert_eq!((balloon.target(), balloon.actual()), (3 << 20, 1 << 20));
    balloon.reset();
    assert_eq!((balloon.target(), balloon.actual()), (3 << 20, 0));
    balloon.set_target(u64::MAX);
    assert_eq!(balloon.target(), u64::from(u32::MAX) * 4096);
}

#[test]
fn restore_resumes_and_rejects_forged_state() {
    let memory = memory();
    let mut machine = Machine::new(&memory, BalloonFeatures::REPORTING);
    machine.balloon.set_target(1 << 20);
    let state = machine.balloon.state();
    let json = serde_json::to_string(&state).unwrap();
    let mut other = VirtioBalloon::new(BalloonFeatures::ALL);
    other.restore(serde_json::from_str(&json).unwrap()).unwrap();
    assert_eq!((other.state(), other.target()), (state, 1 << 20));
    let mut simple = VirtioBalloon::new(BalloonFeatures::VERSION_1);
    let BalloonFeatures(features) = machine.balloon.features();
    assert_eq!(
        simple.restore(state),
        Err(InvalidState::Features { features })
    );
    assert_eq!(simple.target(), 0);
}
