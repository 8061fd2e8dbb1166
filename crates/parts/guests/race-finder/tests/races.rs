//! Tests a race in which one vCPU frees an object just after the other vCPU has checked that it is
//! in use.

use std::sync::Arc;

use iced_x86::code_asm::*;
use machine::Machine;
use machine::boot::StartState;
use machine::engines::Schedule;
use race_finder::{Detectors, Fault, Finding, RunOutcome, ScheduleOutcome, Search};
use vm_memory::{Bytes, GuestAddress};

use crate::common::{ALLOCATOR, CODE, KFREE, MODULE, OBJECT, assemble_at, kernel};

/// The addresses of the second vCPU's entry point and of its endless loop.
const AP_ENTRY: u64 = 0x8000;
const AP_CODE: u64 = 0x3000;
/// Address of the flag that marks the object as in use. The flag is in the same segment as the
/// object.
const USED: u64 = 0x3_0800;

/// Sets up a search with two vCPUs. In a loop, the first marks the object as unused, frees it and
/// allocates it again. The second checks whether the object is in use, and then reads it.
fn search() -> (Machine, Search, Arc<race_finder::Kernel>) {
    let (ram, kernel) = kernel(&format!("{AP_CODE:x} t read [other]\n"));
    assemble_at(&ram, CODE, |a| {
        a.mov(rsp, 0x7_0000_u64).unwrap();
        a.mov(edi, 0xfee0_0300_u32).unwrap();
        // Sends INIT and a start-up IPI to all other vCPUs.
        a.mov(dword_ptr(rdi), 0xc_4500).unwrap();
        a.mov(dword_ptr(rdi), 0xc_4608).unwrap();
        a.jmp(MODULE).unwrap();
    });
    assemble_at(&ram, MODULE, |a| {
        let mut again = a.create_label();
        a.set_label(&mut again).unwrap();
        a.mov(byte_ptr(USED), 0).unwrap();
        a.mov(rdi, OBJECT).unwrap();
        a.call(KFREE).unwrap();
        a.call(ALLOCATOR).unwrap();
        a.mov(byte_ptr(USED), 1).unwrap();
        // Include a REP instruction, which takes several clock ticks, to check that replay works
        // across it.
        a.mov(rdi, 0x9_0000_u64).unwrap();
        a.mov(ecx, 10_000).unwrap();
        a.rep().stosb().unwrap();
        a.mov(ecx, 500).unwrap();
        let mut wait = a.create_label();
        a.set_label(&mut wait).unwrap();
        a.dec(ecx).unwrap();
        a.jne(wait).unwrap();
        a.jmp(again).unwrap();
    });
    let mut other = CodeAssembler::new(16).unwrap();
    other.mov(ax, 0x3000).unwrap();
    other.mov(ds, ax).unwrap();
    let mut again = other.create_label();
    other.set_label(&mut again).unwrap();
    other.cmp(byte_ptr(USED & 0xffff), 1).unwrap();
    other.jne(again).unwrap();
    other.mov(al, byte_ptr((OBJECT & 0xffff) + 8)).unwrap();
    other.jmp(again).unwrap();
    let other = other.assemble(AP_CODE).unwrap();
    ram.write_slice(&other, GuestAddress(AP_CODE)).unwrap();
    // jmp 0:0x3000
    ram.write_slice(&[0xea, 0, 0x30, 0, 0], GuestAddress(AP_ENTRY))
        .unwrap();
    let mut machine = Machine::loaded(ram, StartState::linux_64(CODE))
        .processors(2)
        .build()
        .unwrap();
    let search = Search::new(Arc::clone(&kernel), &mut machine, 0, 1).unwrap();
    (machine, search, kernel)
}

#[test]
fn shrunk_failure_is_reproducible_and_minimal() {
    let (mut machine, mut search, kernel) = search();
    let found = (0..200).find_map(|_| match search.next(&mut machine, &mut ()).unwrap() {
        ScheduleOutcome::Found(found) => Some(found),
        ScheduleOutcome::Nothing => None,
    });
    let found = found.expect("it is read after it was freed");
    assert!(
        matches!(
            found.finding.fault,
            Fault::UseAfterFree {
                write: false,
                offset: 8,
                ..
            }
        ),
        "{found:x?}"
    );
    let shrunk = search
        .shrink(&mut machine, &mut (), &found)
        .unwrap()
        .unwrap();
    let Schedule::Until(preemption_points) = shrunk.found.turns.clone() else {
        panic!("{shrunk:?}");
    };
    let run = |machine: &mut Machine,
               search: &mut Search,
               preemption_points: Vec<(u8, u64)>|
     -> Option<(Finding, u64)> {
        let again = race_finder::Reproducer {
            turns: Schedule::Until(preemption_points),
            ..shrunk.found.clone()
        };
        search.prepare_replay(machine, &again).unwrap();
        let start_ticks = machine.engine().ticks();
        let mut detectors = Detectors::new(Arc::clone(&kernel), machine);
        match detectors.run(machine, shrunk.found.instructions) {
            RunOutcome::Found(finding) => Some((*finding, machine.engine().ticks() - start_ticks)),
            _ => None,
        }
    };
    let first = run(&mut machine, &mut search, preemption_points.clone()).expect("it comes again");
    assert_eq!(first.0, shrunk.found.finding);
    for _ in 0..20 {
        assert_eq!(
            run(&mut machine, &mut search, preemption_points.clone()).as_ref(),
            Some(&first)
        );
    }
    assert!(!shrunk.switches.is_empty());
    // Without detectors, the machine reaches the same state.
    search.prepare_replay(&mut machine, &shrunk.found).unwrap();
    let start_ticks = machine.engine().ticks();
    shrunk.found.run(&mut machine);
    let instructions = machine.engine().ticks() - start_ticks;
    assert_eq!(instructions, shrunk.found.instructions);
    search.resume(&mut machine);
    // Ignore the last two preemption points of each vCPU, which serve only to end the run.
    let preemption_points = &preemption_points[..preemption_points.len() - 4];
    for (needed, _) in &shrunk.switches {
        let mut others = preemption_points.to_vec();
        others.retain(|location| *location != (needed.processor, needed.ticks));
        assert!(others.len() < preemption_points.len());
        let again = run(&mut machine, &mut search, others);
        assert!(
            again.is_none_or(|(finding, _)| finding != first.0),
            "{needed:?}"
        );
    }
}
