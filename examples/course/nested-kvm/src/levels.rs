//! Determines which instructions of a hypervisor cause an exit to the host below if it runs as a
//! guest on real hardware. This follows what Linux's kvm-amd (`arch/x86/kvm/svm/svm.c`) and
//! kvm-intel (`arch/x86/kvm/vmx/vmx.c`) intercept.

use clap::ValueEnum;
use machine::x86_dbt::internal::nested::Sensitive;

/// The CPU vendor, which determines the virtualization extension.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum CpuVendor {
    /// SVM.
    Amd,
    /// VMX.
    Intel,
}

impl CpuVendor {
    /// Name of the Linux kernel module.
    pub(crate) fn module(self) -> &'static str {
        match self {
            Self::Amd => "kvm-amd",
            Self::Intel => "kvm-intel",
        }
    }

    /// The processor's optional features for nested guests.
    pub(crate) fn assistance(self) -> &'static str {
        match self {
            Self::Amd => "AMD's nested features",
            Self::Intel => "VMCS shadowing",
        }
    }

    /// The instructions that cause most exits on a processor without features for nested guests.
    pub(crate) fn trapping(self) -> &'static str {
        match self {
            Self::Amd => "VMLOAD, VMSAVE, STGI and CLGI",
            Self::Intel => "VMREAD and VMWRITE",
        }
    }

    /// Returns whether the instruction exits on a processor without features for nested guests.
    pub(crate) fn exits(self, what: Sensitive) -> bool {
        match self {
            Self::Amd => svm::VIRTUALIZED.contains(&what.code) || svm::exits_still(what),
            Self::Intel => vmx::ACCESSES.contains(&what.code) || vmx::exits_still(what),
        }
    }

    /// Returns whether the instruction exits even with these [features](Self::assistance).
    pub(crate) fn exits_still(self, what: Sensitive) -> bool {
        match self {
            Self::Amd => svm::exits_still(what),
            Self::Intel => vmx::exits_still(what),
        }
    }

    /// Returns whether the instruction exits if the control block of the guest is in ordinary
    /// memory, accessed by loads and stores. This is the case for SVM, and possible for a
    /// hypervisor on Hyper-V ("enlightened VMCS").
    pub(crate) fn exits_with_block_in_memory(self, what: Sensitive) -> bool {
        let is_access = self == Self::Intel && vmx::ACCESSES.contains(&what.code);
        self.exits_still(what) && !is_access
    }
}

/// MSRs that guests access without an exit: segment bases and system calls.
const OPEN_MSRS: [u32; 11] = [
    0x174,
    0x175,
    0x176,
    0xc000_0081,
    0xc000_0082,
    0xc000_0083,
    0xc000_0084,
    0xc000_0100,
    0xc000_0101,
    0xc000_0102,
    0xc000_0103,
];

/// Intercepted SVM instructions, by exit code.
mod svm {
    use super::{OPEN_MSRS, Sensitive};

    const VMRUN: u32 = 0x80;
    /// VMLOAD, VMSAVE, STGI, CLGI: a processor can execute these in a guest. AMD APM volume 2,
    /// 15.33.
    pub(super) const VIRTUALIZED: std::ops::RangeInclusive<u32> = 0x82..=0x85;
    const MSR: u32 = 0x7c;
    /// Writes to CR0 and CR4, CPUID, INVD, HLT, INVLPGA, ports, WBINVD.
    const OTHERS: [u32; 8] = [0x10, 0x14, 0x72, 0x76, 0x78, 0x7a, 0x7b, 0x89];

    pub(super) fn exits_still(what: Sensitive) -> bool {
        match what.code {
            VMRUN => true,
            MSR => !OPEN_MSRS.contains(&what.detail),
            code => OTHERS.contains(&code),
        }
    }
}

/// Intercepted VMX instructions, by exit reason.
mod vmx {
    use super::{OPEN_MSRS, Sensitive};

    /// VMREAD and VMWRITE; the detail is the field.
    pub(super) const ACCESSES: [u32; 2] = [23, 25];
    const MSRS: [u32; 2] = [31, 32];
    /// CPUID, HLT, INVD, the other VMX instructions, control registers, ports, INVEPT, INVVPID,
    /// WBINVD, XSETBV.
    const OTHERS: [u32; 17] = [
        10, 12, 13, 18, 19, 20, 21, 22, 24, 26, 27, 28, 30, 50, 53, 54, 55,
    ];
    /// Fields that kvm-intel lets its guests read without an exit, if the processor has VMCS
    /// shadowing (`vmcs_shadow_fields.h`).
    const READ: [u32; 12] = [
        0x2400, 0x2401, 0x4402, 0x4404, 0x4406, 0x4408, 0x440a, 0x440c, 0x4816, 0x4818, 0x6400,
        0x640a,
    ];
    /// VMCS fields that kvm-intel also lets its guests write without an exit.
    const WRITTEN: [u32; 24] = [
        0x0810, 0x0812, 0x0c08, 0x0c0a, 0x4000, 0x4002, 0x4004, 0x4016, 0x4018, 0x401a, 0x401c,
        0x4824, 0x482e, 0x6000, 0x6004, 0x6006, 0x6800, 0x6802, 0x6804, 0x681c, 0x681e, 0x6820,
        0x6c06, 0x6c08,
    ];

    pub(super) fn exits_still(what: Sensitive) -> bool {
        let is_written = WRITTEN.contains(&what.detail);
        match what.code {
            23 => !is_written && !READ.contains(&what.detail),
            25 => !is_written,
            code if MSRS.contains(&code) => !OPEN_MSRS.contains(&what.detail),
            code => OTHERS.contains(&code),
        }
    }
}
