//! Hostile programs that know the stub's code. None may gain access to another page or make its own
//! system call.

use super::*;
use crate::stubs::code::sites;
use crate::stubs::layout::{FIRST_RAM, HEADER, ORDERS, SHARED, STOP, WINDOW};

program!(steal:
    "jmp rbp"
    ".balign 16"
    "mov rax, [0x600000]"
    "mov [0x500000], rax"
    "syscall"
);

program!(vandal: "mov [rbx], rax" "syscall");

program!(forger: "mov [rbx], r12" "jmp rbp");

program!(twice:
    "mov qword ptr [rbx], 31"
    "push 0x2b"
    "push rsp"
    "push 0x302"
    "push 0x33"
    "push rbp"
    "iretq"
    ".balign 64"
    "2: inc qword ptr [0x500000]"
    "jmp 2b"
);

program!(deaf:
    "jmp rbp"
    ".balign 16"
    "2: jmp 2b"
);

/// `SECRET` is the index of a page in the memory file that programs must not access. `WANTED` is
/// the address at which they try to map it.
const SECRET: u64 = 9;
const WANTED: u64 = 0x60_0000;

/// Creates a program that jumps to RBP and, if that returns, copies the secret page to its own.
fn hostile_program() -> Option<Test> {
    let test = Test::new(steal())?;
    test.memory.write_all_at(&[0x77], SECRET * PAGE).unwrap();
    Some(test)
}

/// Sets up the registers for an `mmap` of the secret page. `call` is the system call number, and
/// `from` is the address that the program jumps to in order to make the call.
fn prepare_secret_mmap(test: &mut Test, call: i64, from: u64) {
    let flags = libc::MAP_SHARED | libc::MAP_FIXED;
    let gpr = &mut test.context.gpr;
    gpr[0] = call.unsigned_abs();
    (gpr[7], gpr[6], gpr[2]) = (WANTED, PAGE, 3);
    let file = FIRST_RAM.unsigned_abs().into();
    (gpr[10], gpr[8], gpr[9]) = (flags.unsigned_abs().into(), file, SECRET * PAGE);
    gpr[5] = from;
}

/// Runs the program to its end, skipping its system calls as if they had succeeded. Returns whether
/// it obtained the secret.
fn obtains_secret(test: &mut Test) -> bool {
    test.stub.grace = Duration::from_millis(300);
    for _ in 0..4 {
        match test
            .stub
            .enter(&mut test.context, Duration::from_millis(100))
        {
            Ok(Exit::SystemCall) => test.context.rip = CODE + 16,
            Ok(_) => {}
            Err(_) => {
                assert!(test.stub.enter(&mut test.context, LONG).is_err());
                break;
            }
        }
    }
    test.first_word_of_page(1) == 0x77
}

#[test]
fn program_cannot_use_stub_syscall_sites() {
    let sites = sites();
    let all = [sites.told, sites.ordered, sites.returned];
    // Jump both to each `syscall` instruction and to the address after it, as if the call had been
    // made.
    let places = all.iter().flat_map(|&site| [site - 2, site]);
    for place in places {
        for call in [libc::SYS_mmap, libc::SYS_open, libc::SYS_clone] {
            let Some(mut test) = hostile_program() else {
                return;
            };
            prepare_secret_mmap(&mut test, call, place);
            test.context.gpr[4] = DATA + 0x800;
            assert!(!obtains_secret(&mut test), "call {call} from {place:#x}");
        }
    }
}

#[test]
fn program_cannot_disable_traps() {
    const ARCH_GET_FS: u64 = 0x1003;
    let enable = libc::PR_TSC_ENABLE as u64;
    for (call, option, value) in [
        (
            libc::SYS_arch_prctl,
            crate::stubs::commands::ARCH_SET_CPUID.into(),
            1,
        ),
        (libc::SYS_arch_prctl, ARCH_GET_FS, DATA),
        (libc::SYS_prctl, libc::PR_SET_TSC as u64, enable),
        (libc::SYS_prctl, libc::PR_GET_TSC as u64, DATA),
    ] {
        let Some(mut test) = hostile_program() else {
            return;
        };
        test.context.fs_base = 0x1234;
        prepare_secret_mmap(&mut test, call, sites().ordered - 2);
        (test.context.gpr[7], test.context.gpr[6]) = (option, value);
        let result = test.run();
        assert!(result.is_err(), "{option:#x}: {result:?}");
        assert_eq!(test.first_word_of_page(1), 0);
    }
}

#[test]
fn forged_mmap_kills_stub() {
    let Some(mut test) = hostile_program() else {
        return;
    };
    prepare_secret_mmap(&mut test, libc::SYS_mmap, sites().ordered - 2);
    let result = test.run();
    assert!(matches!(result, Err(StubError::Refused)), "{result:?}");
    assert_eq!(test.first_word_of_page(1), 0);
}

#[test]
fn stub_commands_cannot_be_replayed() {
    let Some(mut test) = hostile_program() else {
        return;
    };
    test.context.rip = CODE + 16;
    // Give the program the secret page at first, and then unmap it, as its kernel might.
    test.stub
        .map(WANTED, PAGE, (0, SECRET * PAGE), WRITE)
        .unwrap();
    assert_eq!(test.run().unwrap(), Exit::SystemCall);
    assert_eq!(test.first_word_of_page(1), 0x77);
    test.memory.write_all_at(&[0], PAGE).unwrap();
    test.stub.unmap(WANTED, PAGE).unwrap();
    // Make the program repeat that `mmap`, with RBX pointing at each command slot in turn.
    for order in 0..4 {
        let Some(mut again) = hostile_program() else {
            return;
        };
        again
            .stub
            .map(WANTED, PAGE, (0, SECRET * PAGE), WRITE)
            .unwrap();
        again.context.rip = CODE + 16;
        assert_eq!(again.run().unwrap(), Exit::SystemCall);
        again.memory.write_all_at(&[0], PAGE).unwrap();
        again.stub.unmap(WANTED, PAGE).unwrap();
        prepare_secret_mmap(&mut again, libc::SYS_mmap, sites().ordered - 2);
        let populated = libc::MAP_SHARED | libc::MAP_FIXED | libc::MAP_POPULATE;
        again.context.gpr[10] = populated.unsigned_abs().into();
        again.context.gpr[3] = WINDOW + ORDERS + order * 64;
        again.context.rip = CODE;
        assert!(!obtains_secret(&mut again), "order {order}");
    }
}

#[test]
fn stub_pages_are_immutable() {
    if Test::new(vandal()).is_none() {
        return;
    }
    let write = |at: u64| {
        let mut test = Test::new(vandal()).expect("there are stubs");
        test.context.gpr[3] = WINDOW + at;
        test.run()
    };
    for at in [0, 0x1000, HEADER, ORDERS] {
        let address = WINDOW + at;
        assert_eq!(write(at).unwrap(), Exit::PageFault { address, error: 7 });
    }
    // The program can write to the stub's status area, but the VMM takes only the program's own
    // registers from there.
    assert_eq!(write(SHARED).unwrap(), Exit::SystemCall);
    assert_eq!(write(SHARED + 8).unwrap(), Exit::SystemCall);
    assert!(!Stub::has_room(WINDOW, PAGE) && !Stub::has_room(WINDOW - PAGE, PAGE));
}

#[test]
fn program_blocking_signals_is_killed() {
    // The program calls `rt_sigreturn` with a forged frame that blocks all signals, and then loops
    // forever.
    kill_deaf_program(true);
    kill_deaf_program(false);
}

fn kill_deaf_program(polls: bool) {
    let Some(mut test) = Test::new(deaf()) else {
        return;
    };
    test.stub.watchdog.take_if(|_| polls);
    let frame = [
        (176, CODE + 16),
        (192, 0x2b_0000_0000_0033),
        (304, u64::MAX),
    ];
    for (at, word) in frame {
        test.memory
            .write_all_at(&word.to_le_bytes(), PAGE + at)
            .unwrap();
    }
    test.context.gpr[0] = libc::SYS_rt_sigreturn.unsigned_abs();
    (test.context.gpr[4], test.context.gpr[5]) = (DATA + 8, sites().returned - 2);
    // With this grace period, only the CPU time limit can kill the program.
    test.stub.grace = Duration::from_secs(3600);
    let limit = Duration::from_millis(1);
    let ends = (0..3).find_map(|_| test.stub.enter(&mut test.context, limit).err());
    assert!(ends.is_some(), "its time is up, and it runs on");
}

/// Makes the program jump to the stub's own stop system call.
fn feigned_stop(test: &mut Test) {
    test.context.gpr[0] = STOP.unsigned_abs();
    test.context.gpr[5] = sites().told - 2;
}

#[test]
fn forged_stop_call_does_not_expose_secret_page() {
    // The program forges the stub's stop call, which does stop it like a real one.
    let Some(mut test) = hostile_program() else {
        return;
    };
    feigned_stop(&mut test);
    assert!(!obtains_secret(&mut test));
}

#[test]
fn program_cannot_run_after_reporting_a_stop() {
    // The program sets TF, so it traps right after its forged stop call, and the stub reports a
    // second stop.
    let Some(mut test) = Test::new(twice()) else {
        return;
    };
    feigned_stop(&mut test);
    test.context.gpr[4] = DATA + 0x800;
    test.context.gpr[3] = WINDOW + SHARED;
    assert!(test.run().is_ok(), "it tells of a system call");
    let limit = Duration::from_millis(20);
    test.context = Context {
        rip: CODE + 64,
        ..Context::default()
    };
    let second = test.stub.enter(&mut test.context, limit);
    assert!(
        matches!(second, Err(StubError::Trespass)),
        "{second:?}, and counted {}",
        test.first_word_of_page(1)
    );
}

#[test]
fn forged_signal_frame_is_rejected() {
    // The program claims that its frame is elsewhere, and reports that it has stopped.
    let Some(mut test) = Test::new(forger()) else {
        return;
    };
    feigned_stop(&mut test);
    (test.context.gpr[3], test.context.gpr[12]) = (WINDOW + SHARED + 8, DATA);
    let result = test.run();
    assert!(matches!(result, Err(StubError::Ended)), "{result:?}");
}
