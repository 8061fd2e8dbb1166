//! Stubs that the host suspends and resumes, as `docker pause` does.

use super::*;
use crate::stubs::code::sites;
use crate::stubs::layout::STOP;

program!(counter: "inc rbx" "mov rdx, [0x500000]" "syscall");

// On its first run only, this program repeats the stub's stop call. That imitates the host
// restarting the call after it has lost the response.
program!(restarted:
    "bts dword ptr [0x500000], 0"
    "jc 2f"
    "jmp rbp"
    "2: inc rbx"
    "syscall"
);

#[test]
fn restarted_stop_syscall_is_not_reported_as_a_guest_exit() {
    let Some(mut test) = Test::new(restarted()) else {
        return;
    };
    test.context.gpr[0] = STOP.unsigned_abs();
    test.context.gpr[5] = sites().told - 2;
    assert_eq!(test.run().unwrap(), Exit::SystemCall);
    assert_eq!(test.context.gpr[3], 1);
}

#[test]
fn stopping_and_continuing_the_stub_loses_no_guest_entry_or_mapping() {
    let Some(mut test) = Test::new(counter()) else {
        return;
    };
    test.memory.write_all_at(&[1], 2 * PAGE).unwrap();
    let process = test.stub.process.remote();
    for round in 1..=20_000 {
        let page = round % 2;
        let backing = (0, (1 + page) * PAGE);
        test.stub.map(DATA, PAGE, backing, READ).unwrap();
        process.signal(libc::SIGSTOP);
        process.signal(libc::SIGCONT);
        // Vary the delay, so that some responses coincide with the stub's wakeup.
        (0..round % 500).for_each(|_| std::hint::spin_loop());
        if round % 3 == 0 {
            assert!(test.stub.settle().unwrap());
        }
        test.context.rip = CODE;
        let exit = test.run().unwrap();
        let [_, _, rdx, rbx, ..] = test.context.gpr;
        assert_eq!((exit, rbx, rdx), (Exit::SystemCall, round, page));
    }
}
