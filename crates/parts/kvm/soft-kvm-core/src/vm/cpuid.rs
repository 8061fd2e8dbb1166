//! The CPU model: the supported CPUID leaves, and the model that the VMM configures.

use std::ffi::c_int;

use kvm_bindings::{KVM_CPUID_FLAG_SIGNIFCANT_INDEX, kvm_cpuid_entry2};
use x86_dbt::cpuid::{CpuidEntry, RandomSource};
use x86_dbt::{Cpuid, Features, Vendor};

use crate::require;
use crate::sys::clock::HZ;
use crate::vm::tsc::TscRate;

/// The first hypervisor leaf, with the signature. The next leaf has the features.
const HYPERVISOR: u32 = 0x4000_0000;
/// kvmclock (old and new MSRs), no I/O delay, asynchronous page faults, steal time, paravirtual
/// EOI, and the stable-clock bit.
const KVM_FEATURES: u32 = 0b111_1011 | 1 << 24;
/// The CPUID leaf that reports the TSC frequency. For a scaled TSC it is left empty, as in KVM,
/// because most exact ratios would overflow Linux's 32-bit arithmetic.
const TSC_LEAF: u32 = 0x15;
/// The maximum number of CPUID entries, which is the same as in KVM.
const ENTRIES_MAX: usize = 256;

/// The MTRR bit in EDX of leaf 1.
const MTRR: u32 = 1 << 12;
/// Feature bits in ECX of leaf 1.
const XSAVE: u32 = 1 << 26;
const RDRAND: u32 = 1 << 30;
/// Feature bits in EBX of leaf 7.
const TSC_ADJUST: u32 = 1 << 1;
const RDSEED: u32 = 1 << 18;
const SMAP: u32 = 1 << 20;
const BMI: u32 = 1 << 3 | 1 << 8;
/// The bit in ECX of leaf 80000001 which says that the package has several cores. QEMU 10 needs it
/// for a multi-core topology.
const CMP_LEGACY: u32 = 1 << 1;
/// The PREFETCHW bit in ECX of leaf 80000001. Every CPU model can execute the instruction.
const PREFETCHW: u32 = 1 << 8;

/// The model of vCPU `id` before `KVM_SET_CPUID2`, with all supported features.
pub(crate) fn default_model(id: u32, rate: TscRate) -> Cpuid {
    let [a, b, c] = [*b"KVMK", *b"VMKV", *b"M\0\0\0"].map(u32::from_le_bytes);
    let mut features = Features::DEFAULT;
    features.leaf1_edx |= MTRR;
    features.leaf7_ebx |= SMAP;
    let tsc_hz = if rate.is_scaled() { 0 } else { rate.hz() };
    let cpuid = Cpuid::new(host_vendor(), features, tsc_hz)
        .with_apic_id(id as u8)
        .with_rdrand(RandomSource::Host)
        .with_tsc_adjust()
        .with_hypervisor([[HYPERVISOR + 1, a, b, c], [KVM_FEATURES, 0, 0, 0]]);
    with_avx2(cpuid)
}

/// KVM reports the host's vendor. Firecracker relies on that when it copies the host's leaves.
fn host_vendor() -> Vendor {
    #[allow(
        unused_unsafe,
        clippy::allow_attributes,
        reason = "it is safe in newer Rust"
    )]
    // SAFETY: every x86-64 CPU has CPUID.
    vendor(unsafe { std::arch::x86_64::__cpuid(0) }.ebx)
}

/// The vendor that EBX of leaf 0 names.
fn vendor(ebx: u32) -> Vendor {
    match &ebx.to_le_bytes() {
        b"Auth" | b"Hygo" => Vendor::Amd,
        _ => Vendor::Intel,
    }
}

/// Builds the CPU model for `KVM_SET_CPUID2`. As in KVM, CPUID returns the VMM's values even if
/// they advertise a feature that is not in [`supported_cpuid_entries`]. `rate` matters only if the
/// VMM has passed our own [`TSC_LEAF`] back unchanged.
pub(crate) fn from_entries(entries: &[kvm_cpuid_entry2], rate: TscRate) -> Result<Cpuid, c_int> {
    if entries.len() > ENTRIES_MAX {
        return Err(libc::E2BIG);
    }
    let subleaf = |entry: &kvm_cpuid_entry2| {
        (entry.flags & KVM_CPUID_FLAG_SIGNIFCANT_INDEX != 0).then_some(entry.index)
    };
    let leaf = |function| {
        let found = entries
            .iter()
            .find(|entry| entry.function == function && subleaf(entry).unwrap_or(0) == 0);
        found.copied().unwrap_or_default()
    };
    if leaf(HYPERVISOR + 1).eax.to_le_bytes() == *b"Hv#1" {
        // Log the cause, as VMMs show only errno. QEMU would abort at the first Hyper-V MSR.
        log::error!("Hyper-V's interface is not supported: remove the CPU's hv-* options");
        return Err(libc::EINVAL);
    }
    let features = Features {
        leaf1_edx: leaf(1).edx,
        leaf1_ecx: leaf(1).ecx,
        leaf7_ebx: leaf(7).ebx,
        leaf7_ecx: leaf(7).ecx,
        ext_edx: leaf(0x8000_0001).edx,
        ext_ecx: leaf(0x8000_0001).ecx,
    };
    let [physical_bits, linear_bits, ..] = leaf(0x8000_0008).eax.to_le_bytes();
    require(matches!(linear_bits, 0 | 48 | 57))?;
    let unscaled = default_model(0, TscRate::default()).leaf(TSC_LEAF, 0, 0);
    let responses = entries.iter().map(|entry| {
        let registers = [entry.eax, entry.ebx, entry.ecx, entry.edx];
        let is_stale = rate.is_scaled() && entry.function == TSC_LEAF && registers == unscaled;
        CpuidEntry {
            leaf: entry.function,
            subleaf: subleaf(entry),
            registers: if is_stale { [0; 4] } else { registers },
        }
    });
    let mut cpuid = Cpuid::new(vendor(leaf(0).ebx), features, HZ.into())
        .with_entries(responses)
        .with_physical_bits(if physical_bits == 0 {
            36
        } else {
            physical_bits
        })
        .map_err(|_| libc::EINVAL)?;
    if leaf(7).ebx & TSC_ADJUST != 0 {
        cpuid = cpuid.with_tsc_adjust();
    }
    if leaf(1).ecx & RDRAND != 0 || leaf(7).ebx & RDSEED != 0 {
        cpuid = cpuid.with_rdrand(RandomSource::Host);
    }
    // Enable all of x86-64-v3 if the VMM requests XSAVE or BMI, because the emulator implements
    // these features only as a set.
    let needs_v3 = leaf(1).ecx & XSAVE != 0 || leaf(7).ebx & BMI != 0;
    Ok(if needs_v3 { with_avx2(cpuid) } else { cpuid })
}

/// The bits of `IA32_APIC_BASE` that must be 0.
pub(crate) fn reserved_in_apic_base(cpuid: &Cpuid) -> u64 {
    const X2APIC: u32 = 1 << 21;
    let lacks_x2apic = cpuid.features().leaf1_ecx & X2APIC == 0;
    u64::MAX << cpuid.processor().maxphyaddr | 0x2ff | u64::from(lacks_x2apic) << 10
}

/// Adds AVX2 and the rest of x86-64-v3, if the host supports them.
fn with_avx2(cpuid: Cpuid) -> Cpuid {
    cpuid.clone().with_x86_64_v3().unwrap_or(cpuid)
}

/// The entries for `KVM_GET_SUPPORTED_CPUID`.
pub(crate) fn supported_cpuid_entries() -> Vec<kvm_cpuid_entry2> {
    let processor = default_model(0, TscRate::default());
    let indexes = |leaf: u32| match leaf {
        4 | 0xb | 0xd => vec![Some(0), Some(1), Some(2)],
        7 => vec![Some(0)],
        _ => vec![None],
    };
    let leaves = (0..=TSC_LEAF)
        .chain(HYPERVISOR..=HYPERVISOR + 1)
        .chain(0x8000_0000..=0x8000_0008);
    let leaves = leaves.flat_map(|leaf| indexes(leaf).into_iter().map(move |index| (leaf, index)));
    leaves
        .map(|(function, index)| {
            let subleaf = index.unwrap_or(0);
            let [eax, ebx, mut ecx, edx] = processor.leaf(function, subleaf, 0);
            if function == 0x8000_0001 {
                ecx |= PREFETCHW;
                if processor.vendor() == Vendor::Amd {
                    ecx |= CMP_LEGACY;
                }
            }
            kvm_cpuid_entry2 {
                function,
                index: subleaf,
                flags: index.map_or(0, |_| KVM_CPUID_FLAG_SIGNIFCANT_INDEX),
                eax,
                ebx,
                ecx,
                edx,
                ..kvm_cpuid_entry2::default()
            }
        })
        .collect()
}
