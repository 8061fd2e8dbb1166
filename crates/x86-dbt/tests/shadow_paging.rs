//! Tests guests that run on shadow page tables.

use crate::common::{CODE, Guest};
use iced_x86::code_asm::*;
use x86_dbt::guest_paging::shadow::{Config, RootPolicy, SyncPolicy, WritePolicy};
use x86_dbt::internal::mmu::ShadowError;
use x86_dbt::{Cpu, Cpuid, ExitReason, Features, Ram, Vendor};

/// The page table that maps `PAGE`. The entries `FIRST_PTE` and `SECOND_PTE` point to frames that
/// contain the values 1 and 2.
const TABLE: u64 = 0x10_3000;
const PAGE: u64 = 0x20_0000;
const FIRST_PTE: i32 = 0x5067;
const SECOND_PTE: i32 = 0x6067;

fn write_protect_config() -> Config {
    Config {
        sync: SyncPolicy::WriteProtect,
        ..Config::new(512, 16)
    }
}

/// Returns a configuration for each combination of policies. Three more configurations have frame
/// limits so low that page table, data or code accesses must be emulated.
fn configs() -> Vec<Config> {
    let mut all = Vec::from([0x103, 0x100, 1].map(|frames| Config::new(frames, 16)));
    for roots in [RootPolicy::DiscardOnSwitch, RootPolicy::Cache(2)] {
        for sync in [SyncPolicy::WriteProtect, SyncPolicy::OutOfSync] {
            all.extend(
                [WritePolicy::Zap, WritePolicy::Update].map(|writes| Config {
                    roots,
                    sync,
                    writes,
                    ..write_protect_config()
                }),
            );
        }
    }
    all
}

fn with_table(mut guest: Guest, config: Config) -> Guest {
    guest.load_words(0x10_2008, 8, &[TABLE | 7]);
    guest.load_words(TABLE, 8, &[FIRST_PTE.try_into().unwrap()]);
    guest.load(0x5000, &[1]);
    guest.load(0x6000, &[2]);
    guest.cpu.mmu_mut().set_shadow_paging(Some(config)).unwrap();
    guest
}

/// Emits a ten-iteration loop that maps `PAGE` to each frame in turn and accumulates the values it
/// reads in EDX.
fn remap(a: &mut CodeAssembler, table: u64, flush: impl Fn(&mut CodeAssembler)) {
    let mut again = a.create_label();
    a.mov(ecx, 10).unwrap();
    a.set_label(&mut again).unwrap();
    for entry in [SECOND_PTE, FIRST_PTE] {
        a.mov(dword_ptr(table), entry).unwrap();
        flush(a);
        a.shl(edx, 1).unwrap();
        a.add(edx, dword_ptr(PAGE)).unwrap();
    }
    a.dec(ecx).unwrap();
    a.jnz(again).unwrap();
    a.hlt().unwrap();
}

fn assert_remaps(make: impl Fn(Config) -> Guest) {
    let sum = (0..10).fold(0, |sum, _| (2 * sum + 2) * 2 + 1);
    for config in configs() {
        for after in [None, Some(1)] {
            let mut guest = make(config);
            guest.cpu.jit_mut().set_threshold(after);
            assert_eq!(guest.run(), ExitReason::Halt);
            assert_eq!(guest.gpr(2), sum, "{config:?}, translated after {after:?}");
            assert_eq!(guest.cpu.mmu().check_shadow(), Ok(()));
            assert!(guest.cpu.mmu().shadow_counters().unwrap().exits() > 20);
        }
    }
}

#[test]
fn every_tlb_flush_exposes_updated_pte() {
    let flushes: [fn(&mut CodeAssembler); 5] = [
        |a| a.invlpg(ptr(PAGE)).unwrap(),
        |a| {
            a.mov(rax, cr3).unwrap();
            a.mov(cr3, rax).unwrap();
        },
        |a| {
            a.mov(rax, cr4).unwrap();
            a.xor(rax, 0x80).unwrap();
            a.mov(cr4, rax).unwrap();
        },
        |a| invpcid(a, 0),
        |a| invpcid(a, 3),
    ];
    fn invpcid(a: &mut CodeAssembler, kind: i32) {
        a.mov(dword_ptr(0x7008), u32::try_from(PAGE).unwrap())
            .unwrap();
        a.mov(eax, kind).unwrap();
        a.invpcid(rax, ptr(0x7000)).unwrap();
    }
    for flush in flushes {
        assert_remaps(|config| with_table(Guest::long_mode(|a| remap(a, TABLE, flush)), config));
    }
}

/// The guest leaves CR0.WP clear, so its ring 0 writes to read-only pages must succeed.
#[test]
fn guest_enables_32_bit_and_pae_paging() {
    for is_pae in [false, true] {
        let (bits, root, entry) = match is_pae {
            true => (0x20, 0x10_1000, TABLE),
            false => (0, 0x10_4000, 0x10_5000 + 4 * 512),
        };
        assert_remaps(|config| {
            let guest = Guest::protected_mode(|a| {
                for (register, value) in [(cr4, bits), (cr3, root), (cr0, 0x8000_0011_u32)] {
                    a.mov(eax, value).unwrap();
                    a.mov(register, eax).unwrap();
                }
                remap(a, entry, |a| a.invlpg(ptr(PAGE)).unwrap());
            });
            guest.load_words(0x10_1000, 8, &[0x10_2001]);
            guest.load_words(0x10_2000, 8, &[0x87]);
            guest.load_words(0x10_4000, 4, &[0x10_5007]);
            let identity = Vec::from_iter((0..512).map(|frame| frame << 12 | 1));
            guest.load_words(0x10_5000, 4, &identity);
            with_table(guest, config)
        });
    }
}

/// Creates a guest that flushes `PAGE` from the TLB, reads it into EDX and halts. It repeats this
/// each time it is woken.
fn reader() -> Guest {
    let guest = Guest::long_mode(|a| {
        a.invlpg(ptr(PAGE)).unwrap();
        a.mov(edx, dword_ptr(PAGE)).unwrap();
        a.hlt().unwrap();
        a.jmp(CODE).unwrap();
    });
    with_table(guest, write_protect_config())
}

fn read(guest: &mut Guest) -> u64 {
    guest.cpu.vmm_mut().wake();
    assert_eq!(guest.run(), ExitReason::Halt);
    guest.gpr(2)
}

#[test]
fn dma_to_page_table_takes_effect_only_when_reported() {
    let mut guest = reader();
    assert_eq!(read(&mut guest), 1);
    guest.load(TABLE, &SECOND_PTE.to_le_bytes());
    assert_eq!(read(&mut guest), 1);
    assert!(guest.cpu.mmu().check_shadow().is_err());
    guest.platform.written.push((TABLE - 8, 16));
    assert_eq!(read(&mut guest), 2);
    assert_eq!(guest.cpu.mmu().check_shadow(), Ok(()));

    guest.load(TABLE, &FIRST_PTE.to_le_bytes());
    guest.cpu.mmu_mut().set_shadow_paging(None).unwrap();
    assert_eq!(
        (read(&mut guest), guest.cpu.mmu().shadow_counters()),
        (1, None)
    );
}

#[test]
fn restore_resets_shadow_tables() {
    let mut guest = reader();
    assert_eq!(read(&mut guest), 1);
    let saved = guest.cpu.save();
    for (entry, number) in [(SECOND_PTE, 2), (FIRST_PTE, 1)] {
        guest.load(TABLE, &entry.to_le_bytes());
        guest.cpu.restore(&saved).unwrap();
        guest.platform.retired = 0;
        assert_eq!(read(&mut guest), number);
        assert_eq!(
            guest.cpu.mmu().shadow_config(),
            Some(write_protect_config())
        );
    }
}

#[test]
fn shadow_paging_rejects_unsupported_configurations() {
    let memory = Guest::new(Features::ALL).memory;
    let ram = || Ram::new(memory.clone()).unwrap();
    let cpuid = |vendor| Cpuid::new(vendor, Features::ALL, 0);
    let (amd, shared) = (|| cpuid(Vendor::Amd), ram());
    let _other = Cpu::new(amd(), shared.clone()).unwrap();
    let no_root = Config {
        roots: RootPolicy::Cache(0),
        ..write_protect_config()
    };
    let usual = write_protect_config();
    for (cpuid, ram, config, error) in [
        (amd().with_svm(), ram(), usual, ShadowError::Nesting),
        (
            cpuid(Vendor::Intel).with_vmx(),
            ram(),
            usual,
            ShadowError::Nesting,
        ),
        (amd(), shared, usual, ShadowError::Processors),
        (amd(), ram().in_parallel(), usual, ShadowError::Processors),
        (
            amd(),
            ram().with_outside_writes(),
            usual,
            ShadowError::OutsideWrites,
        ),
        (amd(), ram(), Config::new(512, 15), ShadowError::Config),
        (amd(), ram(), no_root, ShadowError::Config),
    ] {
        let mut cpu = Cpu::new(cpuid, ram).unwrap();
        assert_eq!(cpu.mmu_mut().set_shadow_paging(Some(config)), Err(error));
        assert_eq!(cpu.mmu().shadow_config(), None);
    }
}

#[test]
#[should_panic = "must see all DMA"]
fn shadow_paging_rejects_externally_written_ram() {
    let mut cpu = reader().cpu;
    cpu.set_ram(cpu.ram().clone().with_outside_writes());
}

#[test]
#[should_panic = "cannot see other processors' writes"]
fn shadow_paging_panics_with_second_vcpu() {
    let mut cpu = reader().cpu;
    let _other = Cpu::new(Cpuid::new(Vendor::Amd, Features::ALL, 0), cpu.ram().clone());
    cpu.resume(&mut x86_dbt::Isolated, 1);
}
