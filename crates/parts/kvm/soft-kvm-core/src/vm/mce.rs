//! The machine-check registers of a vCPU. Intel SDM volume 3, chapter 16.

use std::ffi::c_int;

use kvm_bindings::kvm_x86_mce;

use crate::{IoctlResult, require};

pub(crate) const BANKS_MAX: u8 = 32;
/// The supported machine-check capabilities: `MCG_CTL_P` (the control register is present) and
/// `MCG_SER_P` (software error recovery).
pub(crate) const CAPABILITIES: u64 = HAS_CONTROL | 1 << 24;
const HAS_CONTROL: u64 = 1 << 8;

const MCG_CAP: u32 = 0x179;
pub(crate) const MCG_STATUS: u32 = 0x17a;
pub(crate) const MCG_CTL: u32 = 0x17b;
const MC0_CTL: u32 = 0x400;

/// The MCIP bit of `IA32_MCG_STATUS`.
const IN_PROGRESS: u64 = 1 << 2;
// Bits of a bank's status register.
const VALID: u64 = 1 << 63;
const OVERFLOW: u64 = 1 << 62;
const UNCORRECTED: u64 = 1 << 61;
/// The status bits PCC (processor context corrupt), S (signaled) and AR (action required). An
/// uncorrected error without any of them needs no action (UCNA).
const NEEDS_ACTION: u64 = 7 << 55;

/// The effect of an injected error on the vCPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    None,
    Exception,
    Shutdown,
}

#[derive(Debug)]
pub(crate) struct MachineCheck {
    capabilities: u64,
    status: u64,
    control: u64,
    /// Control, status, address and miscellaneous register of each bank.
    banks: Vec<[u64; 4]>,
}

impl Default for MachineCheck {
    fn default() -> Self {
        Self {
            capabilities: BANKS_MAX.into(),
            status: 0,
            control: 0,
            banks: vec![[0; 4]; BANKS_MAX.into()],
        }
    }
}

impl MachineCheck {
    pub(crate) fn handles_msr(index: u32) -> bool {
        matches!(index, MCG_CAP..=MCG_CTL | MC0_CTL..0x480)
    }

    /// `KVM_X86_SETUP_MCE`, which enables all reports.
    pub(crate) fn set_up(&mut self, capabilities: u64) -> IoctlResult {
        const COUNTS: u64 = 0x00ff_00ff;
        let banks = capabilities as u8;
        require((1..=BANKS_MAX).contains(&banks) && capabilities & !(CAPABILITIES | COUNTS) == 0)?;
        self.capabilities = capabilities;
        if self.has_mcg_ctl() {
            self.control = u64::MAX;
        }
        self.banks.resize(banks.into(), [0; 4]);
        self.banks
            .iter_mut()
            .for_each(|[control, ..]| *control = u64::MAX);
        Ok(0)
    }

    fn has_mcg_ctl(&self) -> bool {
        self.capabilities & HAS_CONTROL != 0
    }

    /// `KVM_X86_SET_MCE`. `is_enabled` is CR4.MCE.
    pub(crate) fn inject(
        &mut self,
        error: &kvm_x86_mce,
        is_enabled: bool,
    ) -> Result<Effect, c_int> {
        require(error.status & VALID != 0)?;
        let is_reported = !self.has_mcg_ctl() || self.control == u64::MAX;
        let bank = self
            .banks
            .get_mut(usize::from(error.bank))
            .ok_or(libc::EINVAL)?;
        let [control, old, ..] = *bank;
        let record = |status| [control, status, error.addr, error.misc];
        let status = error.status | if old & VALID != 0 { OVERFLOW } else { 0 };
        if error.status & UNCORRECTED == 0 {
            // SDM 16.3.2.2: a corrected error does not overwrite an uncorrected one.
            match old & (VALID | UNCORRECTED) == VALID | UNCORRECTED {
                true => bank[1] |= OVERFLOW,
                false => *bank = record(status),
            }
        } else if error.status & NEEDS_ACTION == 0 && error.mcg_status == 0 {
            (*bank, self.status) = (record(error.status), 0);
        } else if is_reported && control == u64::MAX {
            if !is_enabled || self.status & IN_PROGRESS != 0 {
                return Ok(Effect::Shutdown);
            }
            (*bank, self.status) = (record(status), error.mcg_status);
            return Ok(Effect::Exception);
        }
        Ok(Effect::None)
    }

    pub(crate) fn read(&self, index: u32, is_vmm: bool) -> Option<u64> {
        match index {
            MCG_CAP => Some(self.capabilities),
            MCG_STATUS => Some(self.status),
            MCG_CTL => (is_vmm || self.has_mcg_ctl()).then_some(self.control),
            _ => self
                .banks
                .as_flattened()
                .get((index - MC0_CTL) as usize)
                .copied(),
        }
    }

    /// Writes an MSR. Without `may_set_status`, a bank's status can only be cleared.
    pub(crate) fn write(
        &mut self,
        index: u32,
        value: u64,
        is_vmm: bool,
        may_set_status: bool,
    ) -> bool {
        /// Bits that kernels clear in a bank's control register to work around errata.
        const ERRATA: u64 = 1 << 10 | 1;
        let (is_valid, register) = match index {
            MCG_CAP => return false,
            MCG_STATUS => (true, Some(&mut self.status)),
            MCG_CTL if self.has_mcg_ctl() => {
                (matches!(value, 0 | u64::MAX), Some(&mut self.control))
            }
            MCG_CTL => (is_vmm && value == 0, Some(&mut self.control)),
            _ => {
                let is_valid = match index % 4 {
                    0 => value | ERRATA == u64::MAX,
                    1 => is_vmm || may_set_status,
                    _ => true,
                };
                (
                    is_valid || value == 0,
                    self.banks
                        .as_flattened_mut()
                        .get_mut((index - MC0_CTL) as usize),
                )
            }
        };
        register
            .filter(|_| is_valid)
            .map(|register| *register = value)
            .is_some()
    }
}
