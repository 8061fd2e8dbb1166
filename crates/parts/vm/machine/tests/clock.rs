//! The guest clock of an engine that tracks the host clock.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use machine::engines::IdleTime;
use machine::network::Wire;
use machine::{Machine, MachineBuilder, Stop, greeting};
use vm_memory::{Bytes, GuestAddress};

const HOUR: Duration = Duration::from_secs(3600);
const POLL_NS: u64 = 1_000_000;

/// A network backend whose polls take longer than the polling interval once guest time reaches
/// [`HOUR`].
#[derive(Default)]
struct SlowBackend {
    polled: u64,
}

impl Wire for SlowBackend {
    fn send(&mut self, _: &[u8], _: u64) {}

    fn advance(&mut self, now: u64, _: &mut VecDeque<Vec<u8>>) {
        self.polled = now;
        let end = Instant::now() + Duration::from_nanos(2 * POLL_NS);
        while Duration::from_nanos(now) > HOUR && Instant::now() < end {}
    }

    fn next_deadline(&self) -> Option<u64> {
        Some(self.polled + POLL_NS)
    }
}

fn builder() -> MachineBuilder {
    Machine::builder(greeting(""))
}

/// Returns how far the clock of a busy guest advances in its first time slice, given an initial
/// `lag`.
fn first_slice(builder: MachineBuilder, lag: Duration) -> Duration {
    let mut machine = builder.build().unwrap();
    let entry = GuestAddress(machine.parts_mut().0.processor().registers().rip);
    // jmp $
    machine.ram().write_slice(&[0xeb, 0xfe], entry).unwrap();
    let (engine, board) = machine.parts_mut();
    engine.set_idle_time(IdleTime::CatchUp);
    engine.track_host_clock(board, HOUR);
    assert_eq!(Duration::from_nanos(board.now()), HOUR);
    engine.advance_clock(lag);
    assert_eq!(engine.run(board, Duration::ZERO), Stop::TimeLimit);
    Duration::from_nanos(board.now()).checked_sub(HOUR).unwrap()
}

#[test]
fn lagging_guest_clock_catches_up_with_host_in_one_slice() {
    let lag = Duration::from_millis(15);
    assert!(first_slice(builder(), lag) >= lag);
}

#[test]
fn guest_clock_catches_up_in_bounded_steps_after_an_hour_long_pause() {
    // Expect one clock step of 16 ms, plus 25,000 instructions of 1 ns each.
    let passed = first_slice(builder(), HOUR);
    assert_eq!(passed, Duration::from_micros(16_025));
}

#[test]
fn slow_device_does_not_starve_a_lagging_guest() {
    let builder = builder().network_to(SlowBackend::default());
    let passed = first_slice(builder, Duration::from_secs(1));
    // The clock jump must be cut short after one slow poll, so that the guest gets to run again.
    assert_eq!(passed, Duration::from_micros(1_025));
}
