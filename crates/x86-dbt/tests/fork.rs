//! Tests that parent and child are independent after `fork`.

#![expect(unsafe_code, reason = "`fork` has no safe interface")]

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Barrier;

use iced_x86::code_asm::*;
use x86_dbt::emulator::{Emulator, Mode, Protection};
use x86_dbt::jit::TranslationStore;
use x86_dbt::{Clock, ExitReason, InterruptSource, Mmio, PortIo};

use crate::common::{CODE, Guest, assembled};

fn fork() -> libc::pid_t {
    // SAFETY: the child runs only guests of this thread, and ends in `exit`.
    let child = unsafe { libc::fork() };
    assert!(child >= 0);
    child
}

fn exit(is_right: bool) -> ! {
    // SAFETY: the call has no preconditions.
    unsafe { libc::_exit((!is_right).into()) }
}

fn spawn(body: impl FnOnce()) -> libc::pid_t {
    match fork() {
        0 => exit(catch_unwind(AssertUnwindSafe(body)).is_ok()),
        child => child,
    }
}

fn join(child: libc::pid_t) {
    let mut status = 0;
    // SAFETY: the call only writes `status`.
    assert_eq!(unsafe { libc::waitpid(child, &raw mut status, 0) }, child);
    assert_eq!(status, 0);
}

/// Returns an emulator with a function at `CODE` that has one path for each input below 8.
fn emulator() -> Emulator<'static> {
    let code = assembled(64, CODE, |a| {
        for input in 0..8 {
            let mut other = a.create_label();
            a.cmp(edi, input).unwrap();
            a.jne(other).unwrap();
            a.mov(eax, 100 + input).unwrap();
            // Each path needs native stubs of its own.
            a.movd(xmm0, eax).unwrap();
            a.psllq(xmm0, input).unwrap();
            a.movd(eax, xmm0).unwrap();
            a.ret().unwrap();
            a.set_label(&mut other).unwrap();
        }
        a.ud2().unwrap();
    });
    let mut emulator = Emulator::new(Mode::Bits64).unwrap();
    emulator.map(CODE, 0x1000, Protection::EXECUTE).unwrap();
    emulator.write(CODE, &code).unwrap();
    emulator.map_stack(1 << 16).unwrap();
    emulator
}

fn check(emulator: &mut Emulator<'_>, inputs: &[u64]) {
    for &input in inputs {
        for _ in 0..50 {
            assert_eq!(
                emulator.call(CODE, &[input], 100).unwrap(),
                (100 + input) << input
            );
        }
    }
}

#[test]
fn children_of_a_fork_server_do_not_see_each_other() {
    let mut emulator = emulator();
    check(&mut emulator, &[0]);
    join(spawn(|| check(&mut emulator, &[1])));
    join(spawn(|| {
        check(&mut emulator, &[2, 1]);
        join(spawn(|| check(&mut emulator, &[4, 3])));
        check(&mut emulator, &[3, 4]);
    }));
    check(&mut emulator, &[5, 2, 1, 0]);
}

#[test]
fn threads_and_their_children_run_at_once() {
    let work = || {
        let mut emulator = emulator();
        for input in 0..4 {
            let child = spawn(|| check(&mut emulator, &[7 - input, input]));
            check(&mut emulator, &[input, 0]);
            join(child);
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(work);
        work();
    });
}

#[test]
fn a_hook_of_translated_code_forks() {
    let (mut emulator, forked) = (emulator(), Rc::new(Cell::new(None)));
    let (calls, child) = (Cell::new(0), Rc::clone(&forked));
    emulator.add_address_hook(CODE, move |_| {
        if calls.replace(calls.get() + 1) == 40 {
            child.set(Some(fork()));
        }
    });
    let result = catch_unwind(AssertUnwindSafe(|| {
        check(&mut emulator, &[0]);
        check(
            &mut emulator,
            &[1 + u64::from(forked.get() == Some(0)), 1, 2],
        );
    }));
    match forked.get().unwrap() {
        0 => exit(result.is_ok()),
        child => join(child),
    }
    result.unwrap();
}

/// A port that forks at its 100th read. It then reads as 1 in the parent, and as 2 in the child.
#[derive(Default)]
struct ForkingPort {
    reads: u32,
    child: Option<libc::pid_t>,
}

impl PortIo for ForkingPort {
    fn port_read(&mut self, _: u16, data: &mut [u8]) {
        self.reads += 1;
        if self.reads == 100 {
            self.child = Some(fork());
        }
        data[0] = self.child.map_or(0, |child| 1 + u8::from(child == 0));
    }
    fn port_write(&mut self, _: u16, _: &[u8]) {}
}

impl Mmio for ForkingPort {
    fn mmio_read(&mut self, _: u64, _: &mut [u8]) {}
    fn mmio_write(&mut self, _: u64, _: &[u8]) {}
}

impl InterruptSource for ForkingPort {
    fn interrupt_pending(&mut self) -> bool {
        false
    }
    fn acknowledge(&mut self) -> Option<u8> {
        None
    }
}

impl Clock for ForkingPort {
    fn set_retired(&mut self, _: u64) {}
    fn tsc(&mut self) -> u64 {
        0
    }
    fn deadline(&mut self) -> u64 {
        u64::MAX
    }
}

#[test]
fn a_callback_of_translated_code_forks_between_address_spaces() {
    let mut guest = Guest::long_mode(|a| {
        let [mut again, mut skip] = [(); 2].map(|()| a.create_label());
        // CR4.PCIDE
        a.mov(edx, 0x2_06a0).unwrap();
        a.mov(cr4, rdx).unwrap();
        a.mov(rdx, 1_u64 << 63 | 0x10_0000).unwrap();
        a.mov(ecx, 1099).unwrap();
        a.set_label(&mut again).unwrap();
        a.xor(rdx, 1).unwrap();
        a.mov(cr3, rdx).unwrap();
        a.in_(al, 0).unwrap();
        a.add(r15, rax).unwrap();
        a.cmp(al, 2).unwrap();
        a.jne(skip).unwrap();
        a.add(r15, 5).unwrap();
        a.set_label(&mut skip).unwrap();
        a.loop_(again).unwrap();
        a.hlt().unwrap();
    });
    let mut port = ForkingPort::default();
    let end = catch_unwind(AssertUnwindSafe(|| guest.cpu.resume(&mut port, 100_000)));
    let result = (end.ok(), guest.gpr(15));
    match port.child.unwrap() {
        0 => exit(result == (Some(ExitReason::Halt), 7000)),
        child => join(child),
    }
    assert_eq!(result, (Some(ExitReason::Halt), 1000));
}

fn counting_guest(step: i32) -> Guest {
    Guest::long_mode(|a| {
        a.add(eax, step).unwrap();
        a.jmp(CODE).unwrap();
    })
}

#[test]
fn a_child_keeps_the_translations() {
    let mut guest = counting_guest(1);
    guest.run_for(1000);
    let before = guest.cpu.jit().counters();
    join(spawn(|| {
        guest.run_for(1000);
        let after = guest.cpu.jit().counters();
        assert_eq!((guest.gpr(0), after.units), (1000, before.units));
        assert!(after.entries > before.entries);
    }));
}

#[test]
fn parent_and_children_add_to_one_store() {
    let directory = tempfile::tempdir().unwrap();
    let store = TranslationStore::open(directory.path()).unwrap();
    let run = |step| {
        let mut guest = counting_guest(step);
        guest.cpu.jit_mut().set_store(Some(store.clone()));
        guest.run_for(1000);
        assert_eq!(guest.gpr(0), 500 * u64::from(step.unsigned_abs()));
        store.flush();
    };
    let children = [1, 2].map(|step| spawn(|| run(step)));
    run(3);
    children.into_iter().for_each(join);
    (1..=3).for_each(run);
    assert_eq!(store.loaded_units(), 3);
}

#[test]
fn children_create_one_store_at_the_same_time() {
    let directory = tempfile::tempdir().unwrap();
    TranslationStore::open(directory.path().join("parent")).unwrap();
    let open_all = || {
        for n in 0..test_support::sized(10, 50) {
            TranslationStore::open(directory.path().join(n.to_string())).unwrap();
        }
    };
    [(); 4].map(|()| spawn(open_all)).into_iter().for_each(join);
}

#[test]
fn a_child_opens_a_store_although_another_thread_held_the_loaders_lock() {
    unsafe extern "C" fn hold(_: *mut libc::dl_phdr_info, _: usize, barrier: *mut c_void) -> c_int {
        // SAFETY: the test passes a pointer to its barrier.
        let barrier = unsafe { &*barrier.cast::<Barrier>() };
        barrier.wait();
        barrier.wait();
        1
    }
    let directory = tempfile::tempdir().unwrap();
    TranslationStore::open(directory.path().join("parent")).unwrap();
    let barrier = Barrier::new(2);
    let child = std::thread::scope(|scope| {
        scope.spawn(|| {
            let argument = (&raw const barrier).cast_mut().cast();
            // SAFETY: `hold` takes a pointer to a barrier, which outlives the call.
            unsafe { libc::dl_iterate_phdr(Some(hold), argument) }
        });
        barrier.wait();
        let child = spawn(|| {
            // SAFETY: the call has no preconditions. The signal ends a child in a deadlock.
            unsafe { libc::alarm(60) };
            TranslationStore::open(directory.path().join("child")).unwrap();
        });
        barrier.wait();
        child
    });
    join(child);
}

#[test]
fn a_child_with_a_file_size_limit_runs_old_and_new_emulators() {
    let inherited = emulator();
    join(spawn(|| {
        let limit = libc::rlimit {
            rlim_cur: 0,
            rlim_max: 0,
        };
        // SAFETY: the call only reads `limit`.
        let failed = unsafe { libc::setrlimit(libc::RLIMIT_FSIZE, &raw const limit) };
        assert_eq!(failed, 0);
        for mut emulator in [inherited, emulator()] {
            (0..99).for_each(|_| assert_eq!(emulator.call(CODE, &[1], 99).unwrap(), 202));
        }
    }));
}
