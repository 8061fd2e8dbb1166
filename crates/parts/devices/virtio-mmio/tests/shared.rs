//! The requirements of virtio 1.3, chapters 2 and 3. Each test runs on MMIO and on PCI.

use virtqueue::features::{
    ACCESS_PLATFORM, EVENT_IDX, INDIRECT_DESC, RING_PACKED, RING_RESET, VERSION_1,
};
use virtqueue::{Chain, Notify, testing};

use crate::driver::*;

#[test]
fn no_buffer_is_consumed_before_driver_ok() {
    for mut machine in Machine::both(false) {
        assert!(machine.negotiate(VERSION_1));
        let mut driver = machine.enable(0, 8, 0x1000);
        assert!(machine.submit(0, &mut driver).is_none());
        assert!(machine.transport().queue(0).is_none());
        machine.transport().configuration_changed();
        assert_eq!(machine.take_interrupt(), 0);
        machine.set(STATUS, LIVE);
        machine.kick(0);
        machine.serve();
        assert_eq!(machine.device().requests.len(), 1);
    }
}

#[test]
fn queue_enabled_after_driver_ok_runs() {
    for layout in [0, RING_PACKED] {
        for mut machine in Machine::both(false) {
            assert!(machine.negotiate(VERSION_1 | layout));
            machine.set(STATUS, LIVE);
            let mut driver = machine.enable(1, 8, 0x1000);
            machine.assert_round_trip(1, &mut driver);
        }
    }
}

#[test]
fn invalid_queue_asks_for_a_reset_with_a_configuration_interrupt() {
    for (register, value) in [(QUEUE_SIZE, 6), (QUEUE_DESC, 8), (QUEUE_DESC_HIGH, 1)] {
        for mut machine in Machine::both(false) {
            assert!(machine.negotiate(VERSION_1));
            machine.set(register, value);
            machine.set(QUEUE_READY, 1);
            let mut driver = machine.enable(1, 8, 0x2000);
            machine.set(STATUS, LIVE);
            assert_eq!(machine.get(STATUS), LIVE | NEEDS_RESET);
            assert_eq!(machine.take_interrupt(), 2);
            machine.assert_round_trip(1, &mut driver);
        }
    }
}

#[test]
fn completions_are_delivered_when_their_queue_fails() {
    for has_flushed in [false, true] {
        for mut machine in Machine::both(false) {
            let [mut driver, _] = machine.start(VERSION_1);
            driver.add(&[], &[testing::segment(0x8000, 8)]).unwrap();
            let _ = driver.publish().unwrap();
            let queue = machine.transport().queue(0).unwrap();
            let head = queue.pop(&mut Chain::new(queue.config())).unwrap();
            queue.complete(head.unwrap(), 3).unwrap();
            if has_flushed {
                assert_eq!(queue.flush(), Ok(Notify::Send));
            }
            machine.transport().after(0, None);
            assert_eq!(machine.take_interrupt(), 3);
            assert_eq!(driver.take_used().unwrap().unwrap().written, 3);
            machine.transport().after(0, None);
            assert_eq!(machine.take_interrupt(), 0, "the failure was reported");
        }
    }
}

#[test]
fn only_offered_features_are_accepted_and_again_after_a_reset() {
    for mut machine in Machine::both(false) {
        assert_eq!(machine.offered(), VERSION_1 | RING_PACKED | 1);
        for select in [2, 1 << 27, u32::MAX] {
            machine.set(DEVICE_FEATURES_SEL, select);
            assert_eq!(machine.get(DEVICE_FEATURES), 0);
        }
        for unoffered in [2, ACCESS_PLATFORM, RING_RESET] {
            assert!(!machine.negotiate(VERSION_1 | unoffered));
            assert_eq!(machine.device().accepted, None);
        }
        for _ in 0..2 {
            assert!(machine.negotiate(VERSION_1 | 1));
            machine.set(DRIVER_FEATURES, 0);
            assert_eq!(machine.transport().negotiated(), VERSION_1 | 1);
            assert_eq!(machine.device().accepted, Some(VERSION_1 | 1));
        }
    }
}

#[test]
fn device_cannot_offer_a_feature_that_the_transport_lacks() {
    for mut machine in Machine::both(false) {
        machine.device().offered = VERSION_1 | ACCESS_PLATFORM | RING_RESET | 1 << 37 | 1 << 41;
        assert_eq!(
            machine.offered(),
            VERSION_1 | INDIRECT_DESC | EVENT_IDX | RING_PACKED
        );
        machine.transport().offer(ACCESS_PLATFORM);
        assert!(!machine.negotiate(VERSION_1));
        assert!(machine.negotiate(VERSION_1 | ACCESS_PLATFORM));
        assert_eq!(machine.device().accepted, Some(VERSION_1 | ACCESS_PLATFORM));
    }
}

#[test]
fn queue_size_is_a_power_of_two_and_zero_for_a_missing_queue() {
    for mut machine in Machine::both(false) {
        for (queue, size) in [(0, 16), (1, 16), (2, 0), (0xffff, 0)] {
            machine.set(QUEUE_SEL, queue);
            assert_eq!(machine.get(QUEUE_SIZE_MAX), size);
        }
    }
}

#[test]
fn enabled_queue_keeps_its_settings() {
    for mut machine in Machine::both(false) {
        assert!(machine.negotiate(VERSION_1));
        let mut driver = machine.enable(0, 8, 0x1000);
        machine.set(QUEUE_DESC, 0x5000);
        machine.set(QUEUE_SIZE, 3);
        machine.set(STATUS, LIVE);
        machine.assert_round_trip(0, &mut driver);
    }
}

#[test]
fn generation_changes_even_if_the_configuration_changes_back() {
    for mut machine in Machine::both(false) {
        let first = machine.get(GENERATION);
        assert_eq!(machine.get(CONFIG), 0x0403_0201, "before FEATURES_OK");
        assert_eq!(machine.get(GENERATION), first);
        machine.device().config[3] = 9;
        assert_eq!(machine.get(CONFIG), 0x0903_0201);
        machine.device().config[3] = 4;
        let second = machine.get(GENERATION);
        assert_ne!(second, first);
        assert_eq!(machine.get(GENERATION), second);
        machine.set(CONFIG, 7);
        assert_ne!(machine.get(GENERATION), second);
    }
}

#[test]
fn reset_clears_the_status_the_queues_and_the_interrupt() {
    for mut machine in Machine::both(true) {
        let [_, mut driver] = machine.start(RESETTABLE);
        machine.submit(1, &mut driver).unwrap().complete(0);
        machine.serve();
        machine.get(STATUS);
        machine.transport().configuration_changed();
        machine.set(STATUS, 0);
        assert_eq!((machine.get(STATUS), machine.take_interrupt()), (0, 0));
        for queue in 0..2 {
            machine.set(QUEUE_SEL, queue);
            let read = [QUEUE_READY, QUEUE_RESET, QUEUE_SIZE_MAX].map(|at| machine.get(at));
            assert_eq!(read, [0, 0, 16]);
        }
        assert!(machine.submit(1, &mut driver).is_none());
    }
}

#[test]
fn reset_is_confirmed_only_after_the_last_request() {
    for mut machine in Machine::both(false) {
        let [_, mut driver] = machine.start(VERSION_1);
        let request = machine.submit(1, &mut driver).unwrap();
        machine.set(STATUS, 0);
        assert_ne!(machine.get(STATUS), 0);
        assert_eq!(machine.unsaved_queue(), Some(1));
        assert!(!machine.negotiate(VERSION_1), "the driver has not waited");
        machine.set(STATUS, 0);
        request.complete(8);
        assert_eq!((machine.get(STATUS), machine.unsaved_queue()), (0, None));
        machine.serve();
        assert!(driver.take_used().unwrap().is_none());
        assert_eq!(machine.take_interrupt(), 0);
        let [mut driver, _] = machine.start(VERSION_1);
        machine.assert_round_trip(0, &mut driver);
    }
}

#[test]
fn reset_waits_for_a_taken_queue_and_drops_its_result() {
    for (register, value) in [(STATUS, 0), (QUEUE_RESET, 1)] {
        for mut machine in Machine::both(true) {
            machine.start(RESETTABLE);
            let queue = machine.transport().take_queue(1).unwrap();
            machine.kick(1);
            assert_eq!(machine.transport().kicked(), 0b10);
            assert_eq!(machine.unsaved_queue(), Some(1));
            machine.set(register, value);
            assert_ne!(machine.get(register), 0);
            (machine.transport()).return_queue(1, queue, Some(Notify::Send));
            assert_eq!((machine.get(register), machine.take_interrupt()), (0, 0));
            assert!(machine.transport().queue(1).is_none());
        }
    }
}

#[test]
fn queue_reset_is_offered_and_obeyed_only_on_request() {
    for has_queue_reset in [false, true] {
        for mut machine in Machine::both(has_queue_reset) {
            assert_eq!(machine.offered() & RING_RESET != 0, has_queue_reset);
            let [_, mut driver] = machine.start(VERSION_1);
            machine.set(QUEUE_RESET, 1);
            machine.assert_round_trip(1, &mut driver);
        }
    }
}

#[test]
fn queue_reset_waits_for_its_own_requests_and_allows_new_settings() {
    for layout in [0, RING_PACKED] {
        for mut machine in Machine::both(true) {
            let [mut other, mut driver] = machine.start(RESETTABLE | layout);
            let _unrelated = machine.submit(0, &mut other).unwrap();
            let request = machine.submit(1, &mut driver).unwrap();
            machine.submit(1, &mut driver).unwrap().complete(0);
            machine.serve();
            machine.take_interrupt();
            driver.take_used().unwrap().unwrap();

            machine.set(QUEUE_RESET, 1);
            let read = [QUEUE_RESET, QUEUE_READY, STATUS].map(|at| machine.get(at));
            assert_eq!(read, [1, 1, LIVE]);
            assert!(machine.submit(1, &mut driver).is_none());
            machine.assert_round_trip(0, &mut other);
            request.complete(8);
            let read = [QUEUE_RESET, QUEUE_READY, QUEUE_SIZE_MAX].map(|at| machine.get(at));
            assert_eq!(read, [0, 0, 16]);
            machine.serve();
            assert!(driver.take_used().unwrap().is_none());
            assert_eq!(machine.take_interrupt(), 0);

            let mut driver = machine.enable(1, 4, 0x3000);
            assert_eq!([QUEUE_RESET, QUEUE_READY].map(|at| machine.get(at)), [0, 1]);
            for _ in 0..9 {
                machine.assert_round_trip(1, &mut driver);
            }
        }
    }
}

#[test]
fn queue_enabled_during_its_reset_starts_afterwards() {
    for mut machine in Machine::both(true) {
        let [_, mut driver] = machine.start(RESETTABLE);
        let request = machine.submit(1, &mut driver).unwrap();
        machine.set(QUEUE_RESET, 1);
        assert_eq!(machine.unsaved_queue(), Some(1));
        let mut driver = machine.enable(1, 4, 0x3000);
        assert!(machine.transport().queue(1).is_none());
        drop(request);
        machine.assert_round_trip(1, &mut driver);
    }
}

#[test]
fn failed_queue_is_saved_as_disabled_and_the_other_is_restored_as_kicked() {
    for machine in &mut Machine::both(true) {
        let [mut driver, _] = machine.start(RESETTABLE);
        drop(machine.submit(0, &mut driver));
        assert_eq!(machine.unsaved_queue(), Some(0));
        machine.drain(0);
        let saved = machine.transport().state().unwrap();
        assert_ne!(saved.status & 0x40, 0, "the device needs a reset");
        assert_eq!(
            (saved.queues[0].is_enabled, saved.queues[0].running),
            (false, None)
        );
        machine.transport().restore(&saved).unwrap();
        assert_eq!(machine.transport().state().unwrap(), saved);
        assert_eq!(machine.transport().take_kicked(), 0b10);
    }
}
