//! System instructions: access to control, debug and descriptor-table registers, CPUID, the TSC,
//! and cache control.

use guest_paging::Gva;

use super::operand::Source;
use super::selector::require_protected;
use crate::cpu::control::{
    CR0_AM, CR0_CD, CR0_EM, CR0_ET, CR0_MP, CR0_NE, CR0_NW, CR0_PE, CR0_PG, CR0_TS, CR0_WP, CR4_DE,
    CR4_FSGSBASE, CR4_LA57, CR4_PAE, CR4_PCE, CR4_PCIDE, CR4_TSD, CR4_UMIP, DR6_GENERAL_DETECT,
    EFER_LMA, EFER_LME,
};
use crate::cpu::cpuid::{EDX_APIC, EDX_SYSCALL, Vendor};
use crate::cpu::exception::{DB, GP0, Result, UD};
use crate::cpu::segment::{CS, FS, GS, LONG};
use crate::cpu::{Mode, TableRegister};
use crate::exec::Cpu;
use crate::exec::events::{EVENT_BREAK, EVENT_HALT, EVENT_POLL};
use crate::exec::hooks::HookKind;
use crate::exec::hooks::event::{CpuidQuery, Event, TscRead};
use crate::exec::op::Op;
use crate::exec::svm::codes;
use crate::host::alu::Width;
use crate::platform::Platform;

fn require_ring0(cpu: &Cpu) -> Result {
    if cpu.cpl == 0 { Ok(()) } else { Err(GP0) }
}

/// Raises #GP outside ring 0 if CR4.UMIP is set. Applies to SGDT, SIDT, SLDT, STR and SMSW. Intel
/// SDM volume 3, 2.5, UMIP.
fn check_umip(cpu: &Cpu) -> Result {
    if cpu.cpl > 0 && cpu.system.cr4 & CR4_UMIP != 0 {
        Err(GP0)
    } else {
        Ok(())
    }
}

/// MOV r, `CRn`; `op.r1` is the control register.
pub(crate) fn mov_from_control(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    require_ring0(cpu)?;
    cpu.intercept_with(
        codes::READ_CR0 + u32::from(op.r1 & 15),
        mov_cr_exit_info(op.r0),
    )?;
    let value = match op.r1 {
        0 => cpu.guest_visible_cr0(),
        2 => cpu.system.cr2,
        3 => cpu.system.cr3,
        4 => cpu.guest_visible_cr4(),
        8 => cpu.task_priority(p).into(),
        _ => return Err(UD),
    };
    write_control_operand(cpu, op.r0, value);
    Ok(())
}

/// Writes the result of a MOV from a control or debug register. The operand has 64 bits in 64-bit
/// mode and 32 bits otherwise, regardless of prefixes.
fn write_control_operand(cpu: &mut Cpu, register: u8, value: u64) {
    if cpu.derived.code_bits == 64 {
        cpu.set_reg(register, value);
    } else {
        cpu.set_reg(register, value as u32);
    }
}

fn read_control_operand(cpu: &Cpu, register: u8) -> u64 {
    if cpu.derived.code_bits == 64 {
        cpu.reg(register)
    } else {
        u64::from(cpu.reg::<u32>(register))
    }
}

/// MOV `CRn`, r; `op.r0` is the control register.
pub(crate) fn mov_to_control(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    cpu.serialize();
    require_ring0(cpu)?;
    let value = read_control_operand(cpu, op.r1);
    match op.r0 {
        0 => cpu.intercept_cr0_write(value, mov_cr_exit_info(op.r1))?,
        register => {
            cpu.intercept_with(
                codes::WRITE_CR0 + u32::from(register & 15),
                mov_cr_exit_info(op.r1),
            )?;
        }
    }
    let register = u64::from(op.r1 & 15);
    match op.r0 {
        0 => {
            let value = cpu.vmx_cr0(value, register)?;
            cpu.check_vmx_cr0(value)?;
            cpu.write_cr0(value)?;
        }
        2 => cpu.system.cr2 = value,
        3 => {
            cpu.check_vmx_cr3_exit(value, register)?;
            cpu.load_cr3(value)?;
        }
        4 => {
            let value = cpu.vmx_cr4(value, register)?;
            cpu.check_vmx_cr4(value)?;
            cpu.write_cr4(value)?;
        }
        8 => {
            if value > 15 {
                return Err(GP0);
            }
            cpu.set_task_priority(p, value as u8);
        }
        _ => return Err(UD),
    }
    cpu.events |= EVENT_BREAK;
    Ok(())
}

/// Returns the exit information for a MOV to or from a control register. In EXITINFO1, bit 63 marks
/// the instruction as a MOV, and the low bits hold the general-purpose register. AMD APM volume 2,
/// 15.8.1.
fn mov_cr_exit_info(register: u8) -> [u64; 2] {
    [1 << 63 | u64::from(register & 15), 0]
}

impl Cpu {
    /// MOV to CR0 and LMSW. Intel SDM volume 3, 2.5 and 4.1.2.
    pub(crate) fn write_cr0(&mut self, value: u64) -> Result {
        const VALID_BITS: u64 = CR0_PE
            | CR0_MP
            | CR0_EM
            | CR0_TS
            | CR0_ET
            | CR0_NE
            | CR0_WP
            | CR0_AM
            | CR0_NW
            | CR0_CD
            | CR0_PG;
        if value >> 32 != 0
            || (value & CR0_PG != 0 || self.is_long_without_paging()) && value & CR0_PE == 0
            || value & (CR0_NW | CR0_CD) == CR0_NW
        {
            return Err(GP0);
        }
        let value = value & VALID_BITS | CR0_ET;
        let paging_on = value & CR0_PG != 0 && self.system.cr0 & CR0_PG == 0;
        let paging_off = value & CR0_PG == 0 && self.system.cr0 & CR0_PG != 0;
        let mut efer = self.system.efer;
        // Enabling paging with EFER.LME set activates long mode.
        if paging_on && efer & EFER_LME != 0 && !self.is_long_without_paging() {
            if self.system.cr4 & CR4_PAE == 0 || self.system.seg[usize::from(CS)].has(LONG) {
                return Err(GP0);
            }
            efer |= EFER_LMA;
        }
        if paging_off {
            if self.derived.mode == Mode::Long64 || self.system.cr4 & CR4_PCIDE != 0 {
                return Err(GP0);
            }
            efer &= !EFER_LMA;
        }
        let pae = value & CR0_PG != 0 && self.system.cr4 & CR4_PAE != 0 && efer & EFER_LMA == 0;
        // Under PAE paging, a change of PG, CD or NW reloads the PDPTEs. That can fault, so it
        // precedes all register updates. Intel SDM volume 3, 4.4.1.
        let reload = pae && (value ^ self.system.cr0) & (CR0_PG | CR0_CD | CR0_NW) != 0;
        let pdptes = if reload {
            self.latch_pdptes(self.system.cr3)?
        } else {
            self.system.pdptes.filter(|_| pae)
        };
        let changed = value ^ self.system.cr0;
        self.system.cr0 = value;
        self.system.efer = efer;
        self.system.pdptes = pdptes;
        if changed & CR0_PE != 0 && value & CR0_PE == 0 {
            self.cpl = 0;
        }
        if changed & (CR0_PG | CR0_PE | CR0_WP) != 0 || reload {
            self.paging_changed();
        }
        self.mode_changed();
        Ok(())
    }

    /// MOV to CR4.
    pub(crate) fn write_cr4(&mut self, value: u64) -> Result {
        let long = self.system.efer & EFER_LMA != 0;
        let reserved = value & !self.cpuid.cr4_mask() != 0;
        let leaves_pae = long && value & CR4_PAE == 0;
        let changes_la57 = long && (value ^ self.system.cr4) & CR4_LA57 != 0;
        // CR4.PCIDE can only be set in long mode, and only while the PCID field of CR3 is 0. Intel
        // SDM volume 3, 4.10.1.
        let is_invalid_pcid_enable =
            value & !self.system.cr4 & CR4_PCIDE != 0 && (!long || self.system.cr3 & 0xfff != 0);
        if reserved || leaves_pae || changes_la57 || is_invalid_pcid_enable {
            return Err(GP0);
        }
        let pdptes = if self.is_pae(self.system.cr0, value) {
            self.latch_pdptes(self.system.cr3)?
        } else {
            None
        };
        self.system.cr4 = value;
        self.system.pdptes = pdptes;
        self.paging_changed();
        self.mode_changed();
        Ok(())
    }

    /// Loads CR3 for a MOV or a task switch.
    ///
    /// With PCIDs, bit 63 permits the processor to keep the cached translations of the new PCID.
    /// Intel SDM volume 3, 4.10.4.1.
    pub(crate) fn load_cr3(&mut self, value: u64) -> Result {
        const NO_FLUSH: u64 = 1 << 63;
        let has_pcids = self.system.cr4 & CR4_PCIDE != 0;
        // Observers and shadow paging must see a TLB miss for each page of the new address space.
        let may_skip_flush = !self.is_observed() && self.shadow_paging.is_none();
        let no_flush = has_pcids && value & NO_FLUSH != 0 && may_skip_flush;
        let value = if has_pcids { value & !NO_FLUSH } else { value };
        if self.is_long() && value >> self.cpuid.processor().maxphyaddr != 0 {
            return Err(GP0);
        }
        if self.is_pae(self.system.cr0, self.system.cr4) {
            self.system.pdptes = self.latch_pdptes(value)?;
        }
        self.record_working_set();
        let left = self.pcid();
        self.system.cr3 = value;
        self.tlb.switch_pcid(left, self.pcid(), no_flush);
        if !no_flush {
            let root = self.mmu().page_table_root();
            self.user.record_change(|changes| changes.spaces.push(root));
        }
        self.root_changed();
        self.prefetch_working_set();
        Ok(())
    }

    /// Returns the current process-context identifier.
    pub(crate) fn pcid(&self) -> u16 {
        if self.system.cr4 & CR4_PCIDE != 0 {
            self.system.cr3 as u16 & 0xfff
        } else {
            0
        }
    }
}

/// CLTS.
pub(crate) fn clts(cpu: &mut Cpu, _: &mut dyn Platform, _: &Op) -> Result {
    require_ring0(cpu)?;
    cpu.intercept(codes::WRITE_CR0)?;
    if cpu.clears_ts()? {
        cpu.system.cr0 &= !CR0_TS;
    }
    Ok(())
}

/// LMSW. Loads the low four bits of CR0, but cannot clear PE.
pub(crate) fn lmsw<S: Source>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    require_ring0(cpu)?;
    cpu.intercept(codes::WRITE_CR0)?;
    cpu.intercept(codes::WRITE_CR0_SELECTIVE)?;
    let source = S::get(cpu, p, op)?;
    let value = cpu.vmx_lmsw(source, op)?;
    cpu.write_cr0(value)?;
    cpu.events |= EVENT_BREAK;
    Ok(())
}

/// SMSW into a register of the operand size.
pub(crate) fn smsw<T: Width>(cpu: &mut Cpu, _: &mut dyn Platform, op: &Op) -> Result {
    check_umip(cpu)?;
    cpu.intercept(codes::READ_CR0)?;
    cpu.set_reg(op.r0, T::from_u64(cpu.guest_visible_cr0()));
    Ok(())
}

/// SMSW with a memory destination. Like SLDT and STR, it always stores 16 bits.
pub(crate) fn smsw_mem(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    check_umip(cpu)?;
    cpu.intercept(codes::READ_CR0)?;
    let value = cpu.guest_visible_cr0() as u16;
    cpu.write(p, op.segment, cpu.offset(op), value)
}

/// SLDT, or STR if `IS_TR` is set, with a register destination.
pub(crate) fn store_selector<T: Width, const IS_TR: bool>(
    cpu: &mut Cpu,
    _: &mut dyn Platform,
    op: &Op,
) -> Result {
    let selector = read_selector::<IS_TR>(cpu)?;
    cpu.set_reg(op.r0, T::from_u64(u64::from(selector)));
    Ok(())
}

pub(crate) fn store_selector_mem<const IS_TR: bool>(
    cpu: &mut Cpu,
    p: &mut dyn Platform,
    op: &Op,
) -> Result {
    let selector = read_selector::<IS_TR>(cpu)?;
    cpu.write(p, op.segment, cpu.offset(op), selector)
}

fn read_selector<const IS_TR: bool>(cpu: &mut Cpu) -> Result<u16> {
    require_protected(cpu)?;
    check_umip(cpu)?;
    if IS_TR {
        cpu.intercept(codes::READ_TR)?;
        Ok(cpu.system.tr.selector)
    } else {
        cpu.intercept(codes::READ_LDTR)?;
        Ok(cpu.system.ldtr.selector)
    }
}

/// LTR.
pub(crate) fn ltr<S: Source>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    require_protected(cpu)?;
    require_ring0(cpu)?;
    cpu.intercept(codes::WRITE_TR)?;
    let selector: u16 = S::get(cpu, p, op)?;
    cpu.load_task_register(p, selector)
}

/// LLDT.
pub(crate) fn lldt<S: Source>(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    require_protected(cpu)?;
    require_ring0(cpu)?;
    cpu.intercept(codes::WRITE_LDTR)?;
    let selector: u16 = S::get(cpu, p, op)?;
    cpu.load_ldt_register(p, selector)
}

/// LGDT, or LIDT if `IS_IDT` is set.
pub(crate) fn load_table<const IS_IDT: bool>(
    cpu: &mut Cpu,
    p: &mut dyn Platform,
    op: &Op,
) -> Result {
    require_ring0(cpu)?;
    cpu.intercept(if IS_IDT {
        codes::WRITE_IDTR
    } else {
        codes::WRITE_GDTR
    })?;
    let offset = cpu.offset(op);
    let limit: u16 = cpu.read(p, op.segment, offset)?;
    let at = offset.wrapping_add(2) & op.address_mask();
    let base = if cpu.derived.code_bits == 64 {
        let base: u64 = cpu.read(p, op.segment, at)?;
        if !cpu.is_canonical_base(base) {
            return Err(GP0);
        }
        base
    } else {
        let base: u32 = cpu.read(p, op.segment, at)?;
        // A 16-bit operand size loads only 24 bits of the base.
        u64::from(if op.size == 2 { base & 0xff_ffff } else { base })
    };
    let table = TableRegister { base, limit };
    if IS_IDT {
        cpu.system.idtr = table;
    } else {
        cpu.system.gdtr = table;
    }
    Ok(())
}

/// SGDT, or SIDT if `IS_IDT` is set. Stores the full base regardless of the operand size, as
/// processors since the 386 do.
pub(crate) fn store_table<const IS_IDT: bool>(
    cpu: &mut Cpu,
    p: &mut dyn Platform,
    op: &Op,
) -> Result {
    check_umip(cpu)?;
    cpu.intercept(if IS_IDT {
        codes::READ_IDTR
    } else {
        codes::READ_GDTR
    })?;
    let table = if IS_IDT {
        cpu.system.idtr
    } else {
        cpu.system.gdtr
    };
    let mut bytes = [0; 10];
    bytes[..2].copy_from_slice(&table.limit.to_le_bytes());
    bytes[2..].copy_from_slice(&table.base.to_le_bytes());
    let len = if cpu.derived.code_bits == 64 { 10 } else { 6 };
    let linear = cpu.linear(
        op.segment,
        cpu.offset(op),
        len,
        crate::memory::target::Kind::Write,
    )?;
    cpu.write_bytes(p, linear, op.segment, &bytes[..len])
}

/// MOV r, `DRn`. Intel SDM volume 3, 18.2.
pub(crate) fn mov_from_debug(cpu: &mut Cpu, _: &mut dyn Platform, op: &Op) -> Result {
    cpu.check_vmx_debug_exit((op.r1, op.r0), true)?;
    let number = debug_register(cpu, op.r1)?;
    let register = u32::from(op.r1 & 15);
    cpu.intercept_with(codes::READ_DR0 + register, [u64::from(op.r0 & 15), 0])?;
    write_control_operand(cpu, op.r0, cpu.system.dr[number]);
    Ok(())
}

/// MOV `DRn`, r.
pub(crate) fn mov_to_debug(cpu: &mut Cpu, _: &mut dyn Platform, op: &Op) -> Result {
    cpu.check_vmx_debug_exit((op.r0, op.r1), false)?;
    let number = debug_register(cpu, op.r0)?;
    let register = u32::from(op.r0 & 15);
    cpu.intercept_with(codes::WRITE_DR0 + register, [u64::from(op.r1 & 15), 0])?;
    let value = read_control_operand(cpu, op.r1);
    if number >= 6 && value >> 32 != 0 {
        return Err(GP0);
    }
    cpu.system.dr[number] = match number {
        6 => value & 0xe00f | crate::cpu::control::DR6_FIXED,
        7 => value & 0xffff_2fff | crate::cpu::control::DR7_FIXED,
        _ => value,
    };
    cpu.access_changed();
    cpu.events |= EVENT_BREAK;
    Ok(())
}

/// Checks an access to debug register `number` and returns the register's index. In priority order,
/// raises #UD for DR4 and DR5 if CR4.DE is set, #GP outside ring 0, and #DB if DR7.GD is set.
fn debug_register(cpu: &mut Cpu, number: u8) -> Result<usize> {
    let number = match number {
        4 | 5 if cpu.system.cr4 & CR4_DE != 0 => return Err(UD),
        4 => 6,
        5 => 7,
        n if n > 7 => return Err(UD),
        n => n,
    };
    require_ring0(cpu)?;
    if cpu.system.dr[7] & (1 << 13) != 0 {
        cpu.record_debug_condition(DR6_GENERAL_DETECT);
        return Err(DB);
    }
    Ok(usize::from(number))
}

/// HLT.
pub(crate) fn hlt(cpu: &mut Cpu, _: &mut dyn Platform, _: &Op) -> Result {
    require_ring0(cpu)?;
    cpu.intercept(codes::HLT)?;
    cpu.halted = true;
    cpu.events |= EVENT_HALT | EVENT_BREAK;
    if cpu.is_in_vmx_guest() {
        // An interrupt may be pending in the nested guest's virtual APIC.
        cpu.events |= EVENT_POLL;
    }
    Ok(())
}

/// PAUSE.
pub(crate) fn pause(cpu: &mut Cpu, _: &mut dyn Platform, _: &Op) -> Result {
    cpu.intercept_pause()?;
    if cpu.run.pause_ends_run {
        cpu.run.limit = cpu.ticks + 1;
        cpu.run.paused = true;
        cpu.events |= EVENT_BREAK | EVENT_POLL;
    }
    Ok(())
}

/// INVD if `IS_INVD` is set, otherwise WBINVD or WBNOINVD. Caches are not emulated, so this only
/// checks the privilege level and intercepts.
pub(crate) fn invalidate_caches<const IS_INVD: bool>(
    cpu: &mut Cpu,
    _: &mut dyn Platform,
    _: &Op,
) -> Result {
    require_ring0(cpu)?;
    cpu.intercept(if IS_INVD { codes::INVD } else { codes::WBINVD })
}

/// Returns the linear address of the memory operand, which need not be accessible.
fn linear(cpu: &Cpu, op: &Op) -> u64 {
    cpu.unchecked_linear(op.segment, cpu.offset(op))
}

/// INVLPG.
pub(crate) fn invlpg(cpu: &mut Cpu, _: &mut dyn Platform, op: &Op) -> Result {
    cpu.serialize();
    require_ring0(cpu)?;
    let linear = linear(cpu, op);
    cpu.intercept_with(codes::INVLPG, [linear, 0])?;
    cpu.forget_hooked_translation(linear);
    cpu.tlb.flush_page(linear);
    cpu.user.record_change(|changes| changes.pages.push(linear));
    cpu.notify_observer(|observer, context| observer.page_flushed(context, Gva(linear)));
    cpu.shadow_invalidated(Some(linear));
    cpu.events |= EVENT_BREAK;
    Ok(())
}

/// INVPCID (Intel SDM volume 2). Invalidating a single address in an inactive PCID flushes all
/// translations of that PCID.
pub(crate) fn invpcid(cpu: &mut Cpu, p: &mut dyn Platform, op: &Op) -> Result {
    cpu.serialize();
    if !cpu.cpuid.has_invpcid() {
        return Err(UD);
    }
    cpu.require_vmx(codes::INVPCID)?;
    require_ring0(cpu)?;
    let kind = read_control_operand(cpu, op.r0);
    let offset = cpu.offset(op);
    let exit_info = if cpu.is_in_vmx_guest() {
        let (displacement, operands) = cpu.operand_exit_info(op, [0, op.r0]);
        [displacement, operands.into()]
    } else {
        [linear(cpu, op), kind]
    };
    cpu.intercept_with(codes::INVPCID, exit_info)?;
    let low: u64 = cpu.read(p, op.segment, offset)?;
    let address: u64 = cpu.read(p, op.segment, offset.wrapping_add(8) & op.address_mask())?;
    let has_pcids = cpu.system.cr4 & CR4_PCIDE != 0;
    // Type 0 invalidates one address, type 1 one PCID, type 2 everything, and type 3 everything
    // except global pages.
    let is_single_context = kind < 2;
    if kind > 3
        || low >> 12 != 0
        || is_single_context && !has_pcids && low != 0
        || kind == 0 && !cpu.is_canonical_base(address)
    {
        return Err(GP0);
    }
    let pcid = low as u16;
    // Inactive PCIDs are only flushed as a whole. Invalidating more than requested is allowed.
    if is_single_context && pcid != cpu.pcid() {
        cpu.tlb.flush_pcid(pcid);
        cpu.user.record_change(|changes| changes.everything = true);
        cpu.shadow_invalidated(None);
        return Ok(());
    }
    match kind {
        0 => {
            cpu.tlb.flush_page(address);
            cpu.user
                .record_change(|changes| changes.pages.push(address));
            cpu.notify_observer(|observer, context| observer.page_flushed(context, Gva(address)));
            cpu.shadow_invalidated(Some(address));
        }
        2 => cpu.paging_changed(),
        _ => {
            if kind == 3 {
                cpu.tlb.flush_all_pcids();
            }
            cpu.tlb.flush_non_global();
            cpu.user.record_change(|changes| changes.everything = true);
            cpu.notify_observer(|observer, context| observer.root_loaded(context));
            cpu.shadow_invalidated(None);
        }
    }
    cpu.events |= EVENT_BREAK;
    Ok(())
}

/// RDMSR.
pub(crate) fn rdmsr(cpu: &mut Cpu, p: &mut dyn Platform, _: &Op) -> Result {
    require_ring0(cpu)?;
    let index = cpu.reg(1);
    cpu.intercept_msr(index, false)?;
    let value = cpu.access_msr(p, index, None, |cpu, p| match cpu.read_apic_msr(index) {
        Some(value) => Ok(value),
        None => cpu.read_msr(p, index),
    })?;
    cpu.set_reg(0, value as u32);
    cpu.set_reg(2, (value >> 32) as u32);
    Ok(())
}

/// WRMSR.
pub(crate) fn wrmsr(cpu: &mut Cpu, p: &mut dyn Platform, _: &Op) -> Result {
    cpu.serialize();
    require_ring0(cpu)?;
    let index = cpu.reg(1);
    cpu.intercept_msr(index, true)?;
    let value = u64::from(cpu.reg::<u32>(2)) << 32 | u64::from(cpu.reg::<u32>(0));
    cpu.access_msr(p, index, Some(value), |cpu, p| {
        match cpu.write_apic_msr(index, value) {
            Some(written) => written?,
            None => cpu.write_msr(p, index, value)?,
        }
        Ok(0)
    })?;
    cpu.events |= EVENT_BREAK;
    Ok(())
}

/// RDTSC.
pub(crate) fn rdtsc(cpu: &mut Cpu, p: &mut dyn Platform, _: &Op) -> Result {
    cpu.read_clock(p, codes::RDTSC)
}

impl Cpu {
    /// Reads the time-stamp counter for RDTSC or RDTSCP, whose intercept code is `code`.
    fn read_clock(&mut self, p: &mut dyn Platform, code: u32) -> Result {
        if self.system.cr4 & CR4_TSD != 0 && self.cpl > 0 {
            return Err(GP0);
        }
        self.intercept(code)?;
        self.report_clock_read();
        let mut tsc = TscRead {
            value: self.tsc(p),
            aux: (code == codes::RDTSCP).then_some(self.system.msr.tsc_aux as u32),
        };
        self.call_hooks(HookKind::Rdtsc, (0, 0), Event::Rdtsc(&mut tsc))?;
        self.set_reg(0, tsc.value as u32);
        self.set_reg(2, (tsc.value >> 32) as u32);
        if let Some(aux) = tsc.aux {
            self.set_reg(1, aux);
        }
        Ok(())
    }
}

/// RDTSCP.
pub(crate) fn rdtscp(cpu: &mut Cpu, p: &mut dyn Platform, _: &Op) -> Result {
    if !cpu.cpuid.has_rdtscp() {
        return Err(UD);
    }
    cpu.require_vmx(codes::RDTSCP)?;
    cpu.read_clock(p, codes::RDTSCP)
}

/// RDPMC. There are no performance counters, so this raises #GP unless it is intercepted.
pub(crate) fn rdpmc(cpu: &mut Cpu, _: &mut dyn Platform, _: &Op) -> Result {
    if cpu.cpl > 0 && cpu.system.cr4 & CR4_PCE == 0 {
        return Err(GP0);
    }
    cpu.intercept(codes::RDPMC)?;
    Err(GP0)
}

/// CPUID. The APIC feature flag is cleared while the local APIC is disabled. Intel SDM volume 3,
/// 11.4.3.
pub(crate) fn cpuid(cpu: &mut Cpu, p: &mut dyn Platform, _: &Op) -> Result {
    cpu.serialize();
    cpu.intercept(codes::CPUID)?;
    cpu.refetch_code();
    cpu.report_cpuid();
    let leaf = cpu.reg(0);
    let subleaf = cpu.reg(1);
    let result = cpuid_result(cpu, p, leaf, subleaf);
    let mut query = CpuidQuery {
        leaf,
        subleaf,
        result,
    };
    cpu.call_hooks(HookKind::Cpuid, (0, 0), Event::Cpuid(&mut query))?;
    let has_new_inputs = (query.leaf, query.subleaf) != (leaf, subleaf);
    if has_new_inputs && query.result == result {
        query.result = cpuid_result(cpu, p, query.leaf, query.subleaf);
    }
    for (register, value) in [0, 3, 1, 2].into_iter().zip(query.result) {
        cpu.set_reg(register, value);
    }
    Ok(())
}

fn cpuid_result(cpu: &Cpu, p: &mut dyn Platform, number: u32, subleaf: u32) -> [u32; 4] {
    let (cr4, xcr0) = (cpu.system.cr4, cpu.system.msr.xcr0);
    let mut leaf = cpu.cpuid.query(number, subleaf, cr4, xcr0);
    if matches!(number, 1 | 0x8000_0001) && !p.apic_enabled() {
        leaf[3] &= !EDX_APIC;
    }
    // Intel supports SYSCALL in 64-bit mode only, and CPUID reports it only there. Intel SDM volume
    // 2, CPUID.
    if number == 0x8000_0001
        && cpu.cpuid.vendor() == Vendor::Intel
        && cpu.derived.mode != Mode::Long64
    {
        leaf[3] &= !EDX_SYSCALL;
    }
    leaf
}

/// SWAPGS.
pub(crate) fn swapgs(cpu: &mut Cpu, _: &mut dyn Platform, _: &Op) -> Result {
    if cpu.derived.mode != Mode::Long64 {
        return Err(UD);
    }
    require_ring0(cpu)?;
    let base = &mut cpu.system.seg[usize::from(GS)].base;
    std::mem::swap(base, &mut cpu.system.msr.kernel_gs_base);
    cpu.derived.base[usize::from(GS)] = *base;
    Ok(())
}

/// RDFSBASE, or RDGSBASE if `GS_BASE` is set.
pub(crate) fn read_base<T: Width, const GS_BASE: bool>(
    cpu: &mut Cpu,
    _: &mut dyn Platform,
    op: &Op,
) -> Result {
    require_fsgsbase(cpu)?;
    let base = cpu.system.seg[usize::from(if GS_BASE { GS } else { FS })].base;
    cpu.set_reg(op.r0, T::from_u64(base));
    Ok(())
}

/// WRFSBASE, or WRGSBASE if `GS_BASE` is set.
pub(crate) fn write_base<T: Width, const GS_BASE: bool>(
    cpu: &mut Cpu,
    _: &mut dyn Platform,
    op: &Op,
) -> Result {
    require_fsgsbase(cpu)?;
    let base = cpu.reg::<T>(op.r0).to_u64();
    if !cpu.is_canonical_base(base) {
        return Err(GP0);
    }
    cpu.system.seg[usize::from(if GS_BASE { GS } else { FS })].base = base;
    cpu.segments_changed();
    Ok(())
}

fn require_fsgsbase(cpu: &Cpu) -> Result {
    if cpu.derived.mode == Mode::Long64 && cpu.system.cr4 & CR4_FSGSBASE != 0 {
        Ok(())
    } else {
        Err(UD)
    }
}

/// RDPKRU, or WRPKRU if `WRITE` is set.
pub(crate) fn pkru<const WRITE: bool>(cpu: &mut Cpu, _: &mut dyn Platform, _: &Op) -> Result {
    if cpu.system.cr4 & crate::cpu::control::CR4_PKE == 0 {
        return Err(UD);
    }
    if cpu.reg::<u32>(1) != 0 || WRITE && cpu.reg::<u32>(2) != 0 {
        return Err(GP0);
    }
    if WRITE {
        cpu.system.pkru = cpu.reg(0);
        cpu.paging_changed();
        cpu.events |= EVENT_BREAK | EVENT_POLL;
    } else {
        cpu.set_reg(0, cpu.system.pkru);
        cpu.set_reg(2, 0u32);
    }
    Ok(())
}

/// RDPID.
pub(crate) fn rdpid(cpu: &mut Cpu, _: &mut dyn Platform, op: &Op) -> Result {
    cpu.require_vmx(codes::RDTSCP)?;
    cpu.regs[usize::from(op.r0 & 15)] = cpu.system.msr.tsc_aux;
    Ok(())
}
