//! Tests the detection of accesses to freed pages and unmapped addresses.

use iced_x86::code_asm::*;
use machine::Machine;
use machine::boot::StartState;
use race_finder::{Certainty, Detectors, Fault, Finding, RunOutcome};

use crate::common::{CODE, MEMSET, MODULE, OBJECT, PAGES, assemble_at, kernel};

/// Addresses of stub kernel functions.
const FREE: u64 = 0x1_5000;
const PUT_PAGES: u64 = 0x1_5010;
const UNMAP: u64 = 0x1_5020;
const PURGE: u64 = 0x1_5030;
const FAULT: u64 = 0x1_5040;
const REALLOCATE: u64 = 0x1_5100;
const PAGE: u64 = OBJECT & !4095;

/// Runs a module with this code.
fn run(module: impl FnOnce(&mut CodeAssembler)) -> RunOutcome {
    let (ram, kernel) = kernel(&format!(
        "{FREE:x} T free_unref_page\n{PUT_PAGES:x} T __free_pages\n{UNMAP:x} T __vunmap_range_noflush\n\
         {PURGE:x} t __purge_vmap_area_lazy\n{FAULT:x} t page_fault_oops\n{REALLOCATE:x} T post_alloc_hook\n"
    ));
    for function in [FREE, PUT_PAGES, UNMAP, PURGE, FAULT] {
        assemble_at(&ram, function, |a| a.ret().unwrap());
    }
    // This function simulates a reallocation of the page by clearing it with `memset`.
    assemble_at(&ram, REALLOCATE, |a| {
        a.mov(rdi, PAGE).unwrap();
        a.mov(edx, 4096).unwrap();
        a.call(MEMSET).unwrap();
        a.ret().unwrap();
    });
    assemble_at(&ram, CODE, |a| {
        a.mov(rsp, 0x7_0000_u64).unwrap();
        a.call(MODULE).unwrap();
        a.hlt().unwrap();
    });
    assemble_at(&ram, MODULE, |a| {
        module(a);
        a.ret().unwrap();
    });
    let mut machine = Machine::loaded(ram, StartState::linux_64(CODE))
        .build()
        .unwrap();
    Detectors::new(kernel, &mut machine).run(&mut machine, 100_000)
}

fn expect_finding(outcome: RunOutcome) -> Finding {
    match outcome {
        RunOutcome::Found(finding) => *finding,
        other => panic!("{other:?}"),
    }
}

/// Calls a function with the page's `struct page` and an order.
fn with_page(a: &mut CodeAssembler, function: u64, order: u32) {
    a.mov(rdi, PAGES + (PAGE >> 12) * 64).unwrap();
    a.mov(esi, order).unwrap();
    a.call(function).unwrap();
}

#[test]
fn page_use_after_free_is_detected() {
    let finding = expect_finding(run(|a| {
        with_page(a, FREE, 1);
        a.mov(byte_ptr(PAGE + 4100), 1).unwrap();
    }));
    let fault = Fault::UseAfterFree {
        write: true,
        offset: 4100,
        size: 8192,
    };
    assert_eq!(
        (finding.fault, finding.certainty),
        (fault, Certainty::Certain)
    );
    let freed_by = finding.origin.unwrap().1[0];
    assert!((MODULE..MODULE + 64).contains(&freed_by));
    let reallocated = run(|a| {
        with_page(a, FREE, 0);
        a.call(REALLOCATE).unwrap();
        a.mov(byte_ptr(PAGE + 100), 1).unwrap();
        with_page(a, PUT_PAGES, 0);
    });
    assert!(
        matches!(reallocated, RunOutcome::Ended(_)),
        "{reallocated:?}"
    );
}

#[test]
fn page_double_free_is_detected() {
    let twice = expect_finding(run(|a| {
        with_page(a, PUT_PAGES, 0);
        with_page(a, FREE, 0);
        with_page(a, PUT_PAGES, 0);
    }));
    assert_eq!(twice.fault, Fault::DoubleFree { size: 4096 });
}

/// Unmaps two pages, followed by a guard page.
fn unmap(a: &mut CodeAssembler) {
    a.mov(rdi, 0x10_0000_u64).unwrap();
    a.mov(rsi, 0x10_3000_u64).unwrap();
    a.call(UNMAP).unwrap();
}

#[test]
fn use_after_unmap_reports_origin() {
    let fault = Fault::UseAfterFree {
        write: true,
        offset: 4104,
        size: 8192,
    };
    // The access succeeds if the vCPU still has a cached translation, and page-faults otherwise.
    // Both cases must give the same finding.
    let known = expect_finding(run(|a| {
        unmap(a);
        a.mov(byte_ptr(0x10_1008), 1).unwrap();
    }));
    let unknown = expect_finding(run(|a| {
        unmap(a);
        a.mov(rdi, 0x6_0000_u64).unwrap();
        a.mov(esi, 2).unwrap();
        a.mov(rdx, 0x10_1008_u64).unwrap();
        a.call(FAULT).unwrap();
    }));
    assert_eq!((&known.fault, &unknown.fault), (&fault, &fault));
    assert!(known.origin.is_some() && known.origin == unknown.origin);
    // After a purge the addresses may be reused, so the access is not reported.
    let again = run(|a| {
        unmap(a);
        a.call(PURGE).unwrap();
        a.mov(byte_ptr(0x10_1008), 1).unwrap();
    });
    assert!(matches!(again, RunOutcome::Ended(_)), "{again:?}");
}
