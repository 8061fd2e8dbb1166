//! The codes of the requests that are implemented (`linux/kvm.h`). `kvm-bindings` has none.
//!
//! A code includes the size of its argument, so a request with another structure is unknown.

use kvm_bindings::*;

const fn io(number: u32) -> u32 {
    KVMIO << 8 | number
}

const fn iow<T>(number: u32) -> u32 {
    1 << 30 | (size_of::<T>() as u32) << 16 | io(number)
}

const fn ior<T>(number: u32) -> u32 {
    2 << 30 | (size_of::<T>() as u32) << 16 | io(number)
}

const fn iowr<T>(number: u32) -> u32 {
    iow::<T>(number) | ior::<T>(number)
}

// System ioctls, on /dev/kvm.
pub(crate) const GET_API_VERSION: u32 = io(0x00);
pub(crate) const CREATE_VM: u32 = io(0x01);
pub(crate) const GET_MSR_INDEX_LIST: u32 = iowr::<kvm_msr_list>(0x02);
pub(crate) const CHECK_EXTENSION: u32 = io(0x03);
pub(crate) const GET_VCPU_MMAP_SIZE: u32 = io(0x04);
pub(crate) const GET_SUPPORTED_CPUID: u32 = iowr::<kvm_cpuid2>(0x05);
pub(crate) const GET_EMULATED_CPUID: u32 = iowr::<kvm_cpuid2>(0x09);
pub(crate) const GET_MSR_FEATURE_INDEX_LIST: u32 = iowr::<kvm_msr_list>(0x0a);
pub(crate) const X86_GET_MCE_CAP_SUPPORTED: u32 = ior::<u64>(0x9d);
pub(crate) const GET_SUPPORTED_HV_CPUID: u32 = iowr::<kvm_cpuid2>(0xc1);

// VM ioctls.
pub(crate) const CREATE_VCPU: u32 = io(0x41);
pub(crate) const GET_DIRTY_LOG: u32 = iow::<kvm_dirty_log>(0x42);
pub(crate) const SET_NR_MMU_PAGES: u32 = io(0x44);
pub(crate) const SET_USER_MEMORY_REGION: u32 = iow::<kvm_userspace_memory_region>(0x46);
pub(crate) const SET_TSS_ADDR: u32 = io(0x47);
pub(crate) const SET_IDENTITY_MAP_ADDR: u32 = iow::<u64>(0x48);
pub(crate) const CREATE_IRQCHIP: u32 = io(0x60);
pub(crate) const IRQ_LINE: u32 = iow::<kvm_irq_level>(0x61);
pub(crate) const GET_IRQCHIP: u32 = iowr::<kvm_irqchip>(0x62);
pub(crate) const SET_IRQCHIP: u32 = ior::<kvm_irqchip>(0x63);
pub(crate) const IRQ_LINE_STATUS: u32 = iowr::<kvm_irq_level>(0x67);
pub(crate) const REGISTER_COALESCED_MMIO: u32 = iow::<kvm_coalesced_mmio_zone>(0x67);
pub(crate) const UNREGISTER_COALESCED_MMIO: u32 = iow::<kvm_coalesced_mmio_zone>(0x68);
pub(crate) const SET_GSI_ROUTING: u32 = iow::<kvm_irq_routing>(0x6a);
pub(crate) const REINJECT_CONTROL: u32 = io(0x71);
pub(crate) const IRQFD: u32 = iow::<kvm_irqfd>(0x76);
pub(crate) const CREATE_PIT2: u32 = iow::<kvm_pit_config>(0x77);
pub(crate) const IOEVENTFD: u32 = iow::<kvm_ioeventfd>(0x79);
pub(crate) const SET_CLOCK: u32 = iow::<kvm_clock_data>(0x7b);
pub(crate) const GET_CLOCK: u32 = ior::<kvm_clock_data>(0x7c);
pub(crate) const GET_PIT2: u32 = ior::<kvm_pit_state2>(0x9f);
pub(crate) const SET_PIT2: u32 = iow::<kvm_pit_state2>(0xa0);
pub(crate) const ENABLE_CAP: u32 = iow::<kvm_enable_cap>(0xa3);
pub(crate) const SIGNAL_MSI: u32 = iow::<kvm_msi>(0xa5);
pub(crate) const X86_SET_MSR_FILTER: u32 = iow::<kvm_msr_filter>(0xc6);
pub(crate) const CREATE_DEVICE: u32 = iowr::<kvm_create_device>(0xe0);

// vCPU ioctls.
pub(crate) const RUN: u32 = io(0x80);
pub(crate) const GET_REGS: u32 = ior::<kvm_regs>(0x81);
pub(crate) const SET_REGS: u32 = iow::<kvm_regs>(0x82);
pub(crate) const GET_SREGS: u32 = ior::<kvm_sregs>(0x83);
pub(crate) const SET_SREGS: u32 = iow::<kvm_sregs>(0x84);
pub(crate) const TRANSLATE: u32 = iowr::<kvm_translation>(0x85);
pub(crate) const INTERRUPT: u32 = iow::<kvm_interrupt>(0x86);
pub(crate) const GET_MSRS: u32 = iowr::<kvm_msrs>(0x88);
pub(crate) const SET_MSRS: u32 = iow::<kvm_msrs>(0x89);
pub(crate) const SET_SIGNAL_MASK: u32 = iow::<kvm_signal_mask>(0x8b);
pub(crate) const GET_FPU: u32 = ior::<kvm_fpu>(0x8c);
pub(crate) const SET_FPU: u32 = iow::<kvm_fpu>(0x8d);
pub(crate) const GET_LAPIC: u32 = ior::<kvm_lapic_state>(0x8e);
pub(crate) const SET_LAPIC: u32 = iow::<kvm_lapic_state>(0x8f);
pub(crate) const SET_CPUID2: u32 = iow::<kvm_cpuid2>(0x90);
pub(crate) const GET_CPUID2: u32 = iowr::<kvm_cpuid2>(0x91);
pub(crate) const TPR_ACCESS_REPORTING: u32 = iowr::<kvm_tpr_access_ctl>(0x92);
pub(crate) const SET_VAPIC_ADDR: u32 = iow::<kvm_vapic_addr>(0x93);
pub(crate) const GET_MP_STATE: u32 = ior::<kvm_mp_state>(0x98);
pub(crate) const SET_MP_STATE: u32 = iow::<kvm_mp_state>(0x99);
pub(crate) const NMI: u32 = io(0x9a);
pub(crate) const SET_GUEST_DEBUG: u32 = iow::<kvm_guest_debug>(0x9b);
pub(crate) const X86_SETUP_MCE: u32 = iow::<u64>(0x9c);
pub(crate) const X86_SET_MCE: u32 = iow::<kvm_x86_mce>(0x9e);
pub(crate) const GET_VCPU_EVENTS: u32 = ior::<kvm_vcpu_events>(0x9f);
pub(crate) const SET_VCPU_EVENTS: u32 = iow::<kvm_vcpu_events>(0xa0);
pub(crate) const GET_DEBUGREGS: u32 = ior::<kvm_debugregs>(0xa1);
pub(crate) const SET_DEBUGREGS: u32 = iow::<kvm_debugregs>(0xa2);
pub(crate) const SET_TSC_KHZ: u32 = io(0xa2);
pub(crate) const GET_TSC_KHZ: u32 = io(0xa3);
pub(crate) const GET_XSAVE: u32 = ior::<kvm_xsave>(0xa4);
pub(crate) const SET_XSAVE: u32 = iow::<kvm_xsave>(0xa5);
pub(crate) const GET_XCRS: u32 = ior::<kvm_xcrs>(0xa6);
pub(crate) const SET_XCRS: u32 = iow::<kvm_xcrs>(0xa7);
pub(crate) const KVMCLOCK_CTRL: u32 = io(0xad);
pub(crate) const GET_NESTED_STATE: u32 = iowr::<kvm_nested_state>(0xbe);
pub(crate) const SET_NESTED_STATE: u32 = iow::<kvm_nested_state>(0xbf);
