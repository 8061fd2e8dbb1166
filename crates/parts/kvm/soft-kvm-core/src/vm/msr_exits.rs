//! MSR accesses that exit to the VMM: `KVM_CAP_X86_USER_SPACE_MSR` and `KVM_X86_SET_MSR_FILTER`.

use std::ffi::c_int;
use std::sync::Arc;

use kvm_bindings::*;
use x86_dbt::MsrAnswer;

use crate::vm::msrs::is_known;
use crate::{Caller, IoctlResult};

/// The VM-wide MSR filter and exit settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MsrRules {
    /// The enabled `KVM_MSR_EXIT_REASON_*` bits. For any other reason the guest gets #GP.
    reasons: u32,
    /// Whether MSRs outside `ranges` are denied.
    denies: bool,
    ranges: Vec<Range>,
}

/// A range of MSRs, with a bitmap of those that the guest may access.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Range {
    /// `KVM_MSR_FILTER_READ`, `KVM_MSR_FILTER_WRITE` or both.
    flags: u32,
    first: u32,
    count: u32,
    allowed: Vec<u8>,
}

impl Range {
    /// Copies a range from the VMM; `None` if it is empty.
    fn new(range: &kvm_msr_filter_range, caller: &dyn Caller) -> Result<Option<Self>, c_int> {
        const REGISTERS_MAX: u32 = KVM_MSR_FILTER_MAX_BITMAP_SIZE * 8;
        if range.nmsrs == 0 {
            return Ok(None);
        }
        let is_known = range.flags & !KVM_MSR_FILTER_RANGE_VALID_MASK == 0;
        let is_valid = is_known && range.flags != 0 && range.nmsrs <= REGISTERS_MAX;
        if !is_valid {
            return Err(libc::EINVAL);
        }
        let mut allowed = vec![0; range.nmsrs.div_ceil(8) as usize];
        caller.read(range.bitmap as u64, &mut allowed)?;
        Ok(Some(Self {
            flags: range.flags,
            first: range.base,
            count: range.nmsrs,
            allowed,
        }))
    }

    fn allows(&self, index: u32, access: u32) -> Option<bool> {
        let at = index.checked_sub(self.first)?;
        let is_here = at < self.count && self.flags & access != 0;
        is_here.then(|| self.allowed[at as usize / 8] >> (at % 8) & 1 != 0)
    }
}

impl MsrRules {
    /// `KVM_CAP_X86_USER_SPACE_MSR`.
    pub(crate) fn set_reasons(&mut self, reasons: u64) -> IoctlResult {
        let reasons = u32::try_from(reasons).unwrap_or(u32::MAX);
        if reasons & !KVM_MSR_EXIT_REASON_VALID_MASK != 0 {
            return Err(libc::EINVAL);
        }
        self.reasons = reasons;
        Ok(0)
    }

    /// `KVM_X86_SET_MSR_FILTER`.
    pub(crate) fn set_filter(
        &mut self,
        filter: &kvm_msr_filter,
        caller: &dyn Caller,
    ) -> IoctlResult {
        let ranges = filter.ranges.iter().map(|range| Range::new(range, caller));
        let ranges = ranges.filter_map(Result::transpose);
        let ranges = ranges.collect::<Result<Vec<_>, _>>()?;
        let denies = filter.flags & KVM_MSR_FILTER_DEFAULT_DENY != 0;
        let is_known = filter.flags & !KVM_MSR_FILTER_VALID_MASK == 0;
        if !is_known || denies && ranges.is_empty() {
            return Err(libc::EINVAL);
        }
        (self.denies, self.ranges) = (denies, ranges);
        Ok(0)
    }

    fn allows(&self, index: u32, is_write: bool) -> bool {
        // KVM never filters the x2APIC MSRs.
        const X2APIC: std::ops::Range<u32> = 0x800..0x900;
        let access = match is_write {
            false => KVM_MSR_FILTER_READ,
            true => KVM_MSR_FILTER_WRITE,
        };
        let mut found = self.ranges.iter().map(|range| range.allows(index, access));
        let found = found.find_map(|allows| allows);
        X2APIC.contains(&index) || found.unwrap_or(!self.denies)
    }
}

/// An RDMSR or WRMSR that the VMM must emulate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MsrExit {
    /// The reason for the exit, one of `KVM_MSR_EXIT_REASON_*`.
    pub(crate) reason: u32,
    pub(crate) index: u32,
    pub(crate) written: Option<u64>,
}

/// The MSR exit state of one vCPU.
#[derive(Debug, Default)]
pub(crate) struct MsrExits {
    pub(crate) rules: Arc<MsrRules>,
    /// An exit that has not been reported to the VMM yet.
    pub(crate) exit: Option<MsrExit>,
    /// The VMM's result for the last exit.
    pub(crate) answer: Option<MsrAnswer>,
}

impl MsrExits {
    /// Decides whether an MSR access exits to the VMM or fails. Returns `None` if the access may
    /// proceed. `refuses` is false before the access is emulated, and true after emulation has
    /// rejected it.
    pub(crate) fn apply_rules(
        &mut self,
        index: u32,
        written: Option<u64>,
        refuses: bool,
    ) -> Option<MsrAnswer> {
        if let Some(answer) = self.answer.take() {
            return Some(answer);
        }
        let reason = match refuses {
            false if self.rules.allows(index, written.is_some()) => return None,
            false => KVM_MSR_EXIT_REASON_FILTER,
            true if is_known(index) => KVM_MSR_EXIT_REASON_INVAL,
            true => KVM_MSR_EXIT_REASON_UNKNOWN,
        };
        if self.rules.reasons & reason == 0 {
            return Some(MsrAnswer::Refused);
        }
        self.exit = Some(MsrExit {
            reason,
            index,
            written,
        });
        Some(MsrAnswer::Later)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CopiedArgument;

    fn build_msr_rules(
        flags: u32,
        ranges: &[(u32, u32, u32, &mut [u8])],
    ) -> Result<MsrRules, c_int> {
        let none = kvm_msr_filter_range {
            flags: 0,
            nmsrs: 0,
            base: 0,
            bitmap: std::ptr::null_mut(),
        };
        let mut filter = kvm_msr_filter {
            flags,
            ranges: [none; 16],
        };
        let mut bitmaps = Vec::new();
        for (to, (flags, base, nmsrs, bits)) in filter.ranges.iter_mut().zip(ranges) {
            *to = kvm_msr_filter_range {
                flags: *flags,
                nmsrs: *nmsrs,
                base: *base,
                bitmap: (CopiedArgument::ADDRESS as usize + bitmaps.len()) as *mut u8,
            };
            bitmaps.extend_from_slice(bits);
        }
        let mut rules = MsrRules::default();
        rules
            .set_filter(&filter, &CopiedArgument::new(bitmaps, Vec::new()))
            .map(|_| rules)
    }

    #[test]
    fn filter_separates_reads_and_writes() {
        let range = (KVM_MSR_FILTER_READ, 0x100, 9, &mut [0b10, 0][..]);
        let rules = build_msr_rules(KVM_MSR_FILTER_DEFAULT_ALLOW, &[range]).unwrap();
        let readable = [0xff, 0x100, 0x101, 0x108, 0x109].map(|at| rules.allows(at, false));
        assert_eq!(readable, [true, false, true, false, true]);
        assert!(rules.allows(0x100, true));
    }

    #[test]
    fn default_deny_exempts_x2apic_msrs() {
        let mut none = [0; 1];
        let range = (KVM_MSR_FILTER_WRITE, 0x800, 8, &mut none[..]);
        let rules = build_msr_rules(KVM_MSR_FILTER_DEFAULT_DENY, &[range]).unwrap();
        assert!(!rules.allows(0x10, false) && !rules.allows(0x10, true));
        assert!(rules.allows(0x800, true), "a register of the APIC");
    }

    #[test]
    fn invalid_filters_are_rejected() {
        let mut bits = [0; 1];
        assert_eq!(
            build_msr_rules(KVM_MSR_FILTER_DEFAULT_DENY, &[]),
            Err(libc::EINVAL)
        );
        assert_eq!(build_msr_rules(2, &[]), Err(libc::EINVAL));
        for (flags, count) in [(0, 1), (4, 1), (1, 0x3001)] {
            let range = (flags, 0, count, &mut bits[..]);
            assert_eq!(
                build_msr_rules(0, &[range]),
                Err(libc::EINVAL),
                "{flags} {count}"
            );
        }
    }
}
