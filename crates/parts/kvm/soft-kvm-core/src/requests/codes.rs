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

macro_rules! codes {
    ($($name:ident = $code:expr;)*) => {
        $(
            #[doc = concat!("`KVM_", stringify!($name), "`.")]
            pub const $name: u32 = $code;
        )*

        /// All implemented requests.
        pub const ALL: &[u32] = &[$($name),*];

        /// The name of a request in `linux/kvm.h`.
        pub fn name(code: u32) -> Option<&'static str> {
            match code {
                $($name => Some(concat!("KVM_", stringify!($name))),)*
                _ => None,
            }
        }
    };
}

codes! {
    // System ioctls, on /dev/kvm.
    GET_API_VERSION = io(0x00);
    CREATE_VM = io(0x01);
    GET_MSR_INDEX_LIST = iowr::<kvm_msr_list>(0x02);
    CHECK_EXTENSION = io(0x03);
    GET_VCPU_MMAP_SIZE = io(0x04);
    GET_SUPPORTED_CPUID = iowr::<kvm_cpuid2>(0x05);
    GET_EMULATED_CPUID = iowr::<kvm_cpuid2>(0x09);
    GET_MSR_FEATURE_INDEX_LIST = iowr::<kvm_msr_list>(0x0a);
    X86_GET_MCE_CAP_SUPPORTED = ior::<u64>(0x9d);
    GET_SUPPORTED_HV_CPUID = iowr::<kvm_cpuid2>(0xc1);

    // VM ioctls.
    CREATE_VCPU = io(0x41);
    GET_DIRTY_LOG = iow::<kvm_dirty_log>(0x42);
    SET_NR_MMU_PAGES = io(0x44);
    SET_USER_MEMORY_REGION = iow::<kvm_userspace_memory_region>(0x46);
    SET_TSS_ADDR = io(0x47);
    SET_IDENTITY_MAP_ADDR = iow::<u64>(0x48);
    CREATE_IRQCHIP = io(0x60);
    IRQ_LINE = iow::<kvm_irq_level>(0x61);
    GET_IRQCHIP = iowr::<kvm_irqchip>(0x62);
    SET_IRQCHIP = ior::<kvm_irqchip>(0x63);
    IRQ_LINE_STATUS = iowr::<kvm_irq_level>(0x67);
    REGISTER_COALESCED_MMIO = iow::<kvm_coalesced_mmio_zone>(0x67);
    UNREGISTER_COALESCED_MMIO = iow::<kvm_coalesced_mmio_zone>(0x68);
    SET_GSI_ROUTING = iow::<kvm_irq_routing>(0x6a);
    REINJECT_CONTROL = io(0x71);
    IRQFD = iow::<kvm_irqfd>(0x76);
    CREATE_PIT2 = iow::<kvm_pit_config>(0x77);
    IOEVENTFD = iow::<kvm_ioeventfd>(0x79);
    SET_CLOCK = iow::<kvm_clock_data>(0x7b);
    GET_CLOCK = ior::<kvm_clock_data>(0x7c);
    GET_PIT2 = ior::<kvm_pit_state2>(0x9f);
    SET_PIT2 = iow::<kvm_pit_state2>(0xa0);
    ENABLE_CAP = iow::<kvm_enable_cap>(0xa3);
    SIGNAL_MSI = iow::<kvm_msi>(0xa5);
    X86_SET_MSR_FILTER = iow::<kvm_msr_filter>(0xc6);
    CREATE_DEVICE = iowr::<kvm_create_device>(0xe0);

    // vCPU ioctls.
    RUN = io(0x80);
    GET_REGS = ior::<kvm_regs>(0x81);
    SET_REGS = iow::<kvm_regs>(0x82);
    GET_SREGS = ior::<kvm_sregs>(0x83);
    SET_SREGS = iow::<kvm_sregs>(0x84);
    TRANSLATE = iowr::<kvm_translation>(0x85);
    INTERRUPT = iow::<kvm_interrupt>(0x86);
    GET_MSRS = iowr::<kvm_msrs>(0x88);
    SET_MSRS = iow::<kvm_msrs>(0x89);
    SET_SIGNAL_MASK = iow::<kvm_signal_mask>(0x8b);
    GET_FPU = ior::<kvm_fpu>(0x8c);
    SET_FPU = iow::<kvm_fpu>(0x8d);
    GET_LAPIC = ior::<kvm_lapic_state>(0x8e);
    SET_LAPIC = iow::<kvm_lapic_state>(0x8f);
    SET_CPUID2 = iow::<kvm_cpuid2>(0x90);
    GET_CPUID2 = iowr::<kvm_cpuid2>(0x91);
    TPR_ACCESS_REPORTING = iowr::<kvm_tpr_access_ctl>(0x92);
    SET_VAPIC_ADDR = iow::<kvm_vapic_addr>(0x93);
    GET_MP_STATE = ior::<kvm_mp_state>(0x98);
    SET_MP_STATE = iow::<kvm_mp_state>(0x99);
    NMI = io(0x9a);
    SET_GUEST_DEBUG = iow::<kvm_guest_debug>(0x9b);
    X86_SETUP_MCE = iow::<u64>(0x9c);
    X86_SET_MCE = iow::<kvm_x86_mce>(0x9e);
    GET_VCPU_EVENTS = ior::<kvm_vcpu_events>(0x9f);
    SET_VCPU_EVENTS = iow::<kvm_vcpu_events>(0xa0);
    GET_DEBUGREGS = ior::<kvm_debugregs>(0xa1);
    SET_DEBUGREGS = iow::<kvm_debugregs>(0xa2);
    SET_TSC_KHZ = io(0xa2);
    GET_TSC_KHZ = io(0xa3);
    GET_XSAVE = ior::<kvm_xsave>(0xa4);
    SET_XSAVE = iow::<kvm_xsave>(0xa5);
    GET_XCRS = ior::<kvm_xcrs>(0xa6);
    SET_XCRS = iow::<kvm_xcrs>(0xa7);
    KVMCLOCK_CTRL = io(0xad);
    GET_NESTED_STATE = iowr::<kvm_nested_state>(0xbe);
    SET_NESTED_STATE = iow::<kvm_nested_state>(0xbf);
}
