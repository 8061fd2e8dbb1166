//! Tests that RAM and vCPU roll back exactly, after writes by the guest, a device or a debugger.

use iced_x86::code_asm::*;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::TestCaseResult;
use vm_memory::{Bytes, GuestAddress};
use x86_dbt::{Checkpoint, Cpu, Cpuid, ExitReason, Features, Ram, SavedCpu, Vendor};

use crate::common::{CODE, Guest, dirty_pages};
use crate::saved::memory;
use crate::saved::random::{Recorder, check_until_timeout, guest, steps};

#[derive(Clone, Debug)]
enum Action {
    Run(u64),
    Checkpoint,
    Restore(prop::sample::Index),
    Remove(prop::sample::Index),
    /// A write by a device or a debugger.
    Write {
        at: u64,
        by_device: bool,
    },
}

fn action() -> impl Strategy<Value = Action> {
    // Addresses in the stack, the code, the data and the page tables.
    let location = prop::sample::select(vec![0x8ff0u64, CODE + 20, 0x1_0ffe, 0x10_3010, 0x18_0008]);
    prop_oneof![
        6 => (1u64..500).prop_map(Action::Run),
        3 => Just(Action::Checkpoint),
        3 => any::<prop::sample::Index>().prop_map(Action::Restore),
        1 => any::<prop::sample::Index>().prop_map(Action::Remove),
        1 => (location, any::<bool>()).prop_map(|(at, by_device)| Action::Write { at, by_device }),
    ]
}

#[derive(Clone, Debug)]
struct Case {
    steps: Vec<Vec<u8>>,
    period: u64,
    translate: Option<u32>,
    actions: Vec<Action>,
}

fn case() -> impl Strategy<Value = Case> {
    let translate = prop::option::weighted(0.8, 0u32..4);
    (steps(), 3u64..300, translate, vec(action(), 1..24)).prop_map(
        |(steps, period, translate, actions)| Case {
            steps,
            period,
            translate,
            actions,
        },
    )
}

/// A checkpoint, and the complete state at that time.
struct SavedPoint {
    checkpoint: Checkpoint,
    cpu: SavedCpu,
    memory: Vec<u8>,
    platform: Recorder,
}

fn changed_pages(before: &[u8], now: &[u8]) -> Vec<u64> {
    let pages = before.chunks(4096).zip(now.chunks(4096)).zip(0..);
    let changed = pages.filter(|((before, now), _)| before != now);
    changed.map(|(_, page)| page * 4096).collect()
}

fn check(case: &Case) -> TestCaseResult {
    let mut guest = guest(&case.steps);
    let mut platform = Recorder::new(case.period);
    guest.cpu.jit_mut().set_threshold(case.translate);
    let ram = guest.cpu.ram().clone();
    let mut saved_points: Vec<SavedPoint> = Vec::new();
    for action in &case.actions {
        match action {
            Action::Run(budget) => {
                guest.cpu.resume(&mut platform, *budget);
            }
            Action::Checkpoint => saved_points.push(SavedPoint {
                checkpoint: ram.checkpoint(),
                cpu: guest.cpu.save(),
                memory: memory(&guest),
                platform: platform.clone(),
            }),
            Action::Restore(to) if !saved_points.is_empty() => {
                let at = to.index(saved_points.len());
                for later in saved_points.drain(at + 1..).collect::<Vec<_>>() {
                    prop_assert!(ram.copies(later.checkpoint).is_some());
                }
                let to = &saved_points[at];
                let changed = changed_pages(&to.memory, &memory(&guest));
                prop_assert_eq!(ram.changed_since(to.checkpoint), Some(changed.clone()));
                prop_assert_eq!(ram.restore(to.checkpoint), Some(changed.len()));
                guest.cpu.restore(&to.cpu).unwrap();
                platform = to.platform.clone();
                prop_assert!(memory(&guest) == to.memory, "memory differs");
            }
            Action::Remove(which) if !saved_points.is_empty() => {
                let removed = saved_points
                    .remove(which.index(saved_points.len()))
                    .checkpoint;
                prop_assert!(ram.remove_checkpoint(removed) && !ram.remove_checkpoint(removed));
                prop_assert_eq!((ram.restore(removed), ram.copies(removed)), (None, None));
            }
            Action::Write { at, by_device } => {
                let bytes = [0x90; 4];
                if *by_device {
                    ram.before_write(*at, 4);
                    guest.load(*at, &bytes);
                    guest.cpu.memory_written(*at, 4);
                } else {
                    guest.cpu.write_linear(*at, &bytes);
                }
            }
            Action::Restore(_) | Action::Remove(_) => {}
        }
    }
    // Rollbacks must leave no hidden state, so the vCPU must behave like a freshly restored copy.
    let mut copy = crate::saved::restored_copy(&guest);
    let mut other = platform.clone();
    for _ in 0..5 {
        let exit = guest.cpu.resume(&mut platform, 200);
        prop_assert_eq!(copy.cpu.resume(&mut other, 200), exit);
        prop_assert_eq!(copy.cpu.save(), guest.cpu.save());
        prop_assert!(memory(&copy) == memory(&guest), "memory differs");
    }
    Ok(())
}

#[test]
fn memory_rolls_back_to_any_checkpoint() {
    check_until_timeout(&case(), |case| check(&case));
}

#[test]
fn repeated_run_reuses_page_copies_and_code() {
    let mut guest = Guest::long_mode(|a| {
        let mut again = a.create_label();
        a.mov(ecx, 100).unwrap();
        a.mov(ebx, 0x2_0000).unwrap();
        a.set_label(&mut again).unwrap();
        a.add(qword_ptr(rbx), rcx).unwrap();
        a.add(ebx, 4096).unwrap();
        a.dec(ecx).unwrap();
        a.jne(again).unwrap();
        a.hlt().unwrap();
    });
    guest.cpu.jit_mut().set_threshold(Some(0));
    let (checkpoint, start) = (guest.cpu.ram().checkpoint(), guest.cpu.save());
    let mut decoded = Vec::new();
    for _ in 0..4 {
        assert_eq!(guest.run(), ExitReason::Halt);
        assert_eq!(guest.read_u64(0x2_0000), 100);
        // The guest has written 100 data pages and three page tables.
        assert_eq!(guest.cpu.ram().copies(checkpoint), Some(103));
        assert_eq!(guest.cpu.ram().restore(checkpoint), Some(103));
        guest.cpu.restore(&start).unwrap();
        guest.platform.retired = 0;
        decoded.push((
            guest.cpu.counters().blocks_decoded,
            guest.cpu.jit().counters().units,
        ));
    }
    assert_eq!(decoded[1], decoded[3]);
}

#[test]
fn unused_page_copies_are_freed() {
    let guest = Guest::new(Features::ALL);
    let ram = guest.cpu.ram();
    let checkpoint = ram.checkpoint();
    ram.write_notice().before_write(0, 200 * 4096);
    ram.before_write(2 << 20, u64::MAX);
    assert_eq!(ram.copies(checkpoint), Some(200));
    assert_eq!(ram.restore(checkpoint), Some(0));
    assert_eq!(ram.copies(checkpoint), Some(0));
}

#[test]
fn rollback_marks_pages_dirty() {
    let guest = Guest::long_mode(|a| a.hlt().unwrap());
    let (_, memory) = guest.tracked();
    let ram = Ram::new(memory.clone()).unwrap().with_reported_writes();
    let cpu = Cpu::new(Cpuid::new(Vendor::Amd, Features::ALL, 0), ram).unwrap();
    let checkpoint = cpu.ram().checkpoint();
    cpu.ram().before_write(0x5000, 1);
    memory.write_slice(&[1], GuestAddress(0x5000)).unwrap();
    dirty_pages(&memory);
    assert_eq!(cpu.ram().restore(checkpoint), Some(1));
    assert_eq!(dirty_pages(&memory), [5]);
}

/// A rollback may keep TLB entries for unchanged mappings, but must drop the entries for pages that
/// were remapped after the checkpoint.
#[test]
fn rollback_undoes_remapping() {
    const PAGE: u64 = 0x20_0000;
    for translate in [None, Some(0)] {
        let mut guest = Guest::long_mode(|a| {
            a.mov(rbx, qword_ptr(PAGE)).unwrap();
            a.mov(rax, 0x8003_u64).unwrap();
            a.mov(qword_ptr(0x10_3000), rax).unwrap();
            a.invlpg(byte_ptr(PAGE)).unwrap();
            a.mov(rcx, qword_ptr(PAGE)).unwrap();
            // Write to a page that has never been accessed.
            a.mov(qword_ptr(PAGE + 0x1000), rcx).unwrap();
            a.hlt().unwrap();
        });
        guest.load(0x10_2008, &0x10_3003_u64.to_le_bytes());
        guest.load(0x10_3000, &0x7003_u64.to_le_bytes());
        guest.load(0x10_3008, &0x9003_u64.to_le_bytes());
        guest.load(0x7000, &[7]);
        guest.load(0x8000, &[8]);
        guest.cpu.jit_mut().set_threshold(translate);
        let (checkpoint, start) = (guest.cpu.ram().checkpoint(), guest.cpu.save());
        let mut ends = Vec::new();
        for _ in 0..4 {
            assert_eq!(guest.run(), ExitReason::Halt);
            assert_eq!(
                [guest.gpr(3), guest.gpr(1), guest.read_u64(0x9000)],
                [7, 8, 8]
            );
            // Every run must set the page's accessed and dirty bits again.
            assert_eq!(guest.read_u64(0x10_3008) & 0x60, 0x60);
            ends.push(guest.cpu.save());
            guest.cpu.ram().restore(checkpoint);
            guest.cpu.restore(&start).unwrap();
            guest.platform.retired = 0;
            assert_eq!(guest.cpu.save(), start);
        }
        assert!(ends.iter().all(|end| *end == ends[0]));
    }
}
