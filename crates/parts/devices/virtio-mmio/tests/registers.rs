//! The requirements of virtio 1.3, 4.2, and the saved state.

use virtio_mmio::{InvalidState, VirtioMmio, VirtioMmioState, WriteOutcome};
use virtqueue::features::{ACCESS_PLATFORM, RING_RESET, VERSION_1};
use virtqueue::{Device, HostRing, Identity, Notify, testing, transport};

use crate::driver::*;

fn read(machine: &mut Machine, offset: u64, length: usize) -> u64 {
    let ((mmio, device), mut bytes) = (machine.mmio(), [0; 8]);
    mmio.read(offset, &mut bytes[..length], device);
    u64::from_le_bytes(bytes)
}

fn write(machine: &mut Machine, offset: u64, data: &[u8]) {
    let (mmio, device) = machine.mmio();
    machine.outcome = mmio.write(offset, data, device);
}

/// Returns the level of the line, and whether there was an edge.
fn interrupt(machine: &mut Machine) -> (bool, bool) {
    let mut has_edge = false;
    (machine.mmio().0.interrupt(|| has_edge = true), has_edge)
}

#[test]
fn device_identifies_itself_and_has_no_shared_memory() {
    let machine = &mut Machine::on_mmio();
    assert_eq!(
        [0, 4, 8].map(|at| read(machine, at, 4)),
        [0x7472_6976, 2, 42]
    );
    for offset in [0xb0, 0xb4, 0xb8, 0xbc] {
        assert_eq!(read(machine, offset, 4), 0xffff_ffff);
    }
    assert_eq!(machine.mmio().0.length(), 0x104);
}

#[test]
fn translated_device_offers_access_platform() {
    let Machine { server, memory, .. } = Machine::on_mmio();
    let ring = |config: &_| HostRing::new(config, &*memory);
    let mut mmio = VirtioMmio::new(server.device.identity(), ring).translated();
    mmio.transport_mut().device_feature_select = 1;
    let offered = mmio.transport_mut().device_features(&server);
    assert_ne!(u64::from(offered) << 32 & ACCESS_PLATFORM, 0);
}

#[test]
fn only_the_configuration_allows_narrow_accesses() {
    let machine = &mut Machine::on_mmio();
    machine.start(VERSION_1);
    write(machine, 0x70, &[0]);
    write(machine, 0x70, &[0; 8]);
    write(machine, 0x70, &[0, 1, 0, 0]);
    assert_eq!((machine.get(STATUS), read(machine, 0, 2)), (LIVE, 0));
    write(machine, 0x101, &[9]);
    assert_eq!(read(machine, 0x101, 2), 0x0309);
}

#[test]
fn values_beyond_16_bits_are_not_truncated() {
    let machine = &mut Machine::on_mmio();
    assert!(machine.negotiate(VERSION_1));
    machine.set(QUEUE_SEL, 0x1_0000);
    assert_eq!(machine.get(QUEUE_SIZE_MAX), 0);
    machine.set(QUEUE_SEL, 0);
    machine.set(QUEUE_SIZE, 0x1_0008);
    machine.set(QUEUE_READY, 1);
    machine.set(STATUS, LIVE);
    assert_eq!(machine.get(STATUS), LIVE | NEEDS_RESET);
}

#[test]
fn each_event_is_presented_until_it_is_acknowledged() {
    let machine = &mut Machine::on_mmio();
    machine.start(VERSION_1);
    assert_eq!(interrupt(machine), (false, false));
    machine.transport().after(0, Some(Notify::Send));
    assert_eq!([0; 2].map(|_| machine.get(INTERRUPT_STATUS)), [1, 1]);
    assert_eq!(interrupt(machine), (true, true));
    assert_eq!(interrupt(machine), (true, false));
    machine.transport().configuration_changed();
    write(machine, 0x64, &[1, 0, 0, 0]);
    assert_eq!(interrupt(machine), (true, true));
    assert_eq!(machine.get(INTERRUPT_STATUS), 2);
    write(machine, 0x64, &[2, 0, 0, 0]);
    assert_eq!(interrupt(machine), (false, false));
}

#[test]
fn write_of_zero_holds_the_vcpu_while_requests_are_in_flight() {
    for register in [STATUS, QUEUE_READY] {
        let machine = &mut Machine::on_mmio();
        let [_, mut driver] = machine.start(VERSION_1);
        let request = machine.submit(1, &mut driver).unwrap();
        machine.set(register, 0);
        assert_eq!(machine.outcome, WriteOutcome::Resetting);
        machine.kick(0);
        assert_eq!(machine.outcome, WriteOutcome::Done, "another vCPU");
        let (mmio, device) = machine.mmio();
        assert!(mmio.transport_mut().poll_resets(device));
        drop(request);
        assert!(!mmio.transport_mut().poll_resets(device));
        assert_eq!(machine.get(register), 0);
    }
}

#[test]
fn queue_is_not_accessed_while_it_is_not_ready() {
    let machine = &mut Machine::on_mmio();
    let [mut other, mut driver] = machine.start(VERSION_1);
    machine.set(QUEUE_READY, 0);
    assert_eq!(machine.outcome, WriteOutcome::Done);
    assert!(machine.submit(1, &mut driver).is_none());
    machine.assert_round_trip(0, &mut other);
    let mut driver = machine.enable(1, 8, 0x3000);
    machine.assert_round_trip(1, &mut driver);
}

#[test]
fn device_that_cannot_reset_a_queue_needs_a_reset_after_a_stop() {
    let machine = &mut Machine::on_mmio();
    machine.device().can_reset_queues = false;
    machine.start(VERSION_1);
    machine.set(DEVICE_FEATURES_SEL, 1);
    let (mmio, server) = machine.mmio();
    let offered = mmio.transport_mut().device_features(server);
    assert_eq!(u64::from(offered) << 32 & RING_RESET, 0);
    for ready in [0, 1] {
        let outcome = mmio.write(0x44, &[ready, 0, 0, 0], server);
        assert_eq!(outcome, WriteOutcome::Done);
        assert!(mmio.transport_mut().queue(1).is_none());
    }
    assert_eq!(machine.get(STATUS), LIVE | NEEDS_RESET);
}

#[test]
fn restored_device_serves_a_missed_kick_and_repeats_its_interrupt() {
    let machine = &mut Machine::on_mmio();
    let [mut driver, _] = machine.start(RESETTABLE);
    machine.submit(0, &mut driver).unwrap().complete(1);
    machine.serve();
    assert_eq!(interrupt(machine), (true, true));
    driver.take_used().unwrap().unwrap();
    let buffer = testing::segment(0x8000, 8);
    driver.add(&[], &[buffer]).unwrap();
    let _ = driver.publish().unwrap();
    let text = serde_json::to_string(&machine.mmio().0.state().unwrap()).unwrap();

    let twin = &mut Machine::new(false, true, machine.memory.clone());
    let saved = serde_json::from_str(&text).unwrap();
    twin.mmio().0.restore(&saved).unwrap();
    assert_eq!((interrupt(twin), twin.get(STATUS)), ((true, true), LIVE));
    twin.serve();
    twin.device().requests.pop().unwrap().complete(2);
    twin.serve();
    assert_eq!(driver.take_used().unwrap().unwrap().written, 2);
}

#[test]
fn invalid_states_are_rejected_without_effect() {
    let machine = &mut Machine::on_mmio();
    machine.start(RESETTABLE);
    let saved = machine.mmio().0.state().unwrap();
    let refused = |has_queue_reset, change: fn(&mut VirtioMmioState)| {
        let mut state = saved.clone();
        change(&mut state);
        let mut twin = Machine::new(false, has_queue_reset, machine.memory.clone());
        let before = twin.mmio().0.state();
        let error = twin.mmio().0.restore(&state).unwrap_err();
        assert_eq!(twin.mmio().0.state(), before);
        error
    };
    assert_eq!(
        refused(false, |_| ()),
        transport::InvalidState::QueueReset.into()
    );
    let error = refused(true, |state| state.interrupt_status = 4);
    assert_eq!(error, InvalidState::InterruptStatus(4));
    let error = refused(true, |state| state.transport.features |= ACCESS_PLATFORM);
    assert_eq!(error, InvalidState::AccessPlatform);
    let error = refused(true, |state| state.transport.status = 0xb);
    assert_eq!(error, InvalidState::Running(0));
    let error = refused(true, |state| state.transport.queues[1].settings.size = 4);
    assert_eq!(error, InvalidState::Running(1));
    let error = refused(true, |state| state.transport.notifications = 8);
    assert_eq!(error, transport::InvalidState::Pending.into());
    let error = refused(true, |state| state.transport.queues.truncate(1));
    assert_eq!(
        error,
        transport::InvalidState::Queues { given: 1, own: 2 }.into()
    );
    let error = refused(true, |state| {
        state.transport.queues[1]
            .running
            .as_mut()
            .unwrap()
            .next_used = 1;
    });
    assert_eq!(error.to_string(), "queue 1 cannot be restored");
}

#[test]
fn every_state_after_random_accesses_can_be_restored() {
    let machine = &mut Machine::on_mmio();
    let twin = &mut Machine::new(false, true, machine.memory.clone());
    let mut random = 0x9e37_79b9_7f4a_7c15_u64;
    let mut next = |bound: u64| seeded_rng::xorshift64(&mut random) % bound;
    for round in 0..50_000 {
        if round % 200 == 0 {
            machine.start(RESETTABLE);
        }
        let (offset, length) = match next(8) {
            0 => (next(0x200), usize::try_from(next(9)).unwrap()),
            _ => (4 * next(0x42), 4),
        };
        let value = (next(u64::MAX) >> [0, 60, 63][round % 3]).to_le_bytes();
        match next(4) {
            0 => _ = read(machine, offset, length),
            _ => write(machine, offset, &value[..length]),
        }
        let state = machine.mmio().0.state().unwrap();
        twin.mmio().0.restore(&state).unwrap();
    }
}

#[test]
fn last_of_1024_queues_exists() {
    let memory = testing::memory(0x1000);
    let identity = Identity {
        device_type: 2,
        class: [1, 0, 0],
        queues: 1024,
        queue_size: 256,
        config_length: 60,
    };
    let mut mmio = VirtioMmio::new(identity, |config| HostRing::new(config, &memory));
    for (queue, exists) in [(63, true), (1023, true), (1024, false)] {
        mmio.transport_mut().queue_select = queue;
        assert_eq!(mmio.transport_mut().settings().is_some(), exists);
    }
}
