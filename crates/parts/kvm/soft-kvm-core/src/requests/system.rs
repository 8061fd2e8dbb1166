//! The system ioctls, on `/dev/kvm` itself.

use std::ffi::c_int;

use kvm_bindings::*;

use crate::devices::gsi_routes::GSIS_MAX;
use crate::requests::argument::Argument;
use crate::requests::codes;
use crate::requests::vcpu::SYNCED_REGISTERS;
use crate::vm::cpuid;
use crate::vm::debug::DEBUG_FLAGS;
use crate::vm::mce;
use crate::vm::msrs;
use crate::vm::run_page::RUN_BYTES;
use crate::vm::slots::SLOTS_MAX;
use crate::vm::{CLOCK_FLAGS, X2APIC_API_FLAGS};
use crate::{IoctlResult, VCPU_IDS_MAX, VCPUS_MAX};

/// Handles an ioctl on `/dev/kvm`, other than `KVM_CREATE_VM`.
pub fn ioctl(number: u32, argument: Argument) -> IoctlResult {
    match number {
        codes::GET_API_VERSION => Ok(KVM_API_VERSION.cast_signed()),
        codes::GET_MSR_INDEX_LIST => argument.fill(4, &msrs::msr_index_list()),
        codes::GET_MSR_FEATURE_INDEX_LIST => argument.fill(4, &msrs::FEATURES),
        codes::GET_MSRS => {
            let entries = argument.list::<kvm_msr_entry>()?.into_iter();
            let known = entries.take_while(|entry| msrs::FEATURES.contains(&entry.index));
            let features: Vec<_> = known
                .map(|entry| kvm_msr_entry { data: 0, ..entry })
                .collect();
            argument.write_entries(&features)?;
            c_int::try_from(features.len()).map_err(|_| libc::E2BIG)
        }
        codes::CHECK_EXTENSION => Ok(extension(argument.number() as u32)),
        codes::GET_VCPU_MMAP_SIZE => Ok((RUN_BYTES as u32).cast_signed()),
        codes::GET_SUPPORTED_CPUID => argument.fill(8, &cpuid::supported_cpuid_entries()),
        codes::GET_EMULATED_CPUID => {
            let movbe = kvm_cpuid_entry2 {
                function: 1,
                ecx: 1 << 22,
                ..kvm_cpuid_entry2::default()
            };
            argument.fill(8, &[movbe])
        }
        codes::X86_GET_MCE_CAP_SUPPORTED => argument.write(mce::CAPABILITIES),
        // Succeed with an empty list, because only then does QEMU refuse its hv-* options.
        codes::GET_SUPPORTED_HV_CPUID => argument.fill::<kvm_cpuid_entry2>(8, &[]),
        _ => Err(libc::EINVAL),
    }
}

/// `KVM_CHECK_EXTENSION`.
pub(crate) fn extension(number: u32) -> c_int {
    match number {
        KVM_CAP_NR_VCPUS | KVM_CAP_MAX_VCPUS => VCPUS_MAX.cast_signed(),
        KVM_CAP_MAX_VCPU_ID => VCPU_IDS_MAX.cast_signed(),
        KVM_CAP_NR_MEMSLOTS => SLOTS_MAX.cast_signed(),
        KVM_CAP_IRQ_ROUTING => GSIS_MAX.cast_signed(),
        KVM_CAP_MCE => mce::BANKS_MAX.into(),
        KVM_CAP_SYNC_REGS => SYNCED_REGISTERS.cast_signed(),
        KVM_CAP_SET_GUEST_DEBUG2 => DEBUG_FLAGS.cast_signed(),
        KVM_CAP_X2APIC_API => X2APIC_API_FLAGS.cast_signed(),
        KVM_CAP_ADJUST_CLOCK => CLOCK_FLAGS.cast_signed(),
        // The page offset of the coalesced MMIO ring in the vCPU mapping.
        KVM_CAP_COALESCED_MMIO => 2,
        KVM_CAP_IRQCHIP
        | KVM_CAP_HLT
        | KVM_CAP_SYNC_MMU
        | KVM_CAP_INTERNAL_ERROR_DATA
        | KVM_CAP_X86_ROBUST_SINGLESTEP
        | KVM_CAP_IRQ_INJECT_STATUS
        | KVM_CAP_IRQFD_RESAMPLE
        | KVM_CAP_INTR_SHADOW
        | KVM_CAP_KVMCLOCK_CTRL
        | KVM_CAP_CLOCKSOURCE
        | KVM_CAP_NOP_IO_DELAY
        | KVM_CAP_GET_MSR_FEATURES
        | KVM_CAP_EXT_EMUL_CPUID
        | KVM_CAP_IOEVENTFD_NO_LENGTH
        | KVM_CAP_HYPERV
        | KVM_CAP_HYPERV_CPUID
        | KVM_CAP_SYS_HYPERV_CPUID
        | KVM_CAP_PIT2
        | KVM_CAP_PIT_STATE2
        | KVM_CAP_IRQFD
        | KVM_CAP_SIGNAL_MSI
        | KVM_CAP_XSAVE
        | KVM_CAP_XCRS
        | KVM_CAP_TSC_DEADLINE_TIMER
        | KVM_CAP_GET_TSC_KHZ
        | KVM_CAP_TSC_CONTROL
        | KVM_CAP_SPLIT_IRQCHIP
        | KVM_CAP_REINJECT_CONTROL
        | KVM_CAP_ENABLE_CAP_VM
        | KVM_CAP_USER_MEMORY
        | KVM_CAP_READONLY_MEM
        | KVM_CAP_DESTROY_MEMORY_REGION_WORKS
        | KVM_CAP_JOIN_MEMORY_REGIONS_WORKS
        | KVM_CAP_SET_TSS_ADDR
        | KVM_CAP_SET_IDENTITY_MAP_ADDR
        | KVM_CAP_EXT_CPUID
        | KVM_CAP_MP_STATE
        | KVM_CAP_IMMEDIATE_EXIT
        | KVM_CAP_VCPU_EVENTS
        | KVM_CAP_DEBUGREGS
        | KVM_CAP_SET_GUEST_DEBUG
        | KVM_CAP_IOEVENTFD
        | KVM_CAP_IOEVENTFD_ANY_LENGTH
        | KVM_CAP_COALESCED_PIO
        | KVM_CAP_USER_NMI
        | KVM_CAP_X86_USER_SPACE_MSR
        | KVM_CAP_X86_MSR_FILTER
        | KVM_CAP_CHECK_EXTENSION_VM => 1,
        _ => 0,
    }
}
