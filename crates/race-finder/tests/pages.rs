//! Freed pages, and unmapped addresses.

use iced_x86::code_asm::*;
use machine::{Machine, StartState};
use race_finder::{Certainty, Detectors, Fault, Finding, Ran};

use crate::common::{CODE, MEMSET, MODULE, OBJECT, PAGES, kernel, put};

/// Functions of a kernel that only return.
const FREE: u64 = 0x1_5000;
const LET_GO: u64 = 0x1_5010;
const UNMAP: u64 = 0x1_5020;
const PURGE: u64 = 0x1_5030;
const FAULT: u64 = 0x1_5040;
const OWNER: u64 = 0x1_5100;
const PAGE: u64 = OBJECT & !4095;

/// Runs a module with this code.
fn run(module: impl FnOnce(&mut CodeAssembler)) -> Ran {
    let (ram, kernel) = kernel(&format!(
        "{FREE:x} T free_unref_page\n{LET_GO:x} T __free_pages\n{UNMAP:x} T __vunmap_range_noflush\n\
         {PURGE:x} t __purge_vmap_area_lazy\n{FAULT:x} t page_fault_oops\n{OWNER:x} T post_alloc_hook\n"
    ));
    for function in [FREE, LET_GO, UNMAP, PURGE, FAULT] {
        put(&ram, function, |a| a.ret().unwrap());
    }
    // Allocates the page again.
    put(&ram, OWNER, |a| {
        a.mov(rdi, PAGE).unwrap();
        a.mov(edx, 4096).unwrap();
        a.call(MEMSET).unwrap();
        a.ret().unwrap();
    });
    put(&ram, CODE, |a| {
        a.mov(rsp, 0x7_0000_u64).unwrap();
        a.call(MODULE).unwrap();
        a.hlt().unwrap();
    });
    put(&ram, MODULE, |a| {
        module(a);
        a.ret().unwrap();
    });
    let mut machine = Machine::loaded(ram, StartState::linux_64(CODE))
        .build()
        .unwrap();
    Detectors::new(kernel, &mut machine).run(&mut machine, 100_000)
}

fn found(ran: Ran) -> Finding {
    match ran {
        Ran::Found(finding) => *finding,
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
    let finding = found(run(|a| {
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
    let given_out = run(|a| {
        with_page(a, FREE, 0);
        a.call(OWNER).unwrap();
        a.mov(byte_ptr(PAGE + 100), 1).unwrap();
        with_page(a, LET_GO, 0);
    });
    assert!(matches!(given_out, Ran::Ended(_)), "{given_out:?}");
}

#[test]
fn page_double_free_is_detected() {
    let twice = found(run(|a| {
        with_page(a, LET_GO, 0);
        with_page(a, FREE, 0);
        with_page(a, LET_GO, 0);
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
    // The vCPU may still have a cached translation, or not.
    let known = found(run(|a| {
        unmap(a);
        a.mov(byte_ptr(0x10_1008), 1).unwrap();
    }));
    let unknown = found(run(|a| {
        unmap(a);
        a.mov(rdi, 0x6_0000_u64).unwrap();
        a.mov(esi, 2).unwrap();
        a.mov(rdx, 0x10_1008_u64).unwrap();
        a.call(FAULT).unwrap();
    }));
    assert_eq!((&known.fault, &unknown.fault), (&fault, &fault));
    assert!(known.origin.is_some() && known.origin == unknown.origin);
    // Something else may be mapped there by then.
    let again = run(|a| {
        unmap(a);
        a.call(PURGE).unwrap();
        a.mov(byte_ptr(0x10_1008), 1).unwrap();
    });
    assert!(matches!(again, Ran::Ended(_)), "{again:?}");
}
