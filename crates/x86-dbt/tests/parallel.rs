//! Tests parallel vCPUs: memory ordering, locked instructions and cross-modifying code.
//!
//! The litmus tests use the standard names from the x86-TSO literature.

use std::thread;

use crate::common::{Guest, TestPlatform, assembled, long_mode_state};
use iced_x86::code_asm::*;
use parking_lot::Mutex;
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use x86_dbt::{Cpu, Cpuid, ExitReason, Features, Ram, Vendor};

/// Shared variables, each in a cache line of its own.
const X: u64 = 0x8000;
const Y: u64 = 0x8080;
const BARRIER_COUNTER: u64 = 0x8100;
/// Eight bytes that begin on one page and end on the next.
const PAGE_CROSSING_WORD: u64 = 0x9ffc;
/// Scratch pages for dummy stores.
const SCRATCH_PAGES: u64 = 0x1_0000;
/// Each vCPU has one page of code starting at `CODE`, and 64 KiB for results starting at `RESULTS`.
const CODE: u64 = 0x2_0000;
const RESULTS: u64 = 0x4_0000;
const RESULTS_BYTES: u64 = 0x1_0000;

fn rounds() -> u32 {
    test_support::cases(2_000)
}

/// How the vCPUs execute the test.
#[derive(Clone, Copy, Debug)]
enum Engine {
    Translated,
    Interpreted,
    /// A data breakpoint is set, which forces every memory access to be checked.
    Checked,
}

const ALL: [Engine; 3] = [Engine::Translated, Engine::Interpreted, Engine::Checked];

type Body<'a> = &'a dyn Fn(&mut CodeAssembler);

/// Emits a spin barrier for `parties` vCPUs. R8 holds the total number of arrivals to wait for.
fn barrier(a: &mut CodeAssembler, parties: i32) {
    let mut wait = a.create_label();
    let mut there = a.create_label();
    a.lock().inc(qword_ptr(BARRIER_COUNTER)).unwrap();
    a.add(r8, parties).unwrap();
    a.set_label(&mut wait).unwrap();
    a.cmp(qword_ptr(BARRIER_COUNTER), r8).unwrap();
    a.jae(there).unwrap();
    a.jmp(wait).unwrap();
    a.set_label(&mut there).unwrap();
    a.nop().unwrap();
}

/// Varies one vCPU's delay from round to round, so that the vCPUs start simultaneously in some
/// rounds.
fn stagger(a: &mut CodeAssembler, number: u8) {
    let mut again = a.create_label();
    if number == 0 {
        a.mov(edx, ecx).unwrap();
        a.and(edx, 1023).unwrap();
    } else {
        a.mov(edx, 512).unwrap();
    }
    a.set_label(&mut again).unwrap();
    a.dec(edx).unwrap();
    a.jns(again).unwrap();
}

/// Runs each body on its own vCPU, concurrently, for `rounds()` rounds. X and Y are zero at the
/// start of each round. Returns the memory, and the EAX value of each body in each round.
fn run_concurrently(engine: Engine, bodies: &[Body<'_>]) -> (GuestMemoryMmap, Vec<Vec<u32>>) {
    let memory = Guest::long_mode(|a| a.hlt().unwrap()).memory;
    let ram = Ram::new(memory.clone())
        .unwrap()
        .with_reported_writes()
        .in_parallel();
    let parties = i32::try_from(bodies.len()).unwrap();
    let mut processors = Vec::new();
    for (number, body) in (0u8..).zip(bodies) {
        let at = CODE + u64::from(number) * 0x1000;
        let code = assembled(64, at, |a| {
            let mut again = a.create_label();
            a.xor(r8d, r8d).unwrap();
            a.mov(ecx, rounds()).unwrap();
            a.set_label(&mut again).unwrap();
            barrier(a, parties);
            stagger(a, number);
            body(a);
            a.mov(dword_ptr(rdi + rcx * 4), eax).unwrap();
            barrier(a, parties);
            if number == 0 {
                a.mov(dword_ptr(X), 0).unwrap();
                a.mov(dword_ptr(Y), 0).unwrap();
            }
            a.dec(ecx).unwrap();
            a.jne(again).unwrap();
            a.hlt().unwrap();
        });
        memory.write_slice(&code, GuestAddress(at)).unwrap();
        let cpuid = Cpuid::new(Vendor::Amd, Features::ALL, 0).with_apic_id(number);
        let mut cpu = Cpu::new(cpuid, ram.clone()).unwrap();
        let mut state = cpu.state();
        long_mode_state(&mut state);
        state.registers.rip = at;
        state.registers.gpr[4] -= u64::from(number) * 0x100;
        state.registers.gpr[7] = RESULTS + u64::from(number) * RESULTS_BYTES;
        match engine {
            Engine::Translated => cpu.jit_mut().set_threshold(Some(1)),
            Engine::Interpreted => cpu.jit_mut().set_threshold(None),
            Engine::Checked => {
                // A write breakpoint at 0x500, which is never accessed.
                (state.debug[0], state.debug[7]) = (0x500, 0x1_0401);
            }
        }
        cpu.set_state(&state);
        processors.push(cpu.into_send().expect("it can run on any thread"));
    }
    // Run only one race at a time. The vCPUs spin at each barrier, and can only race if they are on
    // host cores simultaneously.
    static CORES: Mutex<()> = Mutex::new(());
    let _cores = CORES.lock();
    let time_slice = match engine {
        Engine::Translated => 20_000,
        Engine::Interpreted | Engine::Checked => 2_500,
    };
    thread::scope(|scope| {
        for cpu in processors {
            scope.spawn(move || {
                let mut cpu = cpu.into_inner();
                let mut platform = TestPlatform {
                    deadline: u64::MAX,
                    ..TestPlatform::default()
                };
                // Yield after each time slice, in case another vCPU is waiting for this core.
                while cpu.resume(&mut platform, time_slice) != ExitReason::Halt {
                    thread::yield_now();
                }
            });
        }
    });
    let results = (0..bodies.len() as u64).map(|number| {
        let first = RESULTS + number * RESULTS_BYTES + 4;
        let at = (0..u64::from(rounds())).map(|round| GuestAddress(first + round * 4));
        at.map(|at| memory.read_obj(at).unwrap()).collect()
    });
    let results = results.collect();
    (memory, results)
}

/// Returns the number of rounds in which the vCPUs produced the `wanted` results.
fn count<const N: usize>(results: &[Vec<u32>], wanted: [u32; N]) -> usize {
    let is_match = |round: &usize| {
        wanted
            .iter()
            .zip(results)
            .all(|(it, all)| all[*round] == *it)
    };
    (0..rounds() as usize).filter(is_match).count()
}

fn store(a: &mut CodeAssembler, at: u64, value: i32) {
    a.mov(dword_ptr(at), value).unwrap();
}

fn load(a: &mut CodeAssembler, at: u64) {
    a.mov(eax, dword_ptr(at)).unwrap();
}

/// Loads `first` and then `second`, and packs both values into EAX, the first in the low bits.
fn load_both(a: &mut CodeAssembler, first: u64, second: u64) {
    a.mov(eax, dword_ptr(first)).unwrap();
    a.mov(edx, dword_ptr(second)).unwrap();
    a.shl(edx, 4).unwrap();
    a.or(eax, edx).unwrap();
}

#[test]
fn fence_prevents_store_load_reordering() {
    // SB (store buffering). Without a fence both vCPUs may read 0, although that is rare on hosts
    // whose cores share a cache.
    let fences: [(&str, Body<'_>); 5] = [
        ("MFENCE", &|a| a.mfence().unwrap()),
        ("LOCK", &|a| a.lock().add(dword_ptr(rsp), 0).unwrap()),
        ("XCHG", &|a| a.xchg(dword_ptr(rsp), edx).unwrap()),
        ("MOV CR3", &|a| {
            a.mov(rdx, cr3).unwrap();
            a.mov(cr3, rdx).unwrap();
        }),
        ("CPUID", &|a| {
            a.mov(r9, rcx).unwrap();
            a.cpuid().unwrap();
            a.mov(rcx, r9).unwrap();
        }),
    ];
    let run = |engine, fence: Body<'_>| {
        let side = |own, other| {
            move |a: &mut CodeAssembler| {
                // These addresses all map to one set of the host's cache. The resulting misses
                // delay the store under test.
                for page in 0..16 {
                    store(a, SCRATCH_PAGES + own * 32 + page * 4096, 1);
                }
                store(a, own, 1);
                fence(a);
                load(a, other);
            }
        };
        let (_, results) = run_concurrently(engine, &[&side(X, Y), &side(Y, X)]);
        count(&results, [0, 0])
    };
    for engine in ALL {
        for (name, fence) in fences {
            assert_eq!(run(engine, fence), 0, "{name}, {engine:?}");
        }
    }
    let seen: usize = (0..5).map(|_| run(Engine::Translated, &|_| ())).sum();
    println!("{seen} of {} rounds without a fence", 5 * rounds());
}

#[test]
fn message_passing_and_load_ordering_hold() {
    for engine in ALL {
        // MP (message passing). A reader that sees the flag Y must also see the message X.
        let (_, results) = run_concurrently(
            engine,
            &[
                &|a| {
                    store(a, X, 1);
                    store(a, Y, 1);
                },
                &|a| load_both(a, Y, X),
            ],
        );
        assert_eq!(count(&results[1..], [0x01]), 0, "MP, {engine:?}");
        // LB (load buffering). Each vCPU loads before it stores, so the two loads cannot both
        // return 1.
        let side = |from, to| {
            move |a: &mut CodeAssembler| {
                load(a, from);
                store(a, to, 1);
            }
        };
        let (_, results) = run_concurrently(engine, &[&side(X, Y), &side(Y, X)]);
        assert_eq!(count(&results, [1, 1]), 0, "LB, {engine:?}");
    }
}

#[test]
fn stores_have_total_order() {
    for engine in [Engine::Translated, Engine::Checked] {
        // IRIW (independent reads of independent writes). Two readers must agree on the order of
        // two writes.
        let (_, results) = run_concurrently(
            engine,
            &[
                &|a| store(a, X, 1),
                &|a| store(a, Y, 1),
                &|a| load_both(a, X, Y),
                &|a| load_both(a, Y, X),
            ],
        );
        assert_eq!(count(&results[2..], [0x01, 0x01]), 0, "IRIW, {engine:?}");
    }
    for engine in ALL {
        // 2+2W. Each vCPU writes 1 to one variable and then 2 to the other, so the variables cannot
        // both end up as 1.
        let side = |first, second| {
            move |a: &mut CodeAssembler| {
                store(a, first, 1);
                store(a, second, 2);
                barrier(a, 2);
                load_both(a, X, Y);
            }
        };
        let (_, results) = run_concurrently(engine, &[&side(X, Y), &side(Y, X)]);
        assert_eq!(count(&results, [0x11]), 0, "2+2W, {engine:?}");
    }
}

#[test]
fn locked_instructions_are_atomic() {
    for engine in ALL {
        let body = |a: &mut CodeAssembler| {
            let mut again = a.create_label();
            a.lock().inc(dword_ptr(X + 16)).unwrap();
            a.mov(eax, 1).unwrap();
            a.lock().xadd(dword_ptr(X + 20), eax).unwrap();
            a.mov(eax, dword_ptr(X + 24)).unwrap();
            a.set_label(&mut again).unwrap();
            a.lea(edx, ptr(rax + 1)).unwrap();
            a.lock().cmpxchg(dword_ptr(X + 24), edx).unwrap();
            a.jne(again).unwrap();
            a.lock().inc(qword_ptr(PAGE_CROSSING_WORD)).unwrap();
            a.lock().sub(qword_ptr(X + 32), 1).unwrap();
            // A locked ADD with an immediate.
            a.lock().add(dword_ptr(X + 40), 1).unwrap();
        };
        let (memory, _) = run_concurrently(engine, &[&body, &body]);
        let word = |at| memory.read_obj::<u32>(GuestAddress(at)).unwrap();
        for at in [X + 16, X + 20, X + 24, PAGE_CROSSING_WORD, X + 40] {
            assert_eq!(word(at), 2 * rounds(), "{at:#x}, {engine:?}");
        }
        let down = memory.read_obj::<i64>(GuestAddress(X + 32)).unwrap();
        assert_eq!(down, -2 * i64::from(rounds()));
    }
}

/// All uses of a comparison's flags must agree, even if another vCPU changes its memory operand.
#[test]
fn flags_come_from_single_load() {
    let (_, results) = run_concurrently(
        Engine::Translated,
        &[
            &|a| {
                let (mut other, mut wrong) = (a.create_label(), a.create_label());
                let mut end = a.create_label();
                a.xor(eax, eax).unwrap();
                a.cmp(dword_ptr(X), 1).unwrap();
                a.je(other).unwrap();
                // The TLB check for this access overwrites the host's RFLAGS, so the guest's flags
                // must be restored afterwards.
                a.mov(rdx, qword_ptr(rsp)).unwrap();
                a.je(wrong).unwrap();
                a.jmp(end).unwrap();
                a.set_label(&mut other).unwrap();
                a.mov(rdx, qword_ptr(rsp)).unwrap();
                a.je(end).unwrap();
                a.set_label(&mut wrong).unwrap();
                a.mov(eax, 7).unwrap();
                a.set_label(&mut end).unwrap();
            },
            &|a| store(a, X, 1),
        ],
    );
    assert_eq!(count(&results, [7]), 0);
}

/// One vCPU writes a function, and signals the other with a plain store.
#[test]
fn cross_modified_code_runs_after_signal() {
    const FUNCTION: u64 = 0x6000;
    for engine in ALL {
        let (_, results) = run_concurrently(
            engine,
            &[
                &|a| {
                    // Write `mov eax, imm32; ret`, with the round number in ECX as the immediate.
                    a.mov(byte_ptr(FUNCTION), 0xb8).unwrap();
                    a.mov(dword_ptr(FUNCTION + 1), ecx).unwrap();
                    a.mov(byte_ptr(FUNCTION + 5), 0xc3).unwrap();
                    store(a, X, 1);
                },
                &|a| {
                    let (mut wait, mut there) = (a.create_label(), a.create_label());
                    a.set_label(&mut wait).unwrap();
                    a.cmp(dword_ptr(X), 1).unwrap();
                    a.je(there).unwrap();
                    a.pause().unwrap();
                    a.jmp(wait).unwrap();
                    a.set_label(&mut there).unwrap();
                    a.call(FUNCTION).unwrap();
                },
            ],
        );
        let expected: Vec<_> = (1..=rounds()).collect();
        assert!(results[1] == expected, "{engine:?}");
    }
}
