//! CPUID tables for KVM, and checks of the host's features.

use kvm_bindings::{
    CpuId, KVM_CPUID_FLAG_SIGNIFCANT_INDEX, KVM_MAX_CPUID_ENTRIES, kvm_cpuid_entry2,
};
use kvm_ioctls::Kvm;
use pc_board::Chipset;
use x86_dbt::Cpuid;
use x86_dbt::cpuid::{ECX_TSC_DEADLINE, ECX_X2APIC};

use super::{Controllers, kvm_error_for_step};
use crate::stop::EngineError;

/// Converts the emulator's CPUID to a KVM table. KVM maintains the bits that depend on CR4 and
/// XCR0.
pub(super) fn to_kvm_cpuid(processor: &Cpuid) -> CpuId {
    let basic = (0..=LAST_BASIC).flat_map(|leaf| match leaf {
        4 | 0xb => (0..3).map(|index| (leaf, Some(index))).collect(),
        7 => vec![(leaf, Some(0))],
        0xd => (0..10).map(|index| (leaf, Some(index))).collect(),
        _ => vec![(leaf, None)],
    });
    let extended = (0x8000_0000..=0x8000_0008).map(|leaf| (leaf, None));
    // Add the hypervisor leaves explicitly. On Intel, a missing leaf would return the data of the
    // highest basic leaf.
    let hypervisor = [(0x4000_0000, None)];
    let entry = |(function, index): (u32, Option<u32>)| {
        let [eax, ebx, ecx, edx] = processor.leaf(function, index.unwrap_or(0), 0);
        kvm_cpuid_entry2 {
            function,
            index: index.unwrap_or(0),
            flags: index.map_or(0, |_| KVM_CPUID_FLAG_SIGNIFCANT_INDEX),
            eax,
            ebx,
            ecx,
            edx,
            ..kvm_cpuid_entry2::default()
        }
    };
    let entries: Vec<_> = basic.chain(hypervisor).chain(extended).map(entry).collect();
    CpuId::from_entries(&entries).expect("some fifty leaves fit")
}

/// KVM's supported CPUID, minus the features that the selected irqchip lacks.
pub(super) fn supported_cpuid(
    kvm: &Kvm,
    chipset: Chipset,
    controllers: Controllers,
) -> Result<CpuId, EngineError> {
    let mut cpuid = kvm
        .get_supported_cpuid(KVM_MAX_CPUID_ENTRIES)
        .map_err(kvm_error_for_step("read CPUID"))?;
    for entry in cpuid.as_mut_slice() {
        match entry.function {
            1 => {
                // Clear the initial APIC ID, which is that of a host CPU.
                entry.ebx &= 0x00ff_ffff;
                if controllers == Controllers::Board {
                    entry.ecx &= !(CPUID_X2APIC | CPUID_TSC_DEADLINE | CPUID_HYPERVISOR);
                }
                if chipset == Chipset::Legacy {
                    entry.edx &= !CPUID_APIC;
                }
            }
            // Paravirtual features require the in-kernel irqchip.
            0x4000_0001 if controllers == Controllers::Board => entry.eax = 0,
            _ => {}
        }
    }
    Ok(cpuid)
}

/// Names the features of `wanted` that `supported` lacks. KVM reports `has_tsc_deadline` as a
/// separate capability.
pub(super) fn missing_cpu_features(
    wanted: &CpuId,
    supported: &CpuId,
    has_tsc_deadline: bool,
) -> Vec<String> {
    let word = |table: &CpuId, word: &FeatureWord| {
        let mut entries = table.as_slice().iter();
        let entry = entries.find(|entry| entry.function == word.leaf && entry.index == 0);
        entry.map_or(0, word.register)
    };
    let mut missing = Vec::new();
    for known in FEATURE_WORDS {
        let mut has = word(supported, known) | known.always;
        if known.leaf == 1 && has_tsc_deadline {
            has |= known.tsc_deadline;
        }
        let lacks = word(wanted, known) & !has;
        for bit in (0..32).filter(|bit| lacks & 1 << bit != 0) {
            let mut names = known.names.iter();
            let name = names.find(|(at, _)| *at == bit);
            missing.push(match name {
                Some((_, name)) => (*name).to_owned(),
                None => format!("bit {bit} of CPUID {:#x}", known.leaf),
            });
        }
    }
    missing
}

/// A register of feature bits. Intel SDM volume 2, CPUID; AMD APM volume 3, appendix E.
struct FeatureWord {
    leaf: u32,
    register: fn(&kvm_cpuid_entry2) -> u32,
    /// Bits that KVM always supports: hypervisor, x2APIC, HTT and aliases of another leaf's bits.
    always: u32,
    tsc_deadline: u32,
    names: &'static [(u32, &'static str)],
}

const CPUID_X2APIC: u32 = 1 << 21;
const CPUID_TSC_DEADLINE: u32 = 1 << 24;
const CPUID_HYPERVISOR: u32 = 1 << 31;
const CPUID_APIC: u32 = 1 << 9;

const FEATURE_WORDS: &[FeatureWord] = &[
    FeatureWord {
        leaf: 1,
        register: |entry| entry.edx,
        always: 1 << 28,
        tsc_deadline: 0,
        names: &[
            (0, "FPU"),
            (1, "VME"),
            (2, "DE"),
            (3, "PSE"),
            (4, "TSC"),
            (5, "MSR"),
            (6, "PAE"),
            (7, "MCE"),
            (8, "CX8"),
            (9, "APIC"),
            (11, "SEP"),
            (12, "MTRR"),
            (13, "PGE"),
            (14, "MCA"),
            (15, "CMOV"),
            (16, "PAT"),
            (17, "PSE-36"),
            (19, "CLFLUSH"),
            (23, "MMX"),
            (24, "FXSR"),
            (25, "SSE"),
            (26, "SSE2"),
        ],
    },
    FeatureWord {
        leaf: 1,
        register: |entry| entry.ecx,
        always: 1 << 31 | ECX_X2APIC,
        tsc_deadline: ECX_TSC_DEADLINE,
        names: &[
            (0, "SSE3"),
            (1, "PCLMULQDQ"),
            (9, "SSSE3"),
            (12, "FMA"),
            (13, "CX16"),
            (17, "PCID"),
            (19, "SSE4.1"),
            (20, "SSE4.2"),
            (22, "MOVBE"),
            (23, "POPCNT"),
            (24, "TSC-deadline"),
            (25, "AES"),
            (26, "XSAVE"),
            (28, "AVX"),
            (29, "F16C"),
        ],
    },
    FeatureWord {
        leaf: 7,
        register: |entry| entry.ebx,
        always: 0,
        tsc_deadline: 0,
        names: &[
            (0, "FSGSBASE"),
            (3, "BMI1"),
            (5, "AVX2"),
            (7, "SMEP"),
            (8, "BMI2"),
            (9, "ERMS"),
            (10, "INVPCID"),
            (19, "ADX"),
            (20, "SMAP"),
            (23, "CLFLUSHOPT"),
            (24, "CLWB"),
            (29, "SHA"),
        ],
    },
    FeatureWord {
        leaf: 7,
        register: |entry| entry.ecx,
        always: 0,
        tsc_deadline: 0,
        names: &[
            (2, "UMIP"),
            (3, "PKU"),
            (16, "LA57"),
            (22, "RDPID"),
            (31, "PKS"),
        ],
    },
    FeatureWord {
        leaf: 0x8000_0001,
        register: |entry| entry.edx,
        always: 0x0183_f3ff,
        tsc_deadline: 0,
        names: &[
            (11, "SYSCALL"),
            (20, "NX"),
            (26, "1GB-pages"),
            (27, "RDTSCP"),
            (29, "LM"),
        ],
    },
    FeatureWord {
        leaf: 0x8000_0001,
        register: |entry| entry.ecx,
        always: 0,
        tsc_deadline: 0,
        names: &[(0, "LAHF"), (5, "LZCNT")],
    },
];
const LAST_BASIC: u32 = 0x15;

#[cfg(test)]
mod tests;
