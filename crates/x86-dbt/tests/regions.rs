//! Tests read-only memory, and changes to the memory map between runs.

use std::iter::once;
use std::sync::Arc;

use iced_x86::code_asm::*;
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap, GuestRegionMmap};
use x86_dbt::Ram;

use crate::common::{CODE, Guest, assembled};

/// An address that is initially not backed by RAM.
const HOTPLUG_ADDRESS: u64 = 0x40_0000;
/// Number of loop iterations per run. Each iteration takes three instructions.
const ROUNDS: u64 = 100;

/// Reads `HOTPLUG_ADDRESS` to EAX and adds `step` to EBX in an endless loop.
fn reader(step: i32) -> impl FnOnce(&mut CodeAssembler) {
    move |a| {
        let mut again = a.create_label();
        a.set_label(&mut again).unwrap();
        a.mov(eax, dword_ptr(HOTPLUG_ADDRESS)).unwrap();
        a.add(ebx, step).unwrap();
        a.jmp(again).unwrap();
    }
}

fn region(at: u64, first: u32) -> Arc<GuestRegionMmap> {
    let region = GuestRegionMmap::from_range(GuestAddress(at), 0x1000, None).unwrap();
    let memory = GuestMemoryMmap::from_regions(vec![region]).unwrap();
    memory.write_obj(first, GuestAddress(at)).unwrap();
    let (_, region) = memory.remove_region(GuestAddress(at), 0x1000).unwrap();
    region
}

#[test]
fn translations_survive_region_hotplug() {
    let mut guest = Guest::protected_mode(reader(1));
    guest.cpu.jit_mut().set_threshold(Some(1));
    guest.run_for(3 * ROUNDS);
    assert_eq!((guest.gpr(0), guest.gpr(3)), (0xffff_ffff, ROUNDS));
    let decoded = guest.cpu.counters().blocks_decoded;
    let alone = guest.memory.clone();
    let more = alone.insert_region(region(HOTPLUG_ADDRESS, 5)).unwrap();
    let other = alone.insert_region(region(HOTPLUG_ADDRESS, 7)).unwrap();
    for (round, (memory, read)) in (2..).zip([(more, 5), (other, 7), (alone, 0xffff_ffff)]) {
        let ram = Ram::new(memory)
            .unwrap()
            .with_reported_writes()
            .replacing(guest.cpu.ram());
        guest.cpu.set_ram(ram);
        guest.run_for(3 * ROUNDS);
        assert_eq!((guest.gpr(0), guest.gpr(3)), (read, round * ROUNDS));
    }
    assert_eq!(guest.cpu.counters().blocks_decoded, decoded);
}

#[test]
fn replaced_region_invalidates_code() {
    for replaces in [true, false] {
        let mut guest = Guest::protected_mode(reader(1));
        guest.cpu.jit_mut().set_threshold(Some(1));
        guest.run_for(3 * ROUNDS);
        let memory: GuestMemoryMmap =
            GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 2 << 20)]).unwrap();
        let code = assembled(32, CODE, reader(2));
        memory.write_slice(&code, GuestAddress(CODE)).unwrap();
        let mut ram = Ram::new(memory).unwrap().with_reported_writes();
        if replaces {
            ram = ram.replacing(guest.cpu.ram());
        }
        guest.cpu.set_ram(ram);
        guest.run_for(3 * ROUNDS);
        assert_eq!(guest.gpr(3), 3 * ROUNDS, "replacing: {replaces}");
    }
}

#[test]
fn the_first_write_to_each_huge_page_is_reported() {
    let mut guest = Guest::protected_mode(|a| {
        a.mov(eax, dword_ptr(0x4000)).unwrap();
        for at in [
            0x5004,
            0x7000,
            HOTPLUG_ADDRESS + 8,
            0x6000,
            HOTPLUG_ADDRESS + 0x20_0000,
        ] {
            a.mov(dword_ptr(at), eax).unwrap();
        }
        a.hlt().unwrap();
    });
    let memory = guest
        .memory
        .insert_region(region(HOTPLUG_ADDRESS, 5))
        .unwrap();
    guest
        .cpu
        .set_ram(Ram::new(memory).unwrap().with_reported_writes());
    let (sender, reported) = std::sync::mpsc::channel();
    (guest.cpu)
        .mmu_mut()
        .on_first_writes(move |gpa| sender.send(gpa).unwrap());
    guest.run();
    let reported: Vec<_> = reported.try_iter().collect();
    assert_eq!(
        reported,
        [0x5004, HOTPLUG_ADDRESS + 8],
        "the last address has no RAM"
    );
}

#[test]
fn writes_to_read_only_memory_go_to_devices() {
    const ROM: u64 = 0x5000;
    let mut guest = Guest::protected_mode(|a| {
        let mut again = a.create_label();
        a.mov(ecx, 20).unwrap();
        a.set_label(&mut again).unwrap();
        a.add(eax, dword_ptr(ROM)).unwrap();
        a.mov(dword_ptr(ROM), ecx).unwrap();
        a.dec(ecx).unwrap();
        a.jne(again).unwrap();
        a.mov(edi, 0x4ffe).unwrap();
        a.stosd().unwrap();
        a.hlt().unwrap();
    });
    guest.load(ROM, &3_u32.to_le_bytes());
    guest.cpu.jit_mut().set_threshold(Some(1));
    let ram = Ram::new(guest.memory.clone())
        .unwrap()
        .with_reported_writes();
    guest
        .cpu
        .set_ram(ram.with_read_only(once(ROM..ROM + 0x1000)));
    guest.run();
    assert_eq!(guest.gpr(0), 60, "it reads what is there");
    let written = (1..=20).rev().map(|n| (ROM, n));
    let written: Vec<_> = written.chain([(ROM, 0)]).collect();
    assert_eq!(guest.platform.mmio, written);
    let around = guest.read_u64(ROM - 2);
    assert_eq!(
        around,
        3 << 16 | 60,
        "only the part before the page is in memory"
    );
}

#[test]
fn page_tables_in_read_only_memory_are_not_marked() {
    const TABLES: u64 = 0x10_0000;
    let mut guest = Guest::long_mode(|a| {
        a.mov(dword_ptr(0x5000), 9).unwrap();
        a.hlt().unwrap();
    });
    let entries = |guest: &Guest| [0, 1, 2].map(|n| guest.read_u64(TABLES + n * 0x1000));
    let before = entries(&guest);
    let ram = Ram::new(guest.memory.clone())
        .unwrap()
        .with_reported_writes();
    guest
        .cpu
        .set_ram(ram.with_read_only(once(TABLES..TABLES + 0x3000)));
    guest.run();
    assert_eq!((guest.read_u32(0x5000), entries(&guest)), (9, before));
}
