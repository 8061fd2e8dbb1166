//! Tests the context in reports: the write that caused a fault, and functions that sleep.

use std::sync::Arc;

use iced_x86::code_asm::*;
use machine::Machine;
use machine::boot::StartState;
use race_finder::{Kernel, ScheduleOutcome, Search};
use vm_memory::{Bytes, GuestAddress};

use crate::common::{CODE, MODULE, assemble_at, kernel};

const PANIC: u64 = 0x1_5000;
const SCHEDULE: u64 = 0x1_6000;
const WAIT: u64 = 0x1_7000;
/// The start address of the second vCPU, and its endless loop.
const AP_ENTRY: u64 = 0x8000;
const AP_CODE: u64 = 0x3000;
const STATE: u64 = 0x7000;

/// The first vCPU runs `work` in a loop. The other clears [`STATE`] all the time.
fn search(work: impl Fn(&mut CodeAssembler)) -> (Machine, Search, Arc<Kernel>) {
    let (ram, kernel) = kernel(&format!(
        "{AP_CODE:x} t reset [other]\n{PANIC:x} T panic\n{SCHEDULE:x} T schedule\n{WAIT:x} T synchronize_rcu\n"
    ));
    let kernel = Arc::new(Kernel::clone(&kernel).watching(["mine", "other"]));
    assemble_at(&ram, CODE, |a| {
        a.mov(rsp, 0x6_ff00_u64).unwrap();
        a.mov(edi, 0xfee0_0300_u32).unwrap();
        // Sends INIT and a start-up IPI to all other vCPUs.
        a.mov(dword_ptr(rdi), 0xc_4500).unwrap();
        a.mov(dword_ptr(rdi), 0xc_4608).unwrap();
        a.jmp(MODULE).unwrap();
    });
    assemble_at(&ram, MODULE, |a| {
        work(a);
        a.jmp(MODULE).unwrap();
    });
    assemble_at(&ram, PANIC, |a| a.ret().unwrap());
    assemble_at(&ram, SCHEDULE, |a| a.ret().unwrap());
    assemble_at(&ram, WAIT, |a| {
        a.call(SCHEDULE).unwrap();
        a.ret().unwrap();
    });
    // The second vCPU's entry code: `mov di, 0x7000; mov bx, di; jmp 0:0x3000`.
    let start = [0xbf, 0, 0x70, 0x89, 0xfb, 0xea, 0, 0x30, 0, 0];
    ram.write_slice(&start, GuestAddress(AP_ENTRY)).unwrap();
    // This code decodes identically in 16-bit and 64-bit mode: nop; mov byte [bx], 0; a loop of 256
    // rounds; jmp back
    let other = [0x90, 0xc6, 7, 0, 0xfe, 0xc8, 0x75, 0xfc, 0xeb, 0xf6];
    ram.write_slice(&other, GuestAddress(AP_CODE)).unwrap();
    let mut machine = Machine::loaded(ram, StartState::linux_64(CODE))
        .processors(2)
        .build()
        .unwrap();
    let search = Search::new(Arc::clone(&kernel), &mut machine, 0, 1).unwrap();
    (machine, search, kernel)
}

fn spin(a: &mut CodeAssembler, rounds: u32) {
    let mut again = a.create_label();
    a.mov(ecx, rounds).unwrap();
    a.set_label(&mut again).unwrap();
    a.dec(ecx).unwrap();
    a.jne(again).unwrap();
}

#[test]
fn panic_report_includes_causing_write() {
    let (mut machine, mut search, kernel) = search(|a| {
        a.mov(byte_ptr(STATE), 1).unwrap();
        spin(a, 300);
        a.cmp(byte_ptr(STATE), 1).unwrap();
        a.je(MODULE).unwrap();
        a.call(PANIC).unwrap();
    });
    let found = (0..40).find_map(|_| match search.next(&mut machine, &mut ()).unwrap() {
        ScheduleOutcome::Found(found) => Some(found),
        ScheduleOutcome::Nothing => None,
    });
    let found = found.expect("the state changes before it is checked");
    let shrunk = search.shrink(&mut machine, &mut (), &found).unwrap();
    let text = shrunk
        .unwrap()
        .found
        .finding
        .describe(&kernel, &|_, _| None);
    assert!(text.starts_with("panic\n  by processor 0: work+"), "{text}");
    let cause = "\n  after reading memory written by processor 1: reset+0x2 [other]";
    assert!(text.contains(cause), "{text}");
}

#[test]
fn sleep_is_recorded_with_caller_and_callee() {
    let (mut machine, mut search, _) = search(|a| {
        a.call(WAIT).unwrap();
        spin(a, 10_000);
    });
    assert_eq!(search.sleeps().count(), 0);
    assert_eq!(
        search.next(&mut machine, &mut ()).unwrap(),
        ScheduleOutcome::Nothing
    );
    let sleeps = search.sleeps();
    let sleeps: Vec<_> = sleeps.map(|one| (&*one.function, &*one.callee)).collect();
    assert_eq!(sleeps, [("work", "synchronize_rcu")]);
}
