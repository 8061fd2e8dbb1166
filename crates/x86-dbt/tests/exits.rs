//! Each reason to end a run has its own exit, and none hides another.

use iced_x86::code_asm::*;
use x86_dbt::ExitReason;
use x86_dbt::debug::{StopReason, WatchKind, WatchedAddress, Watchpoint};

use crate::common::{CODE, Guest};

/// A guest whose first instruction reads and writes watched memory, before a breakpoint.
pub(crate) fn watched_increment() -> (Guest, [StopReason; 3]) {
    let mut guest = Guest::long_mode(|a| {
        a.inc(byte_ptr(rbx)).unwrap();
        a.hlt().unwrap();
    });
    let mut registers = guest.cpu.registers();
    registers.gpr[3] = 0x5000;
    guest.cpu.set_registers(&registers);
    let debugger = guest.cpu.debug_mut();
    debugger.add_watchpoint(Watchpoint {
        start: WatchedAddress::Physical(0x5000),
        length: 1,
        kind: WatchKind::ReadWrite,
    });
    debugger.add_breakpoint(CODE + 2);
    let access = |write| StopReason::Watch {
        linear: 0x5000,
        gpa: 0x5000,
        length: 1,
        write,
    };
    (
        guest,
        [access(false), access(true), StopReason::Address(CODE + 2)],
    )
}

#[test]
fn coinciding_events_are_all_reported_before_the_guest_continues() {
    for budget in [1, 100] {
        let (mut guest, events) = watched_increment();
        for event in events {
            assert_eq!(guest.run_for(budget), ExitReason::Debug(event));
            assert_eq!(guest.cpu.ticks(), 1);
        }
        assert_eq!(guest.run(), ExitReason::Halt);
    }
}

#[test]
fn a_kick_outlasts_other_exits() {
    let (mut guest, events) = watched_increment();
    guest.run();
    guest.cpu.kicker().kick();
    let expected = [
        ExitReason::Debug(events[1]),
        ExitReason::Debug(events[2]),
        ExitReason::Kicked,
        ExitReason::Halt,
    ];
    assert_eq!(expected.map(|_| guest.run()), expected);
}

#[test]
fn restore_discards_pending_exits() {
    let (mut guest, events) = watched_increment();
    let saved = guest.cpu.save();
    guest.run();
    guest.cpu.restore(&saved).unwrap();
    assert_eq!(
        guest.cpu.resume(&mut x86_dbt::Isolated, 100),
        ExitReason::Debug(events[0])
    );
}

#[test]
fn pause_is_reported_at_the_end_of_the_budget() {
    let mut guest = Guest::long_mode(|a| a.pause().unwrap());
    guest.cpu.vmm_mut().set_pause_exit(true);
    assert_eq!(guest.run_for(1), ExitReason::Pause);
}
