//! A model of which EL2 register accesses by an Arm guest hypervisor trap to the host.
//!
//! A guest hypervisor is written for EL2 but runs at EL1. What happens when it accesses an EL2
//! register depends on the processor's features (Arm ARM, DDI 0487, D8.11). For Linux's
//! implementation, see `arch/arm64/kvm/sys_regs.c`.

/// An EL2 register used by hypervisors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum El2Register {
    /// `HCR_EL2`: which guest operations trap.
    Hcr,
    /// `VTTBR_EL2`: the base address of the guest's stage 2 tables.
    Vttbr,
    /// `VTCR_EL2`: the format of the guest's stage 2.
    Vtcr,
    /// `TTBR0_EL2`: the hypervisor's own tables.
    Ttbr0,
    /// `ELR_EL2`: the address at which the guest continues.
    Elr,
    /// `SPSR_EL2`: the processor state in which the guest continues.
    Spsr,
    /// `ESR_EL2`: the cause of the exit.
    Esr,
    /// `FAR_EL2`: the faulting address.
    Far,
    /// `HPFAR_EL2`: the page of the faulting intermediate physical address.
    Hpfar,
}

/// The processor's support for nested hypervisors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum NestedSupport {
    /// No nested virtualization, as in Armv8.0.
    None,
    /// EL2 register accesses trap (`FEAT_NV`, Armv8.3).
    Traps,
    /// Many EL2 register accesses are redirected instead of trapping (`FEAT_NV2`, Armv8.4).
    Memory,
}

/// What happens when code at EL1 accesses an EL2 register.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum El2Access {
    /// The instruction is undefined and raises an exception in the guest hypervisor. The hypervisor
    /// must therefore be modified to run at EL1.
    Undefined,
    /// The access traps to the host hypervisor, which emulates it.
    Traps,
    /// The access becomes a load or store to the page that the host hypervisor has configured in
    /// `VNCR_EL2`.
    Memory,
    /// The instruction accesses the corresponding EL1 register instead.
    Redirected,
}

impl El2Register {
    /// All registers.
    pub const ALL: [Self; 9] = [
        Self::Hcr,
        Self::Vttbr,
        Self::Vtcr,
        Self::Ttbr0,
        Self::Elr,
        Self::Spsr,
        Self::Esr,
        Self::Far,
        Self::Hpfar,
    ];

    /// Returns the register's name in the manual.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Hcr => "HCR_EL2",
            Self::Vttbr => "VTTBR_EL2",
            Self::Vtcr => "VTCR_EL2",
            Self::Ttbr0 => "TTBR0_EL2",
            Self::Elr => "ELR_EL2",
            Self::Spsr => "SPSR_EL2",
            Self::Esr => "ESR_EL2",
            Self::Far => "FAR_EL2",
            Self::Hpfar => "HPFAR_EL2",
        }
    }

    /// Returns the effect of an access at EL1 on a processor with `support`.
    pub const fn access(self, support: NestedSupport) -> El2Access {
        match (support, self) {
            (NestedSupport::None, _) => El2Access::Undefined,
            (NestedSupport::Traps, _) => El2Access::Traps,
            // These registers only take effect on guest entry, and guest entry traps anyway.
            (NestedSupport::Memory, Self::Hcr | Self::Vttbr | Self::Vtcr) => El2Access::Memory,
            (NestedSupport::Memory, Self::Elr | Self::Spsr | Self::Esr | Self::Far) => {
                El2Access::Redirected
            }
            (NestedSupport::Memory, Self::Ttbr0 | Self::Hpfar) => El2Access::Traps,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_backed_registers_reduce_traps() {
        let trapping = |support| {
            let all = El2Register::ALL.into_iter();
            all.filter(move |register| register.access(support) == El2Access::Traps)
                .count()
        };
        assert_eq!(trapping(NestedSupport::None), 0);
        assert_eq!(trapping(NestedSupport::Traps), 9);
        assert_eq!(trapping(NestedSupport::Memory), 2);
    }
}
