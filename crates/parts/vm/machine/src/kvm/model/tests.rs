use guest_boot::StartState;
use guest_boot::kernel::{allocate_ram, write_boot_tables};
use pc_board::{Board, BoardConfig, Chipset};
use vm_memory::{Bytes, GuestAddress};

use super::*;
use crate::dbt::{CpuModel, DbtEngine};

const CODE: u64 = 0x1_0000;

#[test]
fn kvm_cpuid_table_matches_emulator() {
    for model in [CpuModel::Default, CpuModel::MaxXapic, CpuModel::MaxIntel] {
        let ram = allocate_ram(1 << 20).unwrap();
        write_boot_tables(&ram).unwrap();
        // cpuid
        ram.write_slice(&[0x0f, 0xa2], GuestAddress(CODE)).unwrap();
        let start = StartState::linux_64(CODE);
        let mut engine = DbtEngine::new(&ram, &start, Chipset::Acpi, model).unwrap();
        let mut board = Board::new(BoardConfig::new(1 << 20, Box::new(std::io::sink())));
        let begin = engine.processor().registers();
        for entry in to_kvm_cpuid(engine.cpuid()).as_slice() {
            let mut registers = begin;
            registers.gpr[0] = entry.function.into();
            registers.gpr[1] = entry.index.into();
            engine.processor().set_registers(&registers);
            engine.run_for(&mut board, 1);
            let reported = engine.processor().registers().gpr;
            let expected = [entry.eax, entry.ecx, entry.edx, entry.ebx].map(u64::from);
            assert_eq!(
                reported[..4],
                expected,
                "{model:?}, leaf {:#x}",
                entry.function
            );
        }
    }
}

fn emulator_cpuid_table(model: CpuModel) -> CpuId {
    let ram = allocate_ram(1 << 20).unwrap();
    let engine = DbtEngine::new(&ram, &StartState::reset(), Chipset::Acpi, model);
    to_kvm_cpuid(engine.unwrap().cpuid())
}

#[test]
fn missing_host_features_are_named() {
    let wanted = emulator_cpuid_table(CpuModel::Default);
    assert!(missing_cpu_features(&wanted, &wanted, false).is_empty());
    let mut host = emulator_cpuid_table(CpuModel::Default);
    for entry in host.as_mut_slice() {
        match entry.function {
            // Clear four bits. Only bit 17 (PCID) must be reported as missing, because KVM supports
            // bits 31, 24 and 21 even if it does not list them.
            1 => entry.ecx &= !(1 << 31 | 1 << 24 | 1 << 21 | 1 << 17),
            7 => entry.ebx &= !(1 << 24),
            _ => {}
        }
    }
    assert_eq!(missing_cpu_features(&wanted, &host, true), ["PCID", "CLWB"]);
    let all = emulator_cpuid_table(CpuModel::Max);
    assert_eq!(
        missing_cpu_features(&all, &wanted, true),
        ["MTRR", "SMAP", "SHA", "PKU", "LA57", "PKS"]
    );
}

#[test]
fn cpuid_reports_apic_id_and_topology() {
    let entry = |function, ebx| kvm_cpuid_entry2 {
        function,
        ebx,
        ..kvm_cpuid_entry2::default()
    };
    let common = CpuId::from_entries(&[entry(1, 0x0800), entry(0xb, 0), entry(7, 5)]).unwrap();
    let own = kvm_host::vcpu::with_topology(&common, 2, 3);
    let find = |function, index| {
        let mut entries = own.as_slice().iter();
        let entry = entries.find(|entry| (entry.function, entry.index) == (function, index));
        *entry.unwrap()
    };
    assert_eq!(find(1, 0).ebx, 0x0203_0800);
    assert_eq!(find(7, 0).ebx, 5);
    let cores = find(0xb, 1);
    assert_eq!((cores.eax, cores.ebx, cores.edx), (2, 3, 2));
}
