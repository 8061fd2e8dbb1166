//! The guest clock of an engine that tracks the host clock.

use std::time::Duration;

use machine::{IdleTime, Machine, Stop, greeting};
use vm_memory::{Bytes, GuestAddress};

const HOUR: Duration = Duration::from_secs(3600);

/// The guest time of one time slice in a busy guest whose clock has this `lag`.
fn first_slice(lag: Duration) -> Duration {
    let mut machine = Machine::builder(greeting("")).build().unwrap();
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
fn busy_guest_catches_up_in_one_slice() {
    let lag = Duration::from_millis(15);
    assert!(first_slice(lag) >= lag);
}

#[test]
fn pause_of_an_hour_is_caught_up_in_steps() {
    // One step, and 25,000 instructions of 1 ns.
    assert_eq!(first_slice(HOUR), Duration::from_micros(16_025));
}
