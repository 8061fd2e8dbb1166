//! Tests deadlock detection with real deadlocks, and with waits that only look like deadlocks.

use std::sync::Arc;

use iced_x86::code_asm::*;
use machine::Machine;
use machine::boot::StartState;
use machine::kernel::{allocate_ram, write_boot_tables};
use race_finder::{Certainty, Detectors, Fault, Finding, Kernel, RunOutcome};
use vm_memory::{Bytes, GuestAddress};

const CODE: u64 = 0x2_0000;
const MODULE: u64 = 0x2_1000;
/// The addresses of the second vCPU's entry point and of its code. Apart from addressing, the code
/// decodes the same in 16-bit and 64-bit mode.
const AP_ENTRY: u64 = 0x8000;
const AP_CODE: u64 = 0x3000;
/// The addresses of two locks.
const LOCKS: [u64; 2] = [0x7000, 0x7001];

/// Runs a first vCPU that executes `work`, and a second that executes `other`, with BX pointing to
/// the first lock and DI to the second.
fn run(work: impl FnOnce(&mut CodeAssembler), other: &[u8]) -> RunOutcome {
    let ram = allocate_ram(2 << 20).unwrap();
    write_boot_tables(&ram).unwrap();
    let assemble_at = |at: u64, code: &mut CodeAssembler| {
        let code = code.assemble(at).unwrap();
        ram.write_slice(&code, GuestAddress(at)).unwrap();
    };
    let mut start = CodeAssembler::new(64).unwrap();
    start.mov(rsp, 0x7_0000_u64).unwrap();
    start.mov(edi, 0xfee0_0300_u32).unwrap();
    // Sends INIT and a start-up IPI to all other vCPUs.
    start.mov(dword_ptr(rdi), 0xc_4500).unwrap();
    start.mov(dword_ptr(rdi), 0xc_4608).unwrap();
    start.jmp(MODULE).unwrap();
    assemble_at(CODE, &mut start);
    let mut module = CodeAssembler::new(64).unwrap();
    work(&mut module);
    assemble_at(MODULE, &mut module);
    // mov bx, 0x7000; mov di, 0x7001; jmp 0:0x3000
    let start = [0xbb, 0, 0x70, 0xbf, 1, 0x70, 0xea, 0, 0x30, 0, 0];
    ram.write_slice(&start, GuestAddress(AP_ENTRY)).unwrap();
    ram.write_slice(other, GuestAddress(AP_CODE)).unwrap();
    let symbols = format!("{MODULE:x} t work [one]\n{AP_CODE:x} t wait [other]\n");
    let kernel = Kernel::new(&symbols, None).unwrap();
    let mut machine = Machine::loaded(ram, StartState::linux_64(CODE))
        .processors(2)
        .build()
        .unwrap();
    let mut detectors = Detectors::new(Arc::new(kernel), &mut machine);
    let runs = (0..10).map(|_| detectors.run(&mut machine, 200_000));
    runs.into_iter()
        .find(|outcome| *outcome != RunOutcome::Paused)
        .unwrap_or(RunOutcome::Paused)
}

fn lockup(outcome: RunOutcome) -> (usize, Finding) {
    match outcome {
        RunOutcome::Found(finding) => match finding.fault {
            Fault::Lockup { processors } => (processors, *finding),
            _ => panic!("{finding:x?}"),
        },
        other => panic!("{other:?}"),
    }
}

/// Waits until a lock is free, and takes it.
fn spin_lock(a: &mut CodeAssembler, lock: u64) {
    let [mut wait, mut free] = [(); 2].map(|()| a.create_label());
    a.set_label(&mut wait).unwrap();
    a.cmp(byte_ptr(lock), 0).unwrap();
    a.je(free).unwrap();
    a.pause().unwrap();
    a.jmp(wait).unwrap();
    a.set_label(&mut free).unwrap();
    a.mov(byte_ptr(lock), 1).unwrap();
}

/// Code that halts a vCPU forever: a HLT instruction, executed with interrupts disabled.
const SLEEP: &[u8] = &[0xf4];

#[test]
fn recursive_lock_is_deadlock() {
    let twice = run(
        |a| {
            spin_lock(a, LOCKS[0]);
            spin_lock(a, LOCKS[0]);
        },
        SLEEP,
    );
    let (processors, finding) = lockup(twice);
    assert_eq!((processors, finding.processor), (1, 0));
    assert_eq!(finding.certainty, Certainty::Certain);
    assert!((MODULE..MODULE + 64).contains(&finding.stack[0]));
    assert_eq!(finding.origin, None);
}

#[test]
fn lock_inversion_reports_both_cpus() {
    // The second vCPU takes the second lock (`mov byte [di], 1`), and then spins until the first
    // lock is free (`cmp byte [bx], 0; pause; jne`).
    let other = [0xc6, 5, 1, 0x80, 0x3f, 0, 0xf3, 0x90, 0x75, 0xf9];
    let both = run(
        |a| {
            spin_lock(a, LOCKS[0]);
            // Spin until the other vCPU holds the second lock, so that the deadlock is certain.
            let mut wait = a.create_label();
            a.set_label(&mut wait).unwrap();
            a.cmp(byte_ptr(LOCKS[1]), 1).unwrap();
            a.jne(wait).unwrap();
            spin_lock(a, LOCKS[1]);
        },
        &other,
    );
    let (processors, finding) = lockup(both);
    assert_eq!((processors, finding.processor), (2, 0));
    let (number, stack) = finding.origin.expect("there are two");
    assert_eq!(number, 1);
    assert!((AP_CODE..AP_CODE + 16).contains(&stack[0]));
}

/// The first vCPU waits for a lock that the second vCPU holds while it counts to half a million.
#[test]
fn waiting_on_busy_holder_is_not_lockup() {
    // The second vCPU takes the lock, counts down, releases the lock and halts: `mov byte [bx], 1;
    // mov dx, 8; dec cx; jne; dec dx; jne; mov byte [bx], 0; hlt`.
    let other = [
        0xc6, 7, 1, 0xba, 8, 0, 0xff, 0xc9, 0x75, 0xfc, 0xff, 0xca, 0x75, 0xf8, 0xc6, 7, 0, 0xf4,
    ];
    let ended = run(
        |a| {
            let mut wait = a.create_label();
            a.set_label(&mut wait).unwrap();
            a.cmp(byte_ptr(LOCKS[0]), 1).unwrap();
            a.jne(wait).unwrap();
            spin_lock(a, LOCKS[0]);
            a.hlt().unwrap();
        },
        &other,
    );
    assert!(matches!(ended, RunOutcome::Ended(_)), "{ended:?}");
}

#[test]
fn loop_with_progress_is_not_lockup() {
    let counts = |count: fn(&mut CodeAssembler)| {
        run(
            |a| {
                a.mov(ebx, 200_000).unwrap();
                a.mov(dword_ptr(LOCKS[0]), 200_000).unwrap();
                let mut again = a.create_label();
                a.set_label(&mut again).unwrap();
                a.pause().unwrap();
                count(a);
                a.jne(again).unwrap();
                a.hlt().unwrap();
            },
            SLEEP,
        )
    };
    let register = counts(|a| a.dec(ebx).unwrap());
    assert!(matches!(register, RunOutcome::Ended(_)), "{register:?}");
    let memory = counts(|a| a.dec(dword_ptr(LOCKS[0])).unwrap());
    assert!(matches!(memory, RunOutcome::Ended(_)), "{memory:?}");
}

/// With interrupts enabled, another task may run and end the wait.
#[test]
fn interruptible_spin_is_not_lockup() {
    let waits = run(
        |a| {
            a.sti().unwrap();
            spin_lock(a, LOCKS[0]);
            spin_lock(a, LOCKS[0]);
        },
        SLEEP,
    );
    assert_eq!(waits, RunOutcome::Paused);
}
