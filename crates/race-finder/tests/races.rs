//! One vCPU frees an object that the other has just found to be in use.

use std::sync::Arc;

use iced_x86::code_asm::*;
use machine::{Machine, StartState, Turns};
use race_finder::{Detectors, Fault, Finding, Next, Ran, Search};
use vm_memory::{Bytes, GuestAddress};

use crate::common::{ALLOCATOR, CODE, KFREE, MODULE, OBJECT, kernel, put};

/// The start address of the second vCPU, and its endless loop.
const START_UP: u64 = 0x8000;
const OTHER: u64 = 0x3000;
/// Address of the flag for an object in use, in the same segment as the object.
const USED: u64 = 0x3_0800;

/// Two vCPUs: one marks the object as unused, frees it and allocates it again, in a loop. The other
/// checks whether it is in use, and then reads it.
fn search() -> (Machine, Search, Arc<race_finder::Kernel>) {
    let (ram, kernel) = kernel(&format!("{OTHER:x} t read [other]\n"));
    put(&ram, CODE, |a| {
        a.mov(rsp, 0x7_0000_u64).unwrap();
        a.mov(edi, 0xfee0_0300_u32).unwrap();
        // Sends INIT and a start-up IPI to all other vCPUs.
        a.mov(dword_ptr(rdi), 0xc_4500).unwrap();
        a.mov(dword_ptr(rdi), 0xc_4608).unwrap();
        a.jmp(MODULE).unwrap();
    });
    put(&ram, MODULE, |a| {
        let mut again = a.create_label();
        a.set_label(&mut again).unwrap();
        a.mov(byte_ptr(USED), 0).unwrap();
        a.mov(rdi, OBJECT).unwrap();
        a.call(KFREE).unwrap();
        a.call(ALLOCATOR).unwrap();
        a.mov(byte_ptr(USED), 1).unwrap();
        // One instruction, which counts as three in the clock.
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
    let other = other.assemble(OTHER).unwrap();
    ram.write_slice(&other, GuestAddress(OTHER)).unwrap();
    // jmp 0:0x3000
    ram.write_slice(&[0xea, 0, 0x30, 0, 0], GuestAddress(START_UP))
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
        Next::Found(found) => Some(found),
        Next::Nothing => None,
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
    let Turns::Until(places) = shrunk.found.turns.clone() else {
        panic!("{shrunk:?}");
    };
    let run = |machine: &mut Machine,
               search: &mut Search,
               places: Vec<(u8, u64)>|
     -> Option<(Finding, u64)> {
        let again = race_finder::Found {
            turns: Turns::Until(places),
            ..shrunk.found.clone()
        };
        search.lend(machine, &again).unwrap();
        let began = machine.engine().ticks();
        let mut detectors = Detectors::new(Arc::clone(&kernel), machine);
        match detectors.run(machine, shrunk.found.instructions) {
            Ran::Found(finding) => Some((*finding, machine.engine().ticks() - began)),
            _ => None,
        }
    };
    let first = run(&mut machine, &mut search, places.clone()).expect("it comes again");
    assert_eq!(first.0, shrunk.found.finding);
    for _ in 0..20 {
        assert_eq!(
            run(&mut machine, &mut search, places.clone()).as_ref(),
            Some(&first)
        );
    }
    assert!(!shrunk.switches.is_empty());
    // Without detectors, the machine reaches the same state.
    search.lend(&mut machine, &shrunk.found).unwrap();
    let began = machine.engine().ticks();
    shrunk.found.run(&mut machine);
    let instructions = machine.engine().ticks() - began;
    assert_eq!(instructions, shrunk.found.instructions);
    search.resume(&mut machine);
    // The last two preemption points of each vCPU only end the run.
    let places = &places[..places.len() - 4];
    for (needed, _) in &shrunk.switches {
        let mut others = places.to_vec();
        others.retain(|place| *place != (needed.processor, needed.ticks));
        assert!(others.len() < places.len());
        let again = run(&mut machine, &mut search, others);
        assert!(
            again.is_none_or(|(finding, _)| finding != first.0),
            "{needed:?}"
        );
    }
}
