//! The MSRs that KVM emulates in addition to those of `x86-dbt` and the local APIC. Any other MSR
//! raises #GP in the guest, and stops `KVM_GET_MSRS` and `KVM_SET_MSRS`.

use std::collections::BTreeMap;

pub(crate) use crate::devices::irqchip::APIC_BASE;
use crate::vm::mce::{self, MachineCheck};
use crate::vm::paravirt::{self, Paravirt};

pub(crate) const TSC: u32 = 0x10;
pub(crate) const TSC_ADJUST: u32 = 0x3b;
pub(crate) const TSC_DEADLINE: u32 = 0x6e0;
pub(crate) const EFER: u32 = 0xc000_0080;
const UCODE_REV: u32 = 0x8b;
const ARCH_CAPABILITIES: u32 = 0x10a;
const MISC_ENABLE: u32 = 0x1a0;
const PERF_CAPABILITIES: u32 = 0x345;
const HWCR: u32 = 0xc001_0015;
const DE_CFG: u32 = 0xc001_1029;
const ASYNC_PF_EN: u32 = 0x4b56_4d02;
const PV_EOI_EN: u32 = 0x4b56_4d04;
/// The bit of HWCR that lets the guest write any value to a machine-check bank's status.
const MC_STATUS_WRITABLE: u64 = 1 << 18;

/// The MSRs that `KVM_GET_MSR_FEATURE_INDEX_LIST` reports. None of their features is offered.
pub(crate) const FEATURES: [u32; 4] = [ARCH_CAPABILITIES, PERF_CAPABILITIES, UCODE_REV, DE_CFG];

/// Returns the MSRs that `KVM_GET_MSR_INDEX_LIST` reports, which VMMs save.
pub(crate) fn msr_index_list() -> Vec<u32> {
    let own = [
        TSC,
        TSC_ADJUST,
        EFER,
        TSC_DEADLINE,
        UCODE_REV,
        MISC_ENABLE,
        HWCR,
        mce::MCG_STATUS,
        mce::MCG_CTL,
        ASYNC_PF_EN,
        PV_EOI_EN,
    ];
    [&own[..], &paravirt::MSRS, &kvm_state::processor::MSRS].concat()
}

/// Whether the MSR is known, so that a failed access counts as invalid rather than unknown.
pub(crate) fn is_known(index: u32) -> bool {
    // The numeric indices are MTRRCAP, the x2APIC registers, FS_BASE and GS_BASE.
    matches!(
        index,
        APIC_BASE | 0xfe | 0x800..0x900 | 0xc000_0100 | 0xc000_0101
    ) || EmulatedMsrs::handles_msr(index)
        || msr_index_list().contains(&index)
}

/// The behaviour of an MSR that has no side effects.
#[derive(Clone, Copy, Debug)]
enum Rule {
    Constant(u64),
    /// Reads as 0, and ignores writes.
    Dummy,
    /// Stores the written value if it has only these bits set, and otherwise fails the write.
    Stored(u64),
    /// Only the VMM changes the value.
    SetByVmm,
    /// The MSR belongs to an unsupported feature. The VMM may read and write 0, but guest accesses
    /// fail.
    Absent,
}

/// The rule for an MSR. Guests access many of these based on the CPU model, without a feature bit.
fn msr_access_rule(index: u32) -> Option<Rule> {
    Some(match index {
        // P5_MC_ADDR, P5_MC_TYPE, PLATFORM_ID, EBL_CR_POWERON, and the MSRs for last-branch records
        // and power limits (RAPL) read as 0.
        0 | 1 | 0x17 | 0x2a | 0x1db..=0x1de | 0x606 | 0x611 | 0x619 | 0x639 | 0x641 => {
            Rule::Constant(0)
        }
        // AMD's TSEG_ADDR, TSEG_MASK and IC_CFG read as 0.
        0xc001_0112 | 0xc001_0113 | 0xc001_1021 => Rule::Constant(0),
        // EBC_FREQUENCY_ID, FSB_FREQ and PERF_STATUS need nonzero values, because guests divide by
        // their fields.
        0x2c => Rule::Constant(1 << 24),
        0xcd => Rule::Constant(3),
        0x198 => Rule::Constant(4 << 40 | 1000),
        // Ignore writes to UCODE_WRITE, two performance counters, BBL_CR_CTL3, PERF_CTL and
        // DEBUGCTL.
        0x79 | 0xc1 | 0xc2 | 0x186 | 0x187 | 0x11e | 0x199 | 0x1d9 => Rule::Dummy,
        // Ignore writes to AMD's CLK_CTL, NB_CFG, PATCH_LOADER and VM_HSAVE_PA.
        0xc001_001b | 0xc001_001f | 0xc001_0020 | 0xc001_0117 => Rule::Dummy,
        // Ignore writes to AMD's DC_CFG, TW_CFG, BU_CFG2 and EX_CFG.
        0xc001_1022 | 0xc001_1023 | 0xc001_102a | 0xc001_102c => Rule::Dummy,
        // 0x34 is SMI_COUNT, and 0xce is PLATFORM_INFO.
        UCODE_REV | ARCH_CAPABILITIES | DE_CFG | 0x34 | 0xce => Rule::SetByVmm,
        // POWER_CTL.
        MISC_ENABLE | 0x1fc => Rule::Stored(u64::MAX),
        // Store only bit 0 of FEAT_CTL (its lock bit) and of POLL_CONTROL, which has no effect
        // because a halted vCPU never polls.
        0x3a | 0x4b56_4d05 => Rule::Stored(1),
        // MISC_FEATURES_ENABLES and MMIO_CONF_BASE accept only 0.
        0x140 | 0xc001_0058 => Rule::Stored(0),
        HWCR => Rule::Stored(MC_STATUS_WRITABLE | 1 << 24),
        // Store the values without acting on them, because both MSRs only enable optional
        // optimizations.
        ASYNC_PF_EN => Rule::Stored(!0x30),
        PV_EOI_EN => Rule::Stored(!2),
        // SPEC_CTRL, PRED_CMD, FLUSH_CMD, TSX_CTRL, MCi_CTL2 and XSS are unsupported.
        0x48 | 0x49 | 0x10b | 0x122 | 0x280..0x2a0 | 0xda0 | PERF_CAPABILITIES => Rule::Absent,
        // ASYNC_PF_INT, ASYNC_PF_ACK and VIRT_SPEC_CTRL are unsupported.
        0x4b56_4d06 | 0x4b56_4d07 | 0xc001_011f => Rule::Absent,
        _ => return None,
    })
}

/// The emulated MSRs of one vCPU.
#[derive(Debug, Default)]
pub(crate) struct EmulatedMsrs {
    pub(crate) paravirt: Paravirt,
    pub(crate) machine_check: MachineCheck,
    values: BTreeMap<u32, u64>,
}

impl EmulatedMsrs {
    pub(crate) fn handles_msr(index: u32) -> bool {
        msr_access_rule(index).is_some()
            || MachineCheck::handles_msr(index)
            || paravirt::MSRS.contains(&index)
    }

    fn stored_value(&self, index: u32) -> u64 {
        // `MISC_ENABLE` resets to fast strings enabled, with branch trace storage and PEBS
        // unavailable.
        let initial = if index == MISC_ENABLE { 0x1801 } else { 0 };
        self.values.get(&index).copied().unwrap_or(initial)
    }

    pub(crate) fn read(&self, index: u32, is_vmm: bool) -> Option<u64> {
        match msr_access_rule(index) {
            Some(Rule::Constant(value)) => Some(value),
            Some(Rule::Absent) => is_vmm.then_some(0),
            Some(_) => Some(self.stored_value(index)),
            None if MachineCheck::handles_msr(index) => self.machine_check.read(index, is_vmm),
            None => self.paravirt.read(index),
        }
    }

    pub(crate) fn write(&mut self, index: u32, value: u64, is_vmm: bool) -> bool {
        // Like KVM, ignore the HWCR bits that control caches and the IGNNE pin.
        let value = if index == HWCR { value & !0x148 } else { value };
        match msr_access_rule(index) {
            Some(Rule::Constant(_)) => false,
            Some(Rule::Dummy) => true,
            Some(Rule::Absent) => is_vmm && value == 0,
            Some(Rule::SetByVmm) if !is_vmm => matches!(index, UCODE_REV | DE_CFG),
            Some(Rule::Stored(bits)) if value & !bits != 0 => false,
            Some(Rule::SetByVmm | Rule::Stored(_)) => {
                self.values.insert(index, value);
                true
            }
            None if MachineCheck::handles_msr(index) => {
                let may_set_status = self.stored_value(HWCR) & MC_STATUS_WRITABLE != 0;
                self.machine_check
                    .write(index, value, is_vmm, may_set_status)
            }
            None => self.paravirt.write(index, value),
        }
    }
}
