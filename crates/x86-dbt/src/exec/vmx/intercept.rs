//! Decides whether an event or instruction in a nested guest causes a VM exit. Intel SDM volume 3,
//! chapter 25.
//!
//! The interpreter identifies intercepts by SVM's exit [codes], which this module maps to VMX
//! controls.

use super::capabilities as bits;
use super::event::{self, ExitEventInfo};
use super::exit::ExitReason;
use super::reasons;
use crate::cpu::control::{CR0_PE, CR0_TS};
use crate::cpu::exception::{Exception, Result, UD, Vector};
use crate::exec::Cpu;
use crate::exec::op::Op;
use crate::exec::ops::task::SwitchCause;
use crate::exec::svm::{EXIT, PortAccess, codes};
use crate::memory::pages::PAGE;

// Control register access types, stored in bits 5:4 of the exit qualification. Intel SDM volume 3,
// table 27-3.
const BY_CLTS: u64 = 2 << 4;
const BY_LMSW: u64 = 3 << 4;
const FROM_CONTROL: u64 = 1 << 4;

const READ_CR3: u32 = codes::READ_CR0 + 3;
const READ_CR8: u32 = codes::READ_CR0 + 8;
const WRITE_CR8: u32 = codes::WRITE_CR0 + 8;

/// Instructions that would unconditionally exit to an L0 hypervisor, for
/// [`SvmCounters`](crate::internal::nested::SvmCounters).
const UNCONDITIONAL_EXITS: [(u32, u32); 7] = [
    (codes::CPUID, reasons::CPUID),
    (codes::HLT, reasons::HLT),
    (codes::INVD, reasons::INVD),
    (codes::WBINVD, reasons::WBINVD),
    (codes::XSETBV, reasons::XSETBV),
    (codes::WRITE_CR0, reasons::CONTROL_REGISTER),
    (codes::WRITE_CR0 + 4, reasons::CONTROL_REGISTER),
];

impl Cpu {
    /// Returns the error [`EXIT`] if the VMX controls intercept the SVM exit code `code`. `info`
    /// holds the additional exit information.
    #[inline(never)]
    pub(crate) fn check_vmx_exit(&mut self, code: u32, info: [u64; 2]) -> Result {
        let Some(guest) = &self.vmx.guest else {
            if let Some((_, reason)) = UNCONDITIONAL_EXITS
                .iter()
                .find(|(always, _)| *always == code)
            {
                self.count_sensitive(*reason, 0);
            }
            return Ok(());
        };
        let controls = &guest.controls;
        let has = |control| controls.has(control);
        let register = info[0] & 15;
        let (exits, reason, qualification) = match code {
            READ_CR3 => {
                let qualification = 3 | FROM_CONTROL | register << 8;
                (
                    has(bits::CR3_STORE_EXITING),
                    reasons::CONTROL_REGISTER,
                    qualification,
                )
            }
            READ_CR8 => {
                let qualification = 8 | FROM_CONTROL | register << 8;
                (
                    has(bits::CR8_STORE_EXITING),
                    reasons::CONTROL_REGISTER,
                    qualification,
                )
            }
            WRITE_CR8 => {
                let qualification = 8 | register << 8;
                (
                    has(bits::CR8_LOAD_EXITING),
                    reasons::CONTROL_REGISTER,
                    qualification,
                )
            }
            codes::CPUID => (true, reasons::CPUID, 0),
            codes::INVD => (true, reasons::INVD, 0),
            codes::XSETBV => (true, reasons::XSETBV, 0),
            codes::HLT => (has(bits::HLT_EXITING), reasons::HLT, 0),
            codes::INVLPG => (has(bits::INVLPG_EXITING), reasons::INVLPG, info[0]),
            codes::INVPCID => (has(bits::INVLPG_EXITING), reasons::INVPCID, info[0]),
            codes::RDPMC => (has(bits::RDPMC_EXITING), reasons::RDPMC, 0),
            codes::RDTSC => (has(bits::RDTSC_EXITING), reasons::RDTSC, 0),
            codes::RDTSCP => (has(bits::RDTSC_EXITING), reasons::RDTSCP, 0),
            codes::PAUSE => (has(bits::PAUSE_EXITING), reasons::PAUSE, 0),
            codes::WBINVD => {
                let exits = controls.has_secondary(bits::WBINVD_EXITING);
                (exits, reasons::WBINVD, 0)
            }
            _ => return self.check_software_exception_exit(code),
        };
        if !exits {
            return Ok(());
        }
        let instruction = if code == codes::INVPCID {
            info[1] as u32
        } else {
            0
        };
        Err(self.record_vmx_exit(ExitReason {
            qualification,
            instruction,
            ..ExitReason::new(reason)
        }))
    }

    /// Checks INT3, INTO and INT1 against the exception bitmap.
    fn check_software_exception_exit(&mut self, code: u32) -> Result {
        const BREAKPOINT: u32 = codes::EXCEPTION + Vector::Breakpoint as u32;
        const OVERFLOW: u32 = codes::EXCEPTION + Vector::Overflow as u32;
        let (kind, vector) = match code {
            BREAKPOINT => (event::SOFTWARE_EXCEPTION, Vector::Breakpoint),
            OVERFLOW => (event::SOFTWARE_EXCEPTION, Vector::Overflow),
            codes::ICEBP => (event::PRIVILEGED_EXCEPTION, Vector::Debug),
            _ => return Ok(()),
        };
        if !self.is_in_exception_bitmap(vector as u8) {
            return Ok(());
        }
        Err(self.record_vmx_exit(ExitReason {
            event: ExitEventInfo::new(kind, vector as u8, None),
            ..ExitReason::new(reasons::EVENT)
        }))
    }

    /// Records an exit for the current instruction.
    pub(super) fn record_vmx_exit(&mut self, exit: ExitReason) -> Exception {
        let length = self.instruction.next_rip.wrapping_sub(self.rip) as u32 & 15;
        self.vmx.exit = ExitReason { length, ..exit };
        EXIT
    }

    fn is_in_exception_bitmap(&self, vector: u8) -> bool {
        let guest = self.vmx.guest.as_ref();
        guest.is_some_and(|guest| guest.controls.exceptions >> vector & 1 != 0)
    }

    /// Returns whether `exception` causes a VM exit, and records the exit if so. Intel SDM volume
    /// 3, 25.2.
    pub(crate) fn intercept_vmx_exception(&mut self, exception: Exception) -> bool {
        let Some(guest) = &self.vmx.guest else {
            return false;
        };
        let controls = &guest.controls;
        let vector = exception.vector as u8;
        let is_intercepted = controls.exceptions >> vector & 1 != 0;
        let error = exception.error.unwrap_or(0);
        let exits = match exception.vector {
            Vector::PageFault => {
                // If the error code does not match, the exception bitmap's #PF bit has the opposite
                // meaning.
                is_intercepted == (u32::from(error) & controls.fault_mask == controls.fault_match)
            }
            _ => is_intercepted,
        };
        if !exits {
            return false;
        }
        let qualification = match exception.vector {
            Vector::PageFault => self.instruction.fault_address,
            Vector::Debug => std::mem::take(&mut self.vmx.debug),
            _ => 0,
        };
        self.vmx.exit = ExitReason {
            qualification,
            event: ExitEventInfo::new(event::EXCEPTION, vector, exception.error),
            ..ExitReason::new(reasons::EVENT)
        };
        true
    }

    /// Records the causes of a #DB in the nested guest. They are not written to DR6 yet, because
    /// DR6 must stay unchanged if the #DB causes a VM exit.
    pub(crate) fn record_vmx_debug(&mut self, reasons: u64) {
        self.vmx.debug |= reasons;
    }

    /// Updates DR6 for a #DB that is delivered to the guest; B0 to B3 are replaced.
    pub(crate) fn deliver_vmx_debug(&mut self) {
        let debug = std::mem::take(&mut self.vmx.debug);
        if debug != 0 {
            self.system.dr[6] = self.system.dr[6] & !0xf | debug;
        }
    }

    /// Applies the guest/host mask to a MOV to CR0. Returns the value to write, or causes a VM
    /// exit. Intel SDM volume 3, 25.3.
    pub(crate) fn vmx_cr0(&mut self, value: u64, register: u64) -> Result<u64> {
        self.control_written(0, value, register)
    }

    /// Applies the guest/host mask to a MOV to CR4. Returns the value to write, or causes a VM
    /// exit.
    pub(crate) fn vmx_cr4(&mut self, value: u64, register: u64) -> Result<u64> {
        self.control_written(4, value, register)
    }

    fn control_written(&mut self, number: u64, value: u64, register: u64) -> Result<u64> {
        let Some(guest) = &self.vmx.guest else {
            return Ok(value);
        };
        let (owned, now) = match number {
            0 => (guest.controls.cr0, self.system.cr0),
            _ => (guest.controls.cr4, self.system.cr4),
        };
        if !owned.causes_exit(value) {
            return Ok(owned.value_after_write(value, now));
        }
        Err(self.record_vmx_exit(ExitReason {
            qualification: number | register << 8,
            ..ExitReason::new(reasons::CONTROL_REGISTER)
        }))
    }

    /// Checks whether MOV to CR3 exits. The CR3-target values are exempt.
    pub(crate) fn check_vmx_cr3_exit(&mut self, value: u64, register: u64) -> Result {
        let Some(guest) = &self.vmx.guest else {
            return Ok(());
        };
        let controls = &guest.controls;
        let targets = &controls.cr3_targets[..controls.cr3_target_count.min(4) as usize];
        if !controls.has(bits::CR3_LOAD_EXITING) || targets.contains(&value) {
            return Ok(());
        }
        Err(self.record_vmx_exit(ExitReason {
            qualification: 3 | register << 8,
            ..ExitReason::new(reasons::CONTROL_REGISTER)
        }))
    }

    /// Returns CR0 as the guest sees it, with the VMX read shadow applied.
    pub(crate) fn guest_visible_cr0(&self) -> u64 {
        let guest = self.vmx.guest.as_ref();
        guest.map_or(self.system.cr0, |guest| {
            guest.controls.cr0.guest_value(self.system.cr0)
        })
    }

    /// Returns CR4 as the guest sees it, with the VMX read shadow applied.
    pub(crate) fn guest_visible_cr4(&self) -> u64 {
        let guest = self.vmx.guest.as_ref();
        guest.map_or(self.system.cr4, |guest| {
            guest.controls.cr4.guest_value(self.system.cr4)
        })
    }

    /// Applies the guest/host mask to CLTS. Returns whether to clear CR0.TS, or causes a VM exit.
    pub(crate) fn clears_ts(&mut self) -> Result<bool> {
        let Some(guest) = &self.vmx.guest else {
            return Ok(true);
        };
        let owned = guest.controls.cr0;
        if owned.mask & owned.shadow & CR0_TS != 0 {
            return Err(self.record_vmx_exit(ExitReason {
                qualification: BY_CLTS,
                ..ExitReason::new(reasons::CONTROL_REGISTER)
            }));
        }
        Ok(owned.mask & CR0_TS == 0)
    }

    /// Returns the value of CR0 after LMSW, which cannot clear PE.
    pub(crate) fn vmx_lmsw(&mut self, source: u16, op: &Op) -> Result<u64> {
        const MSW_MASK: u64 = 0xf;
        let (now, source) = (self.system.cr0, u64::from(source));
        let value = now & !MSW_MASK | source & MSW_MASK | now & CR0_PE;
        let Some(guest) = &self.vmx.guest else {
            return Ok(value);
        };
        let owned = guest.controls.cr0;
        let differs = (source ^ owned.shadow) & owned.mask & MSW_MASK;
        // LMSW cannot clear PE, so PE causes an exit only if the source sets it.
        let counted = if source & CR0_PE == 0 {
            differs & !CR0_PE
        } else {
            differs
        };
        if counted == 0 {
            return Ok(owned.value_after_write(value, now));
        }
        let (operand, linear) = if op.has_memory {
            (1 << 6, self.unchecked_linear(op.segment, self.offset(op)))
        } else {
            (0, 0)
        };
        Err(self.record_vmx_exit(ExitReason {
            qualification: BY_LMSW | operand | source << 16,
            linear,
            ..ExitReason::new(reasons::CONTROL_REGISTER)
        }))
    }

    /// Checks whether a MOV to or from a debug register causes a VM exit. The exit takes priority
    /// over every check except for an invalid operand.
    pub(crate) fn check_vmx_debug_exit(
        &mut self,
        (number, register): (u8, u8),
        reads: bool,
    ) -> Result {
        let guest = self.vmx.guest.as_ref();
        if !guest.is_some_and(|guest| guest.controls.has(bits::MOV_DR_EXITING)) {
            return Ok(());
        }
        let direction = if reads { 1 << 4 } else { 0 };
        Err(self.record_vmx_exit(ExitReason {
            qualification: u64::from(number & 7) | direction | u64::from(register & 15) << 8,
            ..ExitReason::new(reasons::DEBUG_REGISTER)
        }))
    }

    /// Raises #UD for RDTSCP, RDPID or INVPCID in a nested guest, unless the host has enabled the
    /// instruction.
    pub(crate) fn require_vmx(&self, code: u32) -> Result {
        let control = if code == codes::INVPCID {
            bits::INVPCID
        } else {
            bits::RDTSCP
        };
        match &self.vmx.guest {
            Some(guest) if !guest.controls.has_secondary(control) => Err(UD),
            _ => Ok(()),
        }
    }

    /// Checks whether an access to MSR `index` causes a VM exit. Intel SDM volume 3, 24.6.9.
    pub(crate) fn check_vmx_msr_exit(&mut self, index: u32, is_write: bool) -> Result {
        const HIGH_MSR_BASE: u32 = 0xc000_0000;
        let reason = if is_write {
            reasons::WRMSR
        } else {
            reasons::RDMSR
        };
        let Some(guest) = &self.vmx.guest else {
            self.count_sensitive(reason, index);
            return Ok(());
        };
        let controls = &guest.controls;
        // The bitmap has four parts of 1 KiB: reads of low and high MSRs, then writes. MSRs outside
        // both ranges always exit.
        let part = match index & !0x1fff {
            0 => Some(0),
            HIGH_MSR_BASE => Some(0x400),
            _ => None,
        };
        let is_set = part
            .filter(|_| controls.has(bits::MSR_BITMAPS))
            .is_none_or(|part| {
                let at = part + u64::from(index & 0x1fff) / 8 + if is_write { 0x800 } else { 0 };
                self.bitmap_byte(controls.msr_bitmap + at) >> (index % 8) & 1 != 0
            });
        if !is_set {
            return Ok(());
        }
        Err(self.record_vmx_exit(ExitReason::new(reason)))
    }

    /// Checks whether a port access causes a VM exit. Intel SDM volume 3, 24.6.4 and table 27-5.
    pub(crate) fn check_vmx_port_exit(&mut self, access: PortAccess, op: &Op) -> Result {
        let Some(guest) = &self.vmx.guest else {
            self.count_sensitive(reasons::PORT, access.port.into());
            return Ok(());
        };
        let controls = &guest.controls;
        let exits = if controls.has(bits::USE_IO_BITMAPS) {
            let last = usize::from(access.port) + access.len - 1;
            (usize::from(access.port)..=last).any(|port| {
                let Some(bitmap) = controls.port_bitmaps.get(port >> 15) else {
                    // An access that wraps around the port space always exits.
                    return true;
                };
                let at = bitmap + (port as u64 & 0x7fff) / 8;
                self.bitmap_byte(at) >> (port % 8) & 1 != 0
            })
        } else {
            controls.has(bits::UNCONDITIONAL_IO_EXITING)
        };
        if !exits {
            return Ok(());
        }
        let flag = |is_set: bool, flag: u64| if is_set { flag } else { 0 };
        let qualification = (access.len as u64 - 1)
            | flag(access.is_read, 1 << 3)
            | flag(access.is_string, 1 << 4)
            | flag(access.is_string && op.repeat != 0, 1 << 5)
            | flag(access.is_immediate, 1 << 6)
            | u64::from(access.port) << 16;
        let (instruction, linear) = if access.is_string {
            (
                super::instructions::address_size(op) | u32::from(op.segment) << 15,
                self.string_io_address(access, op),
            )
        } else {
            (0, 0)
        };
        Err(self.record_vmx_exit(ExitReason {
            linear,
            qualification,
            instruction,
            ..ExitReason::new(reasons::PORT)
        }))
    }

    /// Reads a byte of an intercept bitmap. Addresses outside RAM read as all ones.
    pub(super) fn bitmap_byte(&self, gpa: u64) -> u8 {
        let page = self.ram.page(gpa);
        page.map_or(0xff, |page| page.load(gpa % PAGE))
    }

    /// Causes the VM exit that every task switch in a nested guest triggers. Intel SDM volume 3,
    /// table 27-2.
    pub(crate) fn exit_for_task_switch(&mut self, selector: u16, switch: SwitchCause) -> Result {
        if self.vmx.guest.is_none() {
            return Ok(());
        }
        let source = match switch {
            SwitchCause::Call => 0,
            SwitchCause::Return => 1,
            SwitchCause::Jump => 2,
        };
        Err(self.record_vmx_exit(ExitReason {
            qualification: u64::from(selector) | source << 30,
            ..ExitReason::new(reasons::TASK_SWITCH)
        }))
    }

    /// Marks a pending task switch exit as caused by a task gate in the IDT.
    pub(crate) fn mark_vmx_task_gate_exit(&mut self) {
        if self.vmx.exit.reason == reasons::TASK_SWITCH {
            self.vmx.exit.qualification |= 3 << 30;
        }
    }

    /// Records a VM exit for a triple fault.
    pub(crate) fn exit_vmx_for_shutdown(&mut self) {
        self.vmx.exit = ExitReason::new(reasons::TRIPLE_FAULT);
        self.vmx.undelivered = ExitEventInfo::default();
    }
}
