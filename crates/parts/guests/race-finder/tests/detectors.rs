//! Tests that the detectors find faults, and accept correct code, in a kernel of about twenty
//! instructions.

use iced_x86::code_asm::*;
use machine::Machine;
use machine::boot::StartState;
use machine::kernel::Ram;
use race_finder::{Certainty, Detectors, Fault, Finding, RunOutcome};
use vm_memory::{Bytes, GuestAddress};

use crate::common::{
    ALLOCATOR, CODE, KFREE, KSIZE, MEMSET, MODULE, OBJECT, SIZE, assemble_at, kernel,
};

/// Runs a module that frees an object and then executes the code that `module` emits.
fn after_free(module: impl FnOnce(&mut CodeAssembler)) -> RunOutcome {
    after_free_with(|_| (), module)
}

/// Like [`after_free`], with additional kernel code.
fn after_free_with(more: impl FnOnce(&Ram), module: impl FnOnce(&mut CodeAssembler)) -> RunOutcome {
    let (ram, kernel) = kernel("");
    more(&ram);
    assemble_at(&ram, CODE, |a| {
        a.mov(rsp, 0x7_0000_u64).unwrap();
        a.call(MODULE).unwrap();
        a.hlt().unwrap();
    });
    assemble_at(&ram, MODULE, |a| {
        a.mov(rdi, OBJECT).unwrap();
        a.call(KFREE).unwrap();
        module(a);
        a.ret().unwrap();
    });
    let mut machine = Machine::loaded(ram, StartState::linux_64(CODE))
        .build()
        .unwrap();
    Detectors::new(kernel, &mut machine).run(&mut machine, 10_000)
}

fn expect_finding(outcome: RunOutcome) -> Finding {
    match outcome {
        RunOutcome::Found(finding) => *finding,
        other => panic!("{other:?}"),
    }
}

#[test]
fn use_after_free_is_detected_until_reallocation() {
    let finding = expect_finding(after_free(|a| a.mov(rax, qword_ptr(OBJECT + 8)).unwrap()));
    let fault = Fault::UseAfterFree {
        write: false,
        offset: 8,
        size: SIZE.into(),
    };
    assert_eq!(
        (finding.fault, finding.certainty),
        (fault, Certainty::Certain)
    );
    let kernel_calls = finding.origin.unwrap().1;
    assert!((MODULE..MODULE + 64).contains(&kernel_calls[0]));

    let reallocated = after_free(|a| {
        a.call(ALLOCATOR).unwrap();
        a.mov(qword_ptr(OBJECT + 8), 1).unwrap();
    });
    assert!(
        matches!(reallocated, RunOutcome::Ended(_)),
        "{reallocated:?}"
    );
    let beside = after_free(|a| a.mov(qword_ptr(OBJECT + u64::from(SIZE)), 1).unwrap());
    assert!(matches!(beside, RunOutcome::Ended(_)), "{beside:?}");
}

/// A page holds many objects, and its next owner clears the whole page with a single `memset`.
#[test]
fn memset_over_freed_objects_marks_them_as_reallocated() {
    const REALLOCATE: u64 = KSIZE + 64;
    let next = |cleared: u32| {
        after_free_with(
            |ram| {
                assemble_at(ram, REALLOCATE, |a| {
                    a.mov(rdi, OBJECT).unwrap();
                    a.mov(edx, cleared).unwrap();
                    a.call(MEMSET).unwrap();
                    a.ret().unwrap();
                });
            },
            |a| {
                for object in 1..4 {
                    a.mov(rdi, OBJECT + object * u64::from(SIZE)).unwrap();
                    a.call(KFREE).unwrap();
                }
                a.call(REALLOCATE).unwrap();
                a.mov(rax, qword_ptr(OBJECT + 3 * u64::from(SIZE))).unwrap();
            },
        )
    };
    let all = next(4 * SIZE);
    assert!(matches!(all, RunOutcome::Ended(_)), "{all:?}");
    assert!(matches!(
        expect_finding(next(3 * SIZE)).fault,
        Fault::UseAfterFree { offset: 0, .. }
    ));
}

#[test]
fn memset_after_free_is_detected() {
    let finding = expect_finding(after_free(|a| {
        a.mov(rdi, OBJECT).unwrap();
        a.mov(edx, 16).unwrap();
        a.call(MEMSET).unwrap();
    }));
    assert!(matches!(
        finding.fault,
        Fault::UseAfterFree {
            write: true,
            offset: 0,
            ..
        }
    ));
}

#[test]
fn double_free_is_detected() {
    let twice = expect_finding(after_free(|a| {
        a.mov(rdi, OBJECT).unwrap();
        a.call(KFREE).unwrap();
    }));
    assert_eq!(twice.fault, Fault::DoubleFree { size: SIZE.into() });
    let again = after_free(|a| {
        a.call(ALLOCATOR).unwrap();
        a.mov(rdi, OBJECT).unwrap();
        a.call(KFREE).unwrap();
    });
    assert!(matches!(again, RunOutcome::Ended(_)), "{again:?}");
}

/// Runs a module that uses a 40-byte object in a 64-byte slab slot.
fn after_allocation(module: impl FnOnce(&mut CodeAssembler)) -> RunOutcome {
    after_free(|a| {
        a.mov(edi, 40).unwrap();
        a.call(ALLOCATOR).unwrap();
        module(a);
    })
}

#[test]
fn out_of_bounds_write_is_detected() {
    let finding = expect_finding(after_allocation(|a| {
        a.mov(qword_ptr(rax + 32), 1).unwrap();
        a.mov(byte_ptr(rax + 41), 1).unwrap();
    }));
    let fault = Fault::OutOfBounds {
        write: true,
        offset: 41,
        size: 40,
    };
    assert_eq!(
        (finding.fault, finding.certainty),
        (fault, Certainty::Certain)
    );
    assert!((MODULE..MODULE + 64).contains(&finding.origin.unwrap().1[0]));
    // This write straddles the end of the object.
    let write = expect_finding(after_allocation(|a| {
        a.mov(dword_ptr(rax + 38), 1).unwrap();
    }));
    assert!(matches!(write.fault, Fault::OutOfBounds { offset: 40, .. }));
}

#[test]
fn stack_trace_handles_tail_calls() {
    let finding = expect_finding(after_allocation(|a| {
        let [mut caller, mut copy, mut end] = [(); 3].map(|()| a.create_label());
        a.mov(rdi, rax).unwrap();
        a.mov(edx, 41).unwrap();
        a.lea(rcx, ptr(caller)).unwrap();
        a.call(rcx).unwrap();
        a.jmp(end).unwrap();
        a.set_label(&mut caller).unwrap();
        a.call(copy).unwrap();
        a.ret().unwrap();
        a.set_label(&mut copy).unwrap();
        a.jmp(MEMSET).unwrap();
        a.set_label(&mut end).unwrap();
        a.nop().unwrap();
    }));
    assert_eq!(finding.certainty, Certainty::Certain);
    // The three frames are `memset`, its direct caller, and the code that made the indirect call.
    assert_eq!(finding.stack.len(), 3, "{finding:x?}");
}

#[test]
fn reading_a_word_across_the_end_or_using_the_slot_after_ksize_is_allowed() {
    let by_words = after_allocation(|a| a.mov(rcx, qword_ptr(rax + 36)).unwrap());
    assert!(matches!(by_words, RunOutcome::Ended(_)), "{by_words:?}");
    let all = after_allocation(|a| {
        a.mov(rdi, rax).unwrap();
        a.call(KSIZE).unwrap();
        a.mov(byte_ptr(OBJECT + 63), 1).unwrap();
    });
    assert!(matches!(all, RunOutcome::Ended(_)), "{all:?}");
    // Once the object is freed and reallocated with a larger size, its old bounds no longer apply.
    let next = after_allocation(|a| {
        a.mov(rdi, rax).unwrap();
        a.call(KFREE).unwrap();
        a.mov(edi, SIZE).unwrap();
        a.call(ALLOCATOR).unwrap();
        a.mov(byte_ptr(OBJECT + 63), 1).unwrap();
    });
    assert!(matches!(next, RunOutcome::Ended(_)), "{next:?}");
}

#[test]
fn hung_task_reports_its_stack() {
    const SCHED_SHOW_TASK: u64 = MODULE + 0x1000;
    const TASK: u64 = 0x5_0000;
    const STACK: u64 = 0x6_0000;
    let (ram, kernel) = kernel(&format!("{SCHED_SHOW_TASK:x} T sched_show_task\n"));
    assemble_at(&ram, CODE, |a| {
        a.mov(rsp, 0x7_0000_u64).unwrap();
        a.mov(rdi, TASK).unwrap();
        a.call(SCHED_SHOW_TASK).unwrap();
        a.hlt().unwrap();
    });
    assemble_at(&ram, SCHED_SHOW_TASK, |a| a.ret().unwrap());
    // The sleeping task's stack holds six saved registers, followed by the return address.
    ram.write_obj(STACK, GuestAddress(TASK + 32)).unwrap();
    ram.write_obj(MODULE + 9, GuestAddress(STACK + 48)).unwrap();
    let mut machine = Machine::loaded(ram, StartState::linux_64(CODE))
        .build()
        .unwrap();
    let finding = expect_finding(Detectors::new(kernel, &mut machine).run(&mut machine, 10_000));
    assert!(matches!(finding.fault, Fault::Kernel { .. }), "{finding:?}");
    assert_eq!(finding.stack, [MODULE + 9]);
}
