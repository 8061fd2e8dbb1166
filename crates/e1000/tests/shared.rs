//! Tests of `SharedE1000`'s wakeups and interrupts, and of restoring with a different clock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use crate::backend::Echo;
use crate::common::registers::*;
use crate::common::{
    EOP, IDE, Machine, RING_SIZE, RS, RX_BUFFERS, TX_BUFFERS, TX_RING, frame, legacy,
};
use e1000::vm_device::bus::{MmioAddress, PioAddress};
use e1000::vm_device::{DeviceMmio, DevicePio};
use e1000::vm_memory::{Bytes, GuestAddress};
use e1000::{Compat, E1000, FrameQueues, Host, SharedE1000};

struct TestHost {
    now: AtomicU64,
    wake: Sender<()>,
    irq: Sender<bool>,
}

impl Host for TestHost {
    fn now(&self) -> u64 {
        self.now.load(Ordering::Relaxed)
    }

    fn wake(&self) {
        let _ = self.wake.send(());
    }

    fn set_interrupt(&self, level: bool) {
        let _ = self.irq.send(level);
    }
}

type Nic = SharedE1000<TestHost>;

fn shared_nic(nic: E1000) -> (Nic, Receiver<()>, Receiver<bool>) {
    let ((wake, wakeups), (irq, levels)) = (channel(), channel());
    let now = AtomicU64::new(0);
    (Nic::new(nic, TestHost { now, wake, irq }), wakeups, levels)
}

fn set(nic: &Nic, register: u32, value: u32) {
    nic.mmio_write(MmioAddress(0), register.into(), &value.to_le_bytes());
}

fn read_icr(nic: &Nic) -> u32 {
    let mut bytes = [0; 4];
    nic.mmio_read(MmioAddress(0), ICR.into(), &mut bytes);
    u32::from_le_bytes(bytes)
}

#[test]
fn resample_signals_only_an_asserted_line() {
    let (nic, wakeups, levels) = shared_nic(Machine::new(Compat::Datasheet).nic);
    set(&nic, IMS, ICR_LSC);
    nic.with(|nic| nic.set_link_up(false));
    set(&nic, ICS, ICR_LSC);
    assert!(levels.try_iter().eq([true]));
    nic.resample();
    assert!(levels.try_iter().eq([true]));
    nic.pio_write(PioAddress(0), 0, &ICR.to_le_bytes());
    nic.pio_read(PioAddress(0), 4, &mut [0; 4]);
    nic.resample();
    assert!(levels.try_iter().eq([false]));
    assert_eq!(wakeups.try_iter().count(), 0);
}

#[test]
fn wakes_once_when_a_blocked_frame_fits() {
    let machine = Machine::new(Compat::Datasheet);
    let (nic, wakeups, _) = shared_nic(machine.nic);
    let mut network = FrameQueues::new(0);
    network.incoming.resize(8, frame(60));
    assert!(nic.poll(&machine.memory, &mut network).rx_blocked);
    for (tail, expected) in [(7, 0), (0, 1), (1, 0)] {
        set(&nic, RDT, tail);
        assert_eq!(wakeups.try_iter().count(), expected);
    }
    assert!(!nic.poll(&machine.memory, &mut network).rx_blocked);
    assert_eq!(nic.with(|nic| nic.counters().rx_frames), 8);
}

#[test]
fn frames_wait_for_bus_mastering_and_for_the_backend_without_wakeups() {
    let mut machine = Machine::new(Compat::Datasheet);
    machine.submit(&[legacy(TX_BUFFERS, 60, EOP); 2]);
    let (nic, wakeups, _) = shared_nic(machine.nic);
    assert_eq!(wakeups.try_iter().count(), 1, "work from before");
    let mut network = FrameQueues::new(1);
    network.incoming.push_back(frame(60));
    nic.set_bus_master(false);
    assert!(nic.poll(&machine.memory, &mut network).rx_blocked);
    assert_eq!((network.sent.len(), wakeups.try_iter().count()), (0, 0));
    nic.set_bus_master(true);
    assert_eq!(wakeups.try_iter().count(), 1);
    assert!(nic.poll(&machine.memory, &mut network).tx_blocked);
    set(&nic, TDT, 3);
    assert_eq!((network.sent.len(), wakeups.try_iter().count()), (1, 0));
    set(&nic, TDH, 0);
    assert_eq!(wakeups.try_iter().count(), 1, "the blocked frame is gone");
}

#[test]
fn throttled_interrupt_arrives_after_the_clock_restarts() {
    let mut machine = Machine::new(Compat::Datasheet);
    machine.nic.advance(1 << 40);
    for (register, value) in [(ITR, 4), (IMS, ICR_LSC), (ICS, ICR_LSC)] {
        machine.set(register, value);
    }
    let (nic, wakeups, levels) = shared_nic(E1000::try_from(machine.nic.state()).unwrap());
    read_icr(&nic);
    set(&nic, ICS, ICR_LSC);
    assert!(levels.try_iter().eq([true, false]));
    assert_eq!(wakeups.try_iter().count(), 1, "a new deadline");
    for (now, timeout, level) in [(24, Some(1000), None), (1024, None, Some(true))] {
        nic.host().now.store(now, Ordering::Relaxed);
        let status = nic.poll(&machine.memory, &mut Echo(None));
        assert_eq!(status.timeout, timeout.map(Duration::from_nanos));
        assert!(levels.try_iter().eq(level));
        assert_eq!(wakeups.try_iter().count(), 0);
    }
}

#[test]
fn restore_keeps_the_remaining_time_of_every_timer() {
    let state_at = |now| {
        let mut machine = Machine::new(Compat::Datasheet);
        machine.nic.advance(now);
        for (register, value) in [RDTR, RADV, TIDV, TADV, ITR].into_iter().zip(1..) {
            machine.set(register, value);
        }
        machine.set(IMS, ICR_TXQE);
        machine.receive(&frame(60));
        machine.send(&[legacy(TX_BUFFERS, 60, EOP | RS | IDE)]);
        // Restarts auto-negotiation.
        machine.set(MDIC, 0x0420_1340);
        machine.nic.state()
    };
    for now in [0, 7, 1 << 50] {
        let restored = E1000::restore(state_at(1 << 40), now).unwrap();
        assert_eq!(restored.state(), state_at(now));
    }
}

#[test]
fn threads_lose_no_wakeup_or_interrupt() {
    /// Turns a hang into a failure.
    const TIMEOUT: Duration = Duration::from_secs(120);
    const ROUNDS: u32 = 500;
    let machine = Machine::new(Compat::Datasheet);
    machine.write_buffer(&frame(60));
    let (nic, wakeups, levels) = shared_nic(machine.nic);
    let (nic, memory) = (&nic, &machine.memory);
    set(nic, IMS, ICR_RXT0);
    set(nic, RDT, 0);
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let mut echo = Echo(None);
            while nic.with(|nic| nic.counters().rx_frames) < ROUNDS.into() {
                wakeups.recv_timeout(TIMEOUT).unwrap();
                assert_eq!(nic.poll(memory, &mut echo).timeout, None);
            }
        });
        for round in 0..ROUNDS {
            let slot = u64::from(round % RING_SIZE);
            memory
                .write_obj(round, GuestAddress(TX_BUFFERS + 20))
                .unwrap();
            let descriptor = legacy(TX_BUFFERS, 60, EOP);
            memory
                .write_obj(descriptor, GuestAddress(TX_RING + 16 * slot))
                .unwrap();
            // TDT is written first, so the echoed frame may arrive before a receive buffer is
            // available.
            set(nic, TDT, (round + 1) % RING_SIZE);
            set(nic, RDT, (round + 1) % RING_SIZE);
            while !levels.recv_timeout(TIMEOUT).unwrap() {}
            assert_ne!(read_icr(nic) & ICR_RXT0, 0);
            let payload = GuestAddress(RX_BUFFERS + 0x1000 * slot + 20);
            assert_eq!(memory.read_obj::<u32>(payload).unwrap(), round);
        }
    });
}
