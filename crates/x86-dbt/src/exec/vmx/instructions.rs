//! The VMX instructions. Intel SDM volume 3, chapter 30.

use super::enter::VmEntryFailure;
use super::exit::ExitReason;
use super::fields::Field;
use super::vmcs::{IS_SHADOW, REVISION, Vmcs};
use super::{capabilities as bits, fields, reasons};
use crate::cpu::control::{CR4_VMXE, EFER_LMA};
use crate::cpu::exception::{GP0, Result, UD};
use crate::cpu::segment::{CS, LONG};
use crate::cpu::{NEXT_RIP_REGISTER, ZERO};
use crate::exec::Cpu;
use crate::exec::events::{EVENT_BREAK, EVENT_SHADOW_DEBUG};
use crate::exec::op::Op;
use crate::host::flags::{CF, STATUS, ZF};
use crate::platform::Platform;

/// VM-instruction error numbers. Intel SDM volume 3, 30.4.
mod failures {
    pub(super) const VMCALL_IN_ROOT: u32 = 1;
    pub(super) const VMCLEAR_ADDRESS: u32 = 2;
    pub(super) const VMCLEAR_OF_VMXON: u32 = 3;
    pub(super) const VMLAUNCH_OF_LAUNCHED: u32 = 4;
    pub(super) const VMRESUME_OF_CLEAR: u32 = 5;
    pub(super) const VMPTRLD_ADDRESS: u32 = 9;
    pub(super) const VMPTRLD_OF_VMXON: u32 = 10;
    pub(super) const VMPTRLD_REVISION: u32 = 11;
    pub(super) const NO_SUCH_FIELD: u32 = 12;
    pub(super) const VMXON_IN_ROOT: u32 = 15;
    pub(super) const ENTRY_AFTER_MOV_SS: u32 = 26;
    pub(super) const INVALIDATION_OPERAND: u32 = 28;
}

/// The ways in which a VMX instruction fails: `VMfailInvalid` and `VMfailValid`.
enum Failure {
    /// There is no current VMCS in which to store an error number.
    Invalid,
    Valid(u32),
}

type Outcome = core::result::Result<(), Failure>;

/// Encodes the operand's address size as bits 9:7 of the VM-exit instruction information.
pub(super) fn address_size(op: &Op) -> u32 {
    match op.address_mask().count_ones() {
        16 => 0,
        32 => 1 << 7,
        _ => 2 << 7,
    }
}

/// Encodes the operands as VM-exit instruction information. `rm` is the register used if there is
/// no memory operand, and `other` is the second register operand. Intel SDM volume 3, tables 27-13
/// and 27-14.
fn operands(op: &Op, [rm, other]: [u8; 2]) -> u32 {
    let register = u32::from(other & 15) << 28;
    if !op.has_memory {
        return u32::from(rm & 15) << 3 | 1 << 10 | register;
    }
    let part = |number: u8, shift: u32, missing: u32| match number {
        ZERO | NEXT_RIP_REGISTER => missing,
        number => u32::from(number & 15) << shift,
    };
    u32::from(op.scale & 3)
        | address_size(op)
        | u32::from(op.segment) << 15
        | part(op.index, 18, 1 << 22)
        | part(op.base, 23, 1 << 27)
        | register
}

impl Cpu {
    /// Performs the checks common to VMX instructions, in priority order. Raises #UD outside VMX
    /// operation or in an unsupported mode, causes a VM exit in a nested guest, and raises #GP
    /// outside ring 0.
    fn begin_vmx(&mut self, reason: u32, op: &Op, registers: [u8; 2]) -> Result {
        self.begin_vmx_on_field(reason, 0, op, registers)
    }

    /// Like `begin_vmx`, for an instruction that accesses VMCS field `field`.
    fn begin_vmx_on_field(
        &mut self,
        reason: u32,
        field: u64,
        op: &Op,
        registers: [u8; 2],
    ) -> Result {
        self.require_vmx_mode()?;
        if self.vmx.on.is_none() {
            return Err(UD);
        }
        if self.is_in_vmx_guest() {
            let (qualification, instruction) = self.operand_exit_info(op, registers);
            return Err(self.record_vmx_exit(ExitReason {
                qualification,
                instruction,
                ..ExitReason::new(reason)
            }));
        }
        if self.cpl != 0 {
            return Err(GP0);
        }
        self.count_sensitive(reason, field as u32);
        Ok(())
    }

    /// Returns the exit qualification and the instruction information, from which the host can
    /// compute the operand's address.
    pub(crate) fn operand_exit_info(&self, op: &Op, registers: [u8; 2]) -> (u64, u32) {
        let rip = if op.base == NEXT_RIP_REGISTER {
            self.instruction.next_rip
        } else {
            0
        };
        let displacement = if op.has_memory { op.displacement } else { 0 };
        (displacement.wrapping_add(rip), operands(op, registers))
    }

    fn require_vmx_mode(&self) -> Result {
        let is_compatible =
            self.system.efer & EFER_LMA != 0 && !self.system.seg[usize::from(CS)].has(LONG);
        let is_present = self.cpuid.has_vmx() && self.is_protected() && !is_compatible;
        if is_present { Ok(()) } else { Err(UD) }
    }

    /// Sets the flags that report the result of the instruction.
    fn end_vmx(&mut self, outcome: Outcome) {
        self.flags &= !STATUS;
        match outcome {
            Ok(()) => {}
            Err(failure) => match (failure, self.current_vmcs()) {
                (Failure::Valid(number), Some(vmcs)) => {
                    self.flags |= ZF;
                    self.begin_vmcs_write(vmcs);
                    vmcs.put(fields::INSTRUCTION_ERROR, number.into());
                    self.end_vmcs_write(vmcs);
                }
                _ => self.flags |= CF,
            },
        }
    }

    /// Reads the instruction's 64-bit memory operand, which is a physical address.
    fn read_pointer_operand(&mut self, p: &mut dyn Platform, op: &Op) -> Result<u64> {
        self.read(p, op.segment, self.offset(op))
    }

    /// Validates the operand of VMPTRLD or VMCLEAR. `address` is the error number for an invalid
    /// address, and `is_vmxon` is the error number for the VMXON pointer.
    fn vmcs_for(
        &self,
        gpa: u64,
        address: u32,
        is_vmxon: u32,
    ) -> core::result::Result<Vmcs, Failure> {
        if !self.is_vmcs_address(gpa) {
            return Err(Failure::Valid(address));
        }
        if self.vmx.on == Some(gpa) {
            return Err(Failure::Valid(is_vmxon));
        }
        self.vmcs(gpa).ok_or(Failure::Valid(address))
    }

    fn load_vmcs(&mut self, gpa: u64) -> Outcome {
        let vmcs = self.vmcs_for(gpa, failures::VMPTRLD_ADDRESS, failures::VMPTRLD_OF_VMXON)?;
        if vmcs.revision() & !IS_SHADOW != REVISION {
            return Err(Failure::Valid(failures::VMPTRLD_REVISION));
        }
        self.vmx.current = Some(gpa);
        Ok(())
    }

    fn clear_vmcs(&mut self, gpa: u64) -> Outcome {
        let vmcs = self.vmcs_for(gpa, failures::VMCLEAR_ADDRESS, failures::VMCLEAR_OF_VMXON)?;
        self.begin_vmcs_write(vmcs);
        vmcs.set_launched(false);
        self.end_vmcs_write(vmcs);
        if self.vmx.current == Some(gpa) {
            self.vmx.current = None;
        }
        Ok(())
    }

    /// Returns the shadow VMCS if the nested guest may access the field without a VM exit. Returns
    /// `Some(None)` if the access is allowed but the link pointer is invalid.
    fn shadow_vmcs(&self, encoding: u64, is_write: bool) -> Option<Option<Vmcs>> {
        let controls = &self.vmx.guest.as_ref()?.controls;
        let bitmap = controls.vmcs_bitmaps[usize::from(is_write)];
        let is_shadowed = controls.has_secondary(bits::SHADOW_VMCS)
            && encoding >> 15 == 0
            && self.bitmap_byte(bitmap + encoding / 8) >> (encoding % 8) & 1 == 0;
        is_shadowed.then(|| self.vmcs(controls.link))
    }

    /// Returns the VMCS that VMREAD or VMWRITE accesses, or causes a VM exit if the host must
    /// handle the access.
    fn addressed_vmcs(
        &mut self,
        op: &Op,
        encoding: u64,
        is_write: bool,
    ) -> Result<core::result::Result<Vmcs, Failure>> {
        if let Some(shadow) = self.shadow_vmcs(encoding, is_write) {
            self.require_vmx_mode()?;
            if self.cpl != 0 {
                return Err(GP0);
            }
            return Ok(shadow.ok_or(Failure::Invalid));
        }
        let (reason, registers) = if is_write {
            (reasons::VMWRITE, [op.r1, op.r0])
        } else {
            (reasons::VMREAD, [op.r0, op.r1])
        };
        self.begin_vmx_on_field(reason, encoding, op, registers)?;
        Ok(self.current_vmcs().ok_or(Failure::Invalid))
    }

    /// VMLAUNCH and VMRESUME.
    fn enter_current(&mut self, p: &mut dyn Platform, resumes: bool) -> Outcome {
        let vmcs = self.current_vmcs().ok_or(Failure::Invalid)?;
        if self.instruction.shadow & EVENT_SHADOW_DEBUG != 0 {
            return Err(Failure::Valid(failures::ENTRY_AFTER_MOV_SS));
        }
        if vmcs.revision() & IS_SHADOW != 0 {
            return Err(Failure::Invalid);
        }
        match (vmcs.is_launched(), resumes) {
            (true, false) => return Err(Failure::Valid(failures::VMLAUNCH_OF_LAUNCHED)),
            (false, true) => return Err(Failure::Valid(failures::VMRESUME_OF_CLEAR)),
            _ => {}
        }
        self.enter_vmx_guest(p, vmcs)
            .map_err(|failure| match failure {
                VmEntryFailure::VmFail(number) => Failure::Valid(number),
                VmEntryFailure::VmExit(..) => Failure::Invalid,
            })
    }

    /// Reads the operands of INVEPT or INVVPID. Returns the invalidation type and the two halves of
    /// the 16-byte descriptor.
    fn read_invalidation_operands(
        &mut self,
        p: &mut dyn Platform,
        op: &Op,
    ) -> Result<(u64, u64, u64)> {
        let kind = if self.derived.code_bits == 64 {
            self.reg::<u64>(op.r0)
        } else {
            self.reg::<u32>(op.r0).into()
        };
        let at = self.offset(op);
        let low = self.read(p, op.segment, at)?;
        let high = self.read(p, op.segment, at.wrapping_add(8) & op.address_mask())?;
        self.events |= EVENT_BREAK;
        Ok((kind, low, high))
    }
}

pub(crate) fn vmxon(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    cpu.require_vmx_mode()?;
    if cpu.system.cr4 & CR4_VMXE == 0 {
        return Err(UD);
    }
    if cpu.vmx.on.is_some() {
        cpu.begin_vmx(reasons::VMXON, op, [0; 2])?;
        cpu.end_vmx(Err(Failure::Valid(failures::VMXON_IN_ROOT)));
        return Ok(());
    }
    let has_fixed_bits = cpu.system.cr0 & bits::CR0_FIXED0 == bits::CR0_FIXED0;
    if cpu.cpl != 0 || !has_fixed_bits || cpu.system.a20_mask != u64::MAX {
        return Err(GP0);
    }
    let gpa = cpu.read_pointer_operand(p, op)?;
    let region = cpu.vmcs(gpa).filter(|region| region.revision() == REVISION);
    let outcome = if region.is_some() {
        Ok(())
    } else {
        Err(Failure::Invalid)
    };
    if outcome.is_ok() {
        (cpu.vmx.on, cpu.vmx.current) = (Some(gpa), None);
    }
    cpu.end_vmx(outcome);
    Ok(())
}

pub(crate) fn vmxoff(cpu: &mut Cpu, _: &mut dyn Platform, op: &Op) -> Result {
    cpu.begin_vmx(reasons::VMXOFF, op, [0; 2])?;
    cpu.vmx.reset();
    cpu.tlb.flush_all_asids();
    cpu.end_vmx(Ok(()));
    Ok(())
}

pub(crate) fn vmclear(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    cpu.begin_vmx(reasons::VMCLEAR, op, [0; 2])?;
    let gpa = cpu.read_pointer_operand(p, op)?;
    let outcome = cpu.clear_vmcs(gpa);
    cpu.end_vmx(outcome);
    Ok(())
}

pub(crate) fn vmptrld(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    cpu.begin_vmx(reasons::VMPTRLD, op, [0; 2])?;
    let gpa = cpu.read_pointer_operand(p, op)?;
    let outcome = cpu.load_vmcs(gpa);
    cpu.end_vmx(outcome);
    Ok(())
}

pub(crate) fn vmptrst(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    cpu.begin_vmx(reasons::VMPTRST, op, [0; 2])?;
    let current = cpu.vmx.current.unwrap_or(u64::MAX);
    cpu.write(p, op.segment, cpu.offset(op), current)?;
    cpu.end_vmx(Ok(()));
    Ok(())
}

/// VMREAD. Reads the field whose encoding is in register `op.r1` into operand 0.
pub(crate) fn vmread(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    let encoding = encoding(cpu, op.r1);
    let vmcs = match cpu.addressed_vmcs(op, encoding, false)? {
        Ok(vmcs) => vmcs,
        Err(failure) => {
            cpu.end_vmx(Err(failure));
            return Ok(());
        }
    };
    let Some((field, is_high)) = Field::new(encoding) else {
        cpu.end_vmx(Err(Failure::Valid(failures::NO_SUCH_FIELD)));
        return Ok(());
    };
    let value = vmcs.get(field) >> if is_high { 32 } else { 0 };
    match (op.has_memory, cpu.derived.code_bits) {
        (true, 64) => cpu.write(p, op.segment, cpu.offset(op), value)?,
        (true, _) => cpu.write(p, op.segment, cpu.offset(op), value as u32)?,
        (false, 64) => cpu.set_reg(op.r0, value),
        (false, _) => cpu.set_reg(op.r0, value as u32),
    }
    cpu.end_vmx(Ok(()));
    Ok(())
}

/// VMWRITE. Writes operand 1 to the field whose encoding is in register `op.r0`.
pub(crate) fn vmwrite(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    let encoding = encoding(cpu, op.r0);
    let vmcs = cpu.addressed_vmcs(op, encoding, true)?;
    let is_wide = cpu.derived.code_bits == 64;
    let value = match (op.has_memory, is_wide) {
        (true, true) => cpu.read(p, op.segment, cpu.offset(op))?,
        (true, false) => cpu.read::<u32>(p, op.segment, cpu.offset(op))?.into(),
        (false, true) => cpu.reg(op.r1),
        (false, false) => cpu.reg::<u32>(op.r1).into(),
    };
    let outcome = vmcs.and_then(|vmcs| {
        let entry = Field::new(encoding).ok_or(Failure::Valid(failures::NO_SUCH_FIELD))?;
        cpu.begin_vmcs_write(vmcs);
        match entry {
            (field, true) => vmcs.put(field, vmcs.get(field) & 0xffff_ffff | value << 32),
            // Writing the lower half of a 64-bit field clears the upper half.
            (field, false) => vmcs.put(field, value),
        }
        cpu.end_vmcs_write(vmcs);
        Ok(())
    });
    cpu.end_vmx(outcome);
    Ok(())
}

fn encoding(cpu: &Cpu, register: u8) -> u64 {
    if cpu.derived.code_bits == 64 {
        cpu.reg(register)
    } else {
        cpu.reg::<u32>(register).into()
    }
}

/// VMLAUNCH, or VMRESUME if `RESUMES` is set.
pub(crate) fn enter<const RESUMES: bool>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    let reason = if RESUMES {
        reasons::VMRESUME
    } else {
        reasons::VMLAUNCH
    };
    cpu.begin_vmx(reason, op, [0; 2])?;
    if let Err(failure) = cpu.enter_current(p, RESUMES) {
        cpu.end_vmx(Err(failure));
    }
    Ok(())
}

/// VMCALL. In a nested guest, this causes a VM exit at any privilege level. Otherwise it is offered
/// to the platform as a hypercall.
pub(crate) fn vmcall(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    if cpu.is_in_vmx_guest() {
        return Err(cpu.record_vmx_exit(ExitReason::new(reasons::VMCALL)));
    }
    if cpu.hypercall(p) {
        return Ok(());
    }
    cpu.begin_vmx(reasons::VMCALL, op, [0; 2])?;
    cpu.end_vmx(Err(Failure::Valid(failures::VMCALL_IN_ROOT)));
    Ok(())
}

/// INVEPT. Intel SDM volume 3, 30.3.
pub(crate) fn invept(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    cpu.begin_vmx(reasons::INVEPT, op, [0, op.r0])?;
    let (kind, eptp, _) = cpu.read_invalidation_operands(p, op)?;
    let width = cpu.cpuid.processor().maxphyaddr;
    let outcome = match kind {
        1 if super::paging::is_valid_eptp(eptp, width) => {
            cpu.flush_ept(Some(eptp));
            Ok(())
        }
        2 => {
            cpu.flush_ept(None);
            Ok(())
        }
        _ => Err(Failure::Valid(failures::INVALIDATION_OPERAND)),
    };
    cpu.end_vmx(outcome);
    Ok(())
}

/// INVVPID.
pub(crate) fn invvpid(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    cpu.begin_vmx(reasons::INVVPID, op, [0, op.r0])?;
    let (kind, word, linear) = cpu.read_invalidation_operands(p, op)?;
    let vpid = word as u16;
    let is_clean = word >> 16 == 0;
    let is_vpid = is_clean && vpid != 0;
    let outcome = match kind {
        0 if is_vpid && cpu.is_canonical_base(linear) => {
            cpu.flush_page_of_vpid(vpid, linear);
            Ok(())
        }
        // Type 3 may retain global translations, but flushing them too is allowed.
        1 | 3 if is_vpid => {
            cpu.flush_vpid(Some(vpid));
            Ok(())
        }
        2 if is_clean => {
            cpu.flush_vpid(None);
            Ok(())
        }
        _ => Err(Failure::Valid(failures::INVALIDATION_OPERAND)),
    };
    cpu.end_vmx(outcome);
    Ok(())
}
