//! The daemon under the message orders of QEMU, Cloud Hypervisor and Firecracker, without a VM.

mod guest;
mod vmm;

use seeded_rng::splitmix64;
use virtqueue::features::{EVENT_IDX, IN_ORDER, RING_PACKED};

use guest::WORKERS;
use vmm::{Order, Vmm};

const ORDERS: [Order; 4] = [
    Order::Qemu,
    Order::CloudHypervisor,
    Order::CloudHypervisorWithoutState,
    Order::Firecracker,
];

#[derive(Clone, Copy, Debug)]
enum Event {
    Kill,
    Restart,
    Pause,
    HotPlug,
    Migration,
}

/// Gives requests to most of the idle workers.
fn add_requests(vmm: &mut Vmm, state: &mut u64) {
    for worker in 0..WORKERS {
        let choice = splitmix64(state) % 5;
        if choice > 0 && vmm.guest.is_idle(worker) {
            vmm.guest.add(worker, choice > 2);
        }
    }
    vmm.guest.publish();
}

fn run(order: Order, seed: u64) {
    let mut state = seed;
    // Only QEMU offers packed rings.
    let rings: &[u64] = match order {
        Order::Qemu => &[EVENT_IDX, RING_PACKED | EVENT_IDX, 0, IN_ORDER, RING_PACKED],
        _ => &[EVENT_IDX, 0, IN_ORDER | EVENT_IDX],
    };
    let features = rings[usize::try_from(seed).unwrap() % rings.len()];
    let kinds: &[Event] = match order {
        Order::Firecracker => &[Event::Kill, Event::Restart],
        _ => &[
            Event::Kill,
            Event::Kill,
            Event::Restart,
            Event::Pause,
            Event::HotPlug,
            Event::Migration,
        ],
    };
    let mut events = kinds.repeat(2);
    events.sort_by_cached_key(|_| splitmix64(&mut state));
    let max_delay_ms = if seed % 4 == 3 { 0 } else { 8 };
    eprintln!("{order:?}, seed {seed}: features {features:#x}, {events:?}");

    let mut vmm = Vmm::new(order, features, max_delay_ms);
    add_requests(&mut vmm, &mut state);
    vmm.start_daemon();
    for event in events {
        for _ in 0..splitmix64(&mut state) % 12 {
            add_requests(&mut vmm, &mut state);
            if vmm.guest.in_flight() > 0 {
                vmm.guest.wait();
            }
        }
        match event {
            Event::Kill | Event::Restart => {
                match event {
                    Event::Restart => vmm.disconnect(),
                    _ => vmm.kill_daemon(),
                }
                while vmm.guest.take_used().is_some() {}
                add_requests(&mut vmm, &mut state);
                vmm.start_daemon();
            }
            Event::Pause => {
                vmm.pause();
                let memory = vmm.memory();
                vmm.synchronize();
                assert!(memory == vmm.memory(), "a paused VM's memory changed");
                vmm.resume();
            }
            Event::HotPlug => vmm.plug_memory(),
            Event::Migration => vmm.migrate(),
        }
    }
    vmm.finish();
}

#[test]
fn data_survives_kills_restarts_pauses_hot_plug_and_migrations() {
    for seed in 0..test_support::sized(3, 100) {
        ORDERS.into_iter().for_each(|order| run(order, seed));
    }
}

#[test]
fn kill_does_not_repeat_a_write_that_has_overtaken_another() {
    for order in [Order::Qemu, Order::CloudHypervisor] {
        // The first request takes four times as long as the second.
        let mut vmm = Vmm::new(order, 0, 200);
        vmm.guest.add(0, true);
        vmm.guest.add(1, true);
        vmm.guest.publish();
        vmm.start_daemon();
        vmm.guest.wait();
        vmm.kill_daemon();
        vmm.start_daemon();
        vmm.finish();
    }
}

#[test]
fn no_slow_read_follows_the_last_copy_of_a_migration() {
    for order in [Order::CloudHypervisor, Order::CloudHypervisorWithoutState] {
        let mut vmm = Vmm::new(order, 0, 200);
        vmm.guest.add(0, false);
        vmm.guest.add(1, false);
        vmm.guest.publish();
        vmm.start_daemon();
        vmm.guest.wait();
        vmm.migrate();
        vmm.finish();
    }
}
