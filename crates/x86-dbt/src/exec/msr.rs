//! The model-specific registers that the vCPU implements. Accesses to other MSRs are forwarded to
//! the platform.

use crate::cpu::control::{CR0_PG, EFER_LMA, EFER_LME, EFER_NXE, EFER_SCE, EFER_SVME};
use crate::cpu::cpuid::Vendor;
use crate::cpu::exception::{GP0, Result};
use crate::cpu::segment::{FS, GS};
use crate::exec::Cpu;
use crate::exec::events::EVENT_BREAK;
use crate::memory::pages::PAGE;
use crate::platform::Platform;

/// The MSRs whose values are stored in the vCPU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Msrs {
    pub(crate) star: u64,
    pub(crate) lstar: u64,
    pub(crate) cstar: u64,
    pub(crate) fmask: u64,
    pub(crate) kernel_gs_base: u64,
    pub(crate) sysenter_cs: u64,
    pub(crate) sysenter_esp: u64,
    pub(crate) sysenter_eip: u64,
    pub(crate) pat: u64,
    pub(crate) tsc_aux: u64,
    /// Added to the platform's time-stamp counter.
    pub(crate) tsc_offset: u64,
    /// `IA32_TSC_ADJUST`: the part of the offset that the guest has added.
    pub(crate) tsc_adjust: u64,
    pub(crate) mtrr_default: u64,
    pub(crate) mtrr: [u64; MTRRS.len()],
    /// The XCR0 register, written by XSETBV. It keeps its reset value of 1 if the vCPU does not
    /// support XSAVE.
    pub(crate) xcr0: u64,
}

// MSR indices. Intel SDM volume 4, table 2-2; AMD APM volume 2, appendix A.
const TSC: u32 = 0x10;
const TSC_ADJUST: u32 = 0x3b;
const BIOS_SIGN_ID: u32 = 0x8b;
const MTRRCAP: u32 = 0xfe;
const SYSENTER_CS: u32 = 0x174;
const SYSENTER_ESP: u32 = 0x175;
const SYSENTER_EIP: u32 = 0x176;
const MCG_CAP: u32 = 0x179;
const MCG_STATUS: u32 = 0x17a;
const MISC_ENABLE: u32 = 0x1a0;
/// The value of `IA32_MISC_ENABLE`. Fast strings are enabled. Branch trace storage and precise
/// event-based sampling are unavailable.
const MISC_ENABLED: u64 = 1 << 0 | 1 << 11 | 1 << 12;
const PAT: u32 = 0x277;
const PKRS: u32 = 0x6e1;
const MTRR_DEF_TYPE: u32 = 0x2ff;
const EFER: u32 = 0xc000_0080;
const STAR: u32 = 0xc000_0081;
const LSTAR: u32 = 0xc000_0082;
const CSTAR: u32 = 0xc000_0083;
const FMASK: u32 = 0xc000_0084;
const FS_BASE: u32 = 0xc000_0100;
const GS_BASE: u32 = 0xc000_0101;
const KERNEL_GS_BASE: u32 = 0xc000_0102;
const TSC_AUX: u32 = 0xc000_0103;
/// The features of this MSR are not implemented. It exists because hypervisors read it on every VM
/// entry.
const DEBUGCTL: u32 = 0x1d9;
const VM_CR: u32 = 0xc001_0114;
const VM_HSAVE_PA: u32 = 0xc001_0117;
const HWCR: u32 = 0xc001_0015;
const HWCR_TSC_AT_P0: u64 = 1 << 24;
const NB_CFG: u32 = 0xc001_001f;
// AMD MSRs that read as zero and ignore writes, so that the guest kernel applies no errata
// workarounds.
const AMD_IGNORED_MSRS: [u32; 8] = [
    0xc001_0000, // PERF_CTL0-3
    0xc001_0001,
    0xc001_0002,
    0xc001_0003,
    0xc001_0010, // SYSCFG
    HWCR,
    0xc001_0055, // interrupt pending and C1E
    0xc001_1029, // DE_CFG
];
const AMD_PERF_COUNTERS: std::ops::RangeInclusive<u32> = 0xc001_0004..=0xc001_0007;
/// The MTRR indices: eight base/mask pairs for variable ranges, then eleven fixed-range registers.
pub(crate) const MTRRS: [u32; 27] = [
    0x200, 0x201, 0x202, 0x203, 0x204, 0x205, 0x206, 0x207, 0x208, 0x209, 0x20a, 0x20b, 0x20c,
    0x20d, 0x20e, 0x20f, 0x250, 0x258, 0x259, 0x268, 0x269, 0x26a, 0x26b, 0x26c, 0x26d, 0x26e,
    0x26f,
];

impl Default for Msrs {
    fn default() -> Self {
        Self {
            star: 0,
            lstar: 0,
            cstar: 0,
            fmask: 0,
            kernel_gs_base: 0,
            sysenter_cs: 0,
            sysenter_esp: 0,
            sysenter_eip: 0,
            // The power-on value. Intel SDM volume 3, 12.12.4.
            pat: 0x0007_0406_0007_0406,
            tsc_aux: 0,
            tsc_offset: 0,
            tsc_adjust: 0,
            // MTRRs are disabled at reset, so all memory has the same type.
            mtrr_default: 0,
            mtrr: [0; MTRRS.len()],
            xcr0: 1,
        }
    }
}

impl Msrs {
    /// Adds `difference` to both the time-stamp counter and `IA32_TSC_ADJUST`. Intel SDM volume 3,
    /// 18.17.3.
    fn adjust_tsc(&mut self, difference: u64) {
        self.tsc_offset = self.tsc_offset.wrapping_add(difference);
        self.tsc_adjust = self.tsc_adjust.wrapping_add(difference);
    }

    /// Returns whether `value` is valid for `IA32_MTRR_DEF_TYPE`.
    pub(crate) fn is_valid_mtrr_default(value: u64) -> bool {
        value & !0xcff == 0 && is_memory_type(value as u8)
    }
}

impl Cpu {
    /// Returns the guest's time-stamp counter.
    pub(crate) fn tsc(&mut self, p: &mut dyn Platform) -> u64 {
        p.set_retired(self.ticks);
        let offset = self
            .system
            .msr
            .tsc_offset
            .wrapping_add(self.svm.tsc_offset())
            .wrapping_add(self.vmx.tsc_offset());
        p.tsc().wrapping_add(offset)
    }

    pub(crate) fn read_msr(&mut self, p: &mut dyn Platform, index: u32) -> Result<u64> {
        Ok(match index {
            TSC => self.tsc(p),
            TSC_ADJUST if self.cpuid.has_tsc_adjust() => self.system.msr.tsc_adjust,
            EFER => self.system.efer,
            STAR => self.system.msr.star,
            LSTAR => self.system.msr.lstar,
            CSTAR => self.system.msr.cstar,
            FMASK => self.system.msr.fmask,
            FS_BASE => self.system.seg[usize::from(FS)].base,
            GS_BASE => self.system.seg[usize::from(GS)].base,
            KERNEL_GS_BASE => self.system.msr.kernel_gs_base,
            TSC_AUX => self.system.msr.tsc_aux,
            SYSENTER_CS => self.system.msr.sysenter_cs,
            SYSENTER_ESP => self.system.msr.sysenter_esp,
            SYSENTER_EIP => self.system.msr.sysenter_eip,
            PKRS if self.cpuid.has_pks() => self.system.pkrs.into(),
            PAT => self.system.msr.pat,
            // Report support for write-combining, fixed ranges and eight variable ranges.
            MTRRCAP => 0x508,
            MTRR_DEF_TYPE => self.system.msr.mtrr_default,
            MISC_ENABLE if self.cpuid.vendor() == Vendor::Intel => MISC_ENABLED,
            BIOS_SIGN_ID | MCG_CAP | MCG_STATUS => 0,
            DEBUGCTL if self.cpuid.has_svm() || self.cpuid.has_vmx() => 0,
            VM_CR if self.cpuid.has_svm() => self.svm.vm_cr(),
            VM_HSAVE_PA if self.cpuid.has_svm() => self.svm.host_save(),
            HWCR if self.cpuid.is_epyc() => HWCR_TSC_AT_P0,
            NB_CFG if self.cpuid.is_epyc() => 0,
            _ if AMD_IGNORED_MSRS.contains(&index) || AMD_PERF_COUNTERS.contains(&index) => 0,
            _ => match MTRRS.iter().position(|&mtrr| mtrr == index) {
                Some(at) => self.system.msr.mtrr[at],
                None => {
                    if let Some(value) = self.read_vmx_msr(index) {
                        return Ok(value);
                    }
                    self.begin_device_access(p);
                    p.msr_read(index).ok_or(GP0)?
                }
            },
        })
    }

    pub(crate) fn write_msr(&mut self, p: &mut dyn Platform, index: u32, value: u64) -> Result {
        match index {
            TSC => {
                let difference = value.wrapping_sub(self.tsc(p));
                self.system.msr.adjust_tsc(difference);
            }
            TSC_ADJUST if self.cpuid.has_tsc_adjust() => {
                let difference = value.wrapping_sub(self.system.msr.tsc_adjust);
                self.system.msr.adjust_tsc(difference);
            }
            EFER => self.write_efer(value)?,
            STAR => {
                self.system.msr.star = value;
                self.sync_header_syscall_msrs();
            }
            LSTAR => {
                self.system.msr.lstar = self.canonical(value)?;
                self.sync_header_syscall_msrs();
            }
            CSTAR => self.system.msr.cstar = self.canonical(value)?,
            FMASK => {
                self.system.msr.fmask = value & 0xffff_ffff;
                self.sync_header_syscall_msrs();
            }
            FS_BASE => self.set_base(FS, value)?,
            GS_BASE => self.set_base(GS, value)?,
            KERNEL_GS_BASE => self.system.msr.kernel_gs_base = self.canonical(value)?,
            TSC_AUX => self.system.msr.tsc_aux = value & 0xffff_ffff,
            SYSENTER_CS => self.system.msr.sysenter_cs = value & 0xffff,
            SYSENTER_ESP => self.system.msr.sysenter_esp = self.canonical(value)?,
            SYSENTER_EIP => self.system.msr.sysenter_eip = self.canonical(value)?,
            PKRS if self.cpuid.has_pks() => {
                self.system.pkrs = u32::try_from(value).map_err(|_| GP0)?;
                self.paging_changed();
                self.events |= EVENT_BREAK;
            }
            PAT if is_valid_pat(value) => self.system.msr.pat = value,
            MTRR_DEF_TYPE if Msrs::is_valid_mtrr_default(value) => {
                self.system.msr.mtrr_default = value;
            }
            // Ignore the write, because the features that this MSR controls are fixed.
            MISC_ENABLE if self.cpuid.vendor() == Vendor::Intel => {}
            BIOS_SIGN_ID | MCG_STATUS => {}
            DEBUGCTL if self.cpuid.has_svm() || self.cpuid.has_vmx() => {}
            VM_CR if self.cpuid.has_svm() => self.write_vm_cr(value)?,
            VM_HSAVE_PA if self.cpuid.has_svm() => self.write_host_save(value)?,
            NB_CFG if self.cpuid.is_epyc() => {}
            _ if AMD_IGNORED_MSRS.contains(&index) || AMD_PERF_COUNTERS.contains(&index) => {}
            PAT | MTRR_DEF_TYPE | MTRRCAP | MCG_CAP => return Err(GP0),
            _ => match MTRRS.iter().position(|&mtrr| mtrr == index) {
                Some(at) if self.is_valid_mtrr(index, value) => self.system.msr.mtrr[at] = value,
                Some(_) => return Err(GP0),
                None if self.read_vmx_msr(index).is_some() => return Err(GP0),
                None => {
                    self.begin_device_access(p);
                    if !p.msr_write(index, value) {
                        return Err(GP0);
                    }
                }
            },
        }
        Ok(())
    }

    /// Returns whether `value` is valid for a memory type range register. Intel SDM volume 3,
    /// 12.11.2.
    pub(crate) fn is_valid_mtrr(&self, index: u32, value: u64) -> bool {
        let address = (1u64 << self.cpuid.processor().maxphyaddr) - PAGE;
        match index {
            0x200..=0x20f if index.is_multiple_of(2) => {
                value & !(address | 0xff) == 0 && is_memory_type(value as u8)
            }
            0x200..=0x20f => value & !(address | 1 << 11) == 0,
            _ => value.to_le_bytes().into_iter().all(is_memory_type),
        }
    }

    fn canonical(&self, value: u64) -> Result<u64> {
        if self.is_canonical_base(value) {
            Ok(value)
        } else {
            Err(GP0)
        }
    }

    fn set_base(&mut self, segment: u8, value: u64) -> Result {
        self.system.seg[usize::from(segment)].base = self.canonical(value)?;
        self.segments_changed();
        Ok(())
    }

    /// Returns the mask of the supported EFER bits.
    pub(crate) fn valid_efer_bits(&self) -> u64 {
        let svm = if self.cpuid.has_svm() { EFER_SVME } else { 0 };
        EFER_SCE | EFER_LME | EFER_LMA | EFER_NXE | svm
    }

    fn write_efer(&mut self, value: u64) -> Result {
        let toggles_lme = (value ^ self.system.efer) & EFER_LME != 0;
        let is_svme_invalid = if self.svm.guest.is_some() {
            // The manual leaves the result of clearing EFER.SVME in a guest undefined.
            value & EFER_SVME == 0
        } else {
            value & EFER_SVME != 0 && self.svm.is_disabled()
        };
        if value & !self.valid_efer_bits() != 0
            || toggles_lme && (self.system.cr0 & CR0_PG != 0 || self.is_long_without_paging())
            || is_svme_invalid
        {
            return Err(GP0);
        }
        // LMA is read-only: it follows LME and CR0.PG.
        self.system.efer = value & !EFER_LMA | self.system.efer & EFER_LMA;
        self.paging_changed();
        Ok(())
    }
}

/// Returns whether `kind` is a valid MTRR memory type: uncacheable, write-combining, write-through,
/// write-protected or write-back.
fn is_memory_type(kind: u8) -> bool {
    matches!(kind, 0 | 1 | 4..=6)
}

/// Returns whether every byte of `value` is a valid PAT memory type (0, 1, 4, 5, 6 or 7).
pub(crate) fn is_valid_pat(value: u64) -> bool {
    value
        .to_le_bytes()
        .iter()
        .all(|kind| matches!(kind, 0 | 1 | 4..=7))
}
