//! A race modelled on Linux's loop driver. The writer waits for an RCU grace period between two
//! steps, so stopping the reader's vCPU cannot trigger it.

use std::sync::Arc;

use iced_x86::code_asm::*;
use machine::Machine;
use machine::boot::StartState;
use race_finder::{Fault, Kernel, Reproducer, ScheduleOutcome, Search};
use vm_memory::{Bytes, GuestAddress};

use crate::common::{CODE, MODULE, assemble_at, kernel};

const AP_ENTRY: u64 = 0x8000;
const WRITER: u64 = 0x3000;
const SCHEDULE: u64 = 0x1_1400;
const MSLEEP: u64 = 0x1_1500;
const RESTORE: u64 = 0x1_1600;
const PANIC: u64 = 0x1_1700;
/// Variables, in the writer's data segment.
const IS_BOUND: u64 = 0x3_0800;
const FILE: u64 = 0x3_0808;
const IS_QUIET: u64 = 0x3_0810;
const PREEMPT_COUNT: u64 = 0x3_0818;
const CURRENT: u64 = 0x3_0820;
const TASK: u64 = 0x3_0900;

/// Sets up the search. The reader panics if the device is bound but has no file, or if a register
/// was clobbered. `guard` is the address of a counter that the reader increments around its checks
/// to forbid sleeping.
fn search(guard: Option<u64>) -> (Machine, Search, Arc<Kernel>) {
    let (ram, kernel) = kernel(&format!(
        "{SCHEDULE:x} T schedule\n{MSLEEP:x} T msleep\n{PANIC:x} T panic\n\
         {RESTORE:x} T restore_regs_and_return_to_kernel\n\
         {PREEMPT_COUNT:x} D __preempt_count\n{CURRENT:x} D current_task\n"
    ));
    assert!(kernel.can_inject_sleeps());
    ram.write_obj(TASK, GuestAddress(CURRENT)).unwrap();
    assemble_at(&ram, CODE, |a| {
        a.mov(rsp, 0x6_f000_u64).unwrap();
        a.mov(edi, 0xfee0_0300_u32).unwrap();
        a.mov(dword_ptr(rdi), 0xc_4500).unwrap();
        a.mov(dword_ptr(rdi), 0xc_4608).unwrap();
        a.sti().unwrap();
        a.jmp(MODULE).unwrap();
    });
    assemble_at(&ram, SCHEDULE, |a| {
        a.mov(byte_ptr(IS_QUIET), 1).unwrap();
        a.pause().unwrap();
        a.ret().unwrap();
    });
    assemble_at(&ram, MSLEEP, |a| {
        let mut again = a.create_label();
        a.mov(esi, edi).unwrap();
        a.set_label(&mut again).unwrap();
        a.call(SCHEDULE).unwrap();
        a.dec(esi).unwrap();
        a.jne(again).unwrap();
        a.ret().unwrap();
    });
    assemble_at(&ram, RESTORE, |a| {
        for register in [
            r15, r14, r13, r12, rbp, rbx, r11, r10, r9, r8, rax, rcx, rdx, rsi, rdi,
        ] {
            a.pop(register).unwrap();
        }
        a.add(rsp, 8).unwrap();
        a.iretq().unwrap();
    });
    assemble_at(&ram, PANIC, |a| a.jmp(PANIC).unwrap());
    assemble_at(&ram, MODULE, |a| {
        let [mut again, mut done, mut wrong] = [(); 3].map(|()| a.create_label());
        a.mov(esi, 77).unwrap();
        a.set_label(&mut again).unwrap();
        a.call(SCHEDULE).unwrap();
        if let Some(guard) = guard {
            a.inc(dword_ptr(guard)).unwrap();
        }
        a.cmp(byte_ptr(IS_BOUND), 1).unwrap();
        a.jne(done).unwrap();
        a.cmp(byte_ptr(FILE), 1).unwrap();
        a.jne(wrong).unwrap();
        a.set_label(&mut done).unwrap();
        if let Some(guard) = guard {
            a.dec(dword_ptr(guard)).unwrap();
        }
        a.cmp(esi, 77).unwrap();
        a.je(again).unwrap();
        a.set_label(&mut wrong).unwrap();
        a.call(PANIC).unwrap();
    });
    ram.write_slice(&writer(), GuestAddress(WRITER)).unwrap();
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

/// Binds the device, unbinds it, waits until the reader has slept, and removes the file.
fn writer() -> Vec<u8> {
    let mut a = CodeAssembler::new(16).unwrap();
    let at = |variable: u64| byte_ptr(variable & 0xffff);
    let work = |a: &mut CodeAssembler| {
        let mut again = a.create_label();
        a.mov(cx, 30_000).unwrap();
        a.set_label(&mut again).unwrap();
        a.dec(cx).unwrap();
        a.jne(again).unwrap();
    };
    let [mut again, mut wait] = [(); 2].map(|()| a.create_label());
    a.mov(ax, 0x3000).unwrap();
    a.mov(ds, ax).unwrap();
    a.set_label(&mut again).unwrap();
    a.mov(at(FILE), 1).unwrap();
    a.mov(at(IS_BOUND), 1).unwrap();
    work(&mut a);
    a.mov(at(IS_BOUND), 0).unwrap();
    a.mov(at(IS_QUIET), 0).unwrap();
    a.set_label(&mut wait).unwrap();
    a.pause().unwrap();
    a.cmp(at(IS_QUIET), 1).unwrap();
    a.jne(wait).unwrap();
    a.mov(at(FILE), 0).unwrap();
    work(&mut a);
    a.jmp(again).unwrap();
    a.assemble(WRITER).unwrap()
}

fn first_finding(machine: &mut Machine, search: &mut Search) -> Option<Box<Reproducer>> {
    (0..SCHEDULES).find_map(|_| match search.next(machine, &mut ()).unwrap() {
        ScheduleOutcome::Found(found) => Some(found),
        ScheduleOutcome::Nothing => None,
    })
}

#[test]
fn race_across_grace_period_is_found_and_replays() {
    let (mut machine, mut search, kernel) = search(None);
    let found = first_finding(&mut machine, &mut search).expect("the reader finds no file");
    assert!(matches!(&found.finding.fault, Fault::Kernel { what } if what == "panic"));
    let shrunk = search
        .shrink(&mut machine, &mut (), &found)
        .unwrap()
        .unwrap();
    assert!(!shrunk.is_usual);
    let text = shrunk.describe_schedule(&kernel, search.injected_sleeps());
    // The sleep must be injected between the reader's two checks.
    assert!(
        text.contains("delayed for 100 ms at work+0x14 [mine]"),
        "{text}"
    );
    let delays = search.delays(&mut machine, &mut (), &shrunk).unwrap();
    assert_eq!(delays[0].sleep, Some(100));

    search.prepare_replay(&mut machine, &shrunk.found).unwrap();
    shrunk.found.run(&mut machine);
    assert_eq!(machine.processor().registers().rip, PANIC);
}

#[test]
fn sleep_is_not_injected_under_spin_lock_or_rcu() {
    // Control case: the third address does not forbid sleeping, so the race is found.
    for (guard, is_found) in [(PREEMPT_COUNT, false), (TASK + 8, false), (TASK + 16, true)] {
        let (mut machine, mut search, _) = search(Some(guard));
        // Focus on the reader's loop, and on an instruction that never runs.
        search.set_focus([(MODULE..MODULE + 0x40).collect(), vec![MODULE + 0x800]]);
        assert_eq!(first_finding(&mut machine, &mut search).is_some(), is_found);
        let switches: Vec<_> = search.preemptions().collect();
        assert!(
            matches!(switches[..], [reached, 0] if reached > 0),
            "{switches:?}"
        );
    }
}

const SCHEDULES: u32 = 150;
