//! The consistency checks that VM entry performs before it loads any state. Intel SDM volume 3,
//! 26.2 and 26.3.

use super::capabilities::{self as bits, CR3_TARGETS_MAX, MSR_LIST_MAX};
use super::controls::{Controls, List};
use super::enter::{Host, VmEntryFailure};
use super::exit::{BLOCKED_BY_MOV_SS, BLOCKED_BY_NMI, BLOCKED_BY_STI, HALTED};
use super::vmcs::{GuestSegment, Vmcs};
use super::{event, fields, paging, reasons};
use crate::cpu::control::{CR0_PE, CR0_PG, CR4_PAE, CR4_PCIDE, EFER_LMA, EFER_LME};
use crate::cpu::segment::{CS, SS};
use crate::exec::Cpu;
use crate::exec::msr::is_valid_pat;
use crate::host::flags::{self, IF, TF, VM};

/// VM-instruction error numbers for invalid controls and invalid host state.
const BAD_CONTROLS: u32 = 7;
const BAD_HOST: u32 = 8;

// Exit qualifications for a VM entry that fails because of invalid guest state. Intel SDM volume 3,
// 26.8.
const ENTRY_FAIL_DEFAULT: u64 = 0;
const ENTRY_FAIL_PDPTES: u64 = 2;
const ENTRY_FAIL_NMI: u64 = 3;
const ENTRY_FAIL_VMCS_LINK: u64 = 4;

impl Cpu {
    /// Checks the VMX control fields. Intel SDM volume 3, 26.2.1.
    pub(super) fn check_controls(
        &self,
        vmcs: Vmcs,
        controls: &Controls,
    ) -> Result<(), VmEntryFailure> {
        let are_legal = self.are_legal_vmx_controls(controls)
            && self.is_legal_injection(controls, vmcs.get(fields::GUEST_CR0));
        if are_legal {
            Ok(())
        } else {
            Err(VmEntryFailure::VmFail(BAD_CONTROLS))
        }
    }

    /// Returns whether a guest can run with these controls.
    pub(super) fn are_legal_vmx_controls(&self, controls: &Controls) -> bool {
        let width = self.cpuid.processor().maxphyaddr;
        let is_page = |gpa| self.is_vmcs_address(gpa);
        let has = |control| controls.has(control);
        let implies = |is_set: bool, holds: bool| !is_set || holds;
        let pin = |control| controls.pin & control != 0;
        let shadows = controls.has_secondary(bits::SHADOW_VMCS);
        bits::PIN.permits(controls.pin)
            && bits::PROCESSOR.permits(controls.processor)
            && bits::SECONDARY.permits(controls.secondary)
            && bits::EXIT.permits(controls.exit)
            && bits::ENTRY.permits(controls.entry)
            && controls.cr3_target_count <= CR3_TARGETS_MAX
            && implies(
                has(bits::USE_IO_BITMAPS),
                controls.port_bitmaps.into_iter().all(is_page),
            )
            && implies(has(bits::MSR_BITMAPS), is_page(controls.msr_bitmap))
            && implies(has(bits::TPR_SHADOW), self.is_legal_tpr(controls))
            && implies(
                controls.exit & bits::EXIT_SAVES_TIMER != 0,
                pin(bits::PREEMPTION_TIMER),
            )
            && self.is_legal_apic(controls)
            && implies(
                controls.has_secondary(bits::MODE_BASED_EXECUTE),
                controls.has_ept(),
            )
            && implies(!pin(bits::NMI_EXITING), !pin(bits::VIRTUAL_NMIS))
            && implies(!pin(bits::VIRTUAL_NMIS), !has(bits::NMI_WINDOW))
            && controls.tag() != Some(0)
            && implies(
                controls.has_ept(),
                paging::is_valid_eptp(controls.eptp, width),
            )
            && implies(controls.is_unrestricted(), controls.has_ept())
            && implies(shadows, controls.vmcs_bitmaps.into_iter().all(is_page))
            && [controls.exit_store, controls.exit_load, controls.entry_load]
                .into_iter()
                .all(|list| list.is_legal(width))
    }

    fn is_legal_tpr(&self, controls: &Controls) -> bool {
        let is_low = controls.tpr_threshold <= u32::from(self.virtual_tpr(controls) >> 4);
        self.is_vmcs_address(controls.virtual_apic)
            && (controls.has_secondary(bits::VIRTUAL_INTR_DELIVERY)
                || controls.tpr_threshold >> 4 == 0
                    && (is_low || controls.has_secondary(bits::VIRTUALIZE_APIC_ACCESSES)))
    }

    /// Checks the APIC virtualization controls. Intel SDM volume 3, 26.2.1.1.
    fn is_legal_apic(&self, controls: &Controls) -> bool {
        let has = |control| controls.has_secondary(control);
        let shadowed =
            bits::VIRTUAL_X2APIC | bits::APIC_REGISTER_VIRT | bits::VIRTUAL_INTR_DELIVERY;
        let has_posted_interrupts = controls.pin & bits::POSTED_INTERRUPTS != 0;
        let width = self.cpuid.processor().maxphyaddr;
        (controls.has(bits::TPR_SHADOW) || !has(shadowed))
            && !(has(bits::VIRTUAL_X2APIC) && has(bits::VIRTUALIZE_APIC_ACCESSES))
            && (!has(bits::VIRTUALIZE_APIC_ACCESSES) || self.is_vmcs_address(controls.apic_access))
            && (!has(bits::VIRTUAL_INTR_DELIVERY)
                || controls.pin & bits::EXTERNAL_INTERRUPT_EXITING != 0)
            && (!has_posted_interrupts
                || has(bits::VIRTUAL_INTR_DELIVERY)
                    && controls.exit & bits::EXIT_ACK_INTERRUPT != 0
                    && controls.posted_vector >> 8 == 0
                    && controls.posted & 63 == 0
                    && controls.posted >> width == 0)
    }

    /// Checks the event injection fields. Intel SDM volume 3, 26.2.1.3.
    fn is_legal_injection(&self, controls: &Controls, cr0: u64) -> bool {
        const RESERVED: u32 = 0x7fff_f000;
        let injection = controls.injection;
        if !injection.is_valid() {
            return true;
        }
        let vector = injection.event & 0xff;
        let kind = injection.kind();
        let is_valid = match kind {
            event::NMI => vector == 2,
            event::EXCEPTION => vector < 32,
            event::MONITOR_TRAP => vector == 0,
            event::EXTERNAL
            | event::SOFTWARE_INTERRUPT
            | event::PRIVILEGED_EXCEPTION
            | event::SOFTWARE_EXCEPTION => true,
            _ => false,
        };
        let is_protected = !controls.is_unrestricted() || cr0 & CR0_PE != 0;
        // #DF, #TS, #NP, #SS, #GP, #PF and #AC push an error code, except in real mode.
        let wants_error = kind == event::EXCEPTION
            && is_protected
            && matches!(vector, 8 | 10 | 11 | 12 | 13 | 14 | 17);
        let has_error = injection.event & event::HAS_ERROR != 0;
        is_valid
            && has_error == wants_error
            && injection.event & RESERVED == 0
            && (!has_error || injection.error >> 16 == 0)
            && (!injection.is_software() || injection.length <= 15)
    }

    /// Checks the host-state area. Intel SDM volume 3, 26.2.2 to 26.2.4.
    pub(super) fn check_host(
        &self,
        host: &Host,
        controls: &Controls,
    ) -> Result<(), VmEntryFailure> {
        let is_64_bit = controls.exit & bits::EXIT_TO_64_BIT != 0;
        if is_64_bit == self.is_long() && self.is_valid_vmx_host(host, controls) {
            Ok(())
        } else {
            Err(VmEntryFailure::VmFail(BAD_HOST))
        }
    }

    /// Returns whether `host` is a valid state for a VM exit to load.
    pub(super) fn is_valid_vmx_host(&self, host: &Host, controls: &Controls) -> bool {
        let width = self.cpuid.processor().maxphyaddr;
        let is_64_bit = controls.exit & bits::EXIT_TO_64_BIT != 0;
        let long = if is_64_bit { EFER_LMA | EFER_LME } else { 0 };
        let loads = |control| controls.exit & control != 0;
        let [_, cs, ss, .., tr] = host.selectors;
        let addresses = host.bases.iter().chain(&host.sysenter[1..]);
        self.is_valid_vmx_cr0(host.cr0, bits::CR0_FIXED0)
            && self.is_valid_vmx_cr4(host.cr4)
            && host.cr3 >> width == 0
            && addresses
                .into_iter()
                .all(|address| self.is_canonical_base(*address))
            && (!loads(bits::EXIT_LOADS_PAT) || is_valid_pat(host.pat))
            && (!loads(bits::EXIT_LOADS_EFER)
                || host.efer & !self.valid_efer_bits() == 0
                    && host.efer & (EFER_LMA | EFER_LME) == long)
            && host.selectors.iter().all(|selector| selector & 7 == 0)
            && (cs != 0 && tr != 0 && (is_64_bit || ss != 0))
            && if is_64_bit {
                host.cr4 & CR4_PAE != 0 && self.is_canonical_base(host.rip)
            } else {
                controls.entry & bits::ENTRY_IA32E_MODE == 0
                    && host.cr4 & CR4_PCIDE == 0
                    && host.rip >> 32 == 0
            }
    }

    fn is_valid_vmx_cr0(&self, cr0: u64, fixed: u64) -> bool {
        cr0 & fixed == fixed && cr0 >> 32 == 0
    }

    fn is_valid_vmx_cr4(&self, cr4: u64) -> bool {
        cr4 & bits::CR4_FIXED0 != 0 && cr4 & !self.cpuid.cr4_mask() == 0
    }

    /// Checks the guest-state area. Intel SDM volume 3, 26.3.1.
    pub(super) fn check_guest(
        &self,
        vmcs: Vmcs,
        controls: &Controls,
    ) -> Result<(), VmEntryFailure> {
        let fail = |qualification| {
            Err(VmEntryFailure::VmExit(
                reasons::INVALID_GUEST,
                qualification,
            ))
        };
        let is_long = controls.entry & bits::ENTRY_IA32E_MODE != 0;
        let flags = vmcs.get(fields::GUEST_RFLAGS);
        if !self.are_legal_guest_registers(vmcs, controls, is_long)
            || !self.are_legal_guest_segments(vmcs, controls, is_long)
            || !self.is_legal_guest_rip(vmcs, is_long)
            || !are_legal_flags(flags, controls, vmcs.get(fields::GUEST_CR0), is_long)
        {
            return fail(ENTRY_FAIL_DEFAULT);
        }
        self.check_activity(vmcs, controls, flags)?;
        if !self.is_legal_link(vmcs, controls) {
            return fail(ENTRY_FAIL_VMCS_LINK);
        }
        let cr3 = vmcs.get(fields::GUEST_CR3);
        let is_pae = vmcs.get(fields::GUEST_CR0) & CR0_PG != 0
            && vmcs.get(fields::GUEST_CR4) & CR4_PAE != 0
            && !is_long;
        let are_pdptes_valid = if controls.has_ept() {
            self.are_valid_pdptes(vmcs.pdptes())
        } else {
            self.load_pdptes(cr3).is_ok()
        };
        if is_pae && !are_pdptes_valid {
            return fail(ENTRY_FAIL_PDPTES);
        }
        Ok(())
    }

    fn are_legal_guest_registers(&self, vmcs: Vmcs, controls: &Controls, is_long: bool) -> bool {
        let width = self.cpuid.processor().maxphyaddr;
        let (cr0, cr4) = (vmcs.get(fields::GUEST_CR0), vmcs.get(fields::GUEST_CR4));
        let free = if controls.is_unrestricted() {
            CR0_PE | CR0_PG
        } else {
            0
        };
        let loads = |control| controls.entry & control != 0;
        let has_paging = cr0 & CR0_PG != 0;
        let efer = vmcs.get(fields::GUEST_EFER);
        let is_active = efer & EFER_LMA != 0;
        let tables = [fields::GUEST_GDTR_BASE, fields::GUEST_IDTR_BASE];
        let entries = [fields::GUEST_SYSENTER_ESP, fields::GUEST_SYSENTER_EIP];
        let limits = [fields::GUEST_GDTR_LIMIT, fields::GUEST_IDTR_LIMIT];
        let addresses = tables.into_iter().chain(entries);
        self.is_valid_vmx_cr0(cr0, bits::CR0_FIXED0 & !free)
            && (!has_paging || cr0 & CR0_PE != 0)
            && self.is_valid_vmx_cr4(cr4)
            && (!loads(bits::ENTRY_LOADS_DEBUG)
                || vmcs.get(fields::GUEST_DEBUGCTL) & !0xdfc3 == 0
                    && vmcs.get(fields::GUEST_DR7) >> 32 == 0)
            && if is_long {
                has_paging && cr4 & CR4_PAE != 0
            } else {
                cr4 & CR4_PCIDE == 0
            }
            && vmcs.get(fields::GUEST_CR3) >> width == 0
            && addresses
                .into_iter()
                .all(|field| self.is_canonical_base(vmcs.get(field)))
            && limits.into_iter().all(|field| vmcs.get(field) >> 16 == 0)
            && (!loads(bits::ENTRY_LOADS_PAT) || is_valid_pat(vmcs.get(fields::GUEST_PAT)))
            && (!loads(bits::ENTRY_LOADS_EFER)
                || efer & !self.valid_efer_bits() == 0
                    && is_active == is_long
                    && (!has_paging || is_active == (efer & EFER_LME != 0)))
    }

    /// Checks the guest's segment registers. Intel SDM volume 3, 26.3.1.2.
    fn are_legal_guest_segments(&self, vmcs: Vmcs, controls: &Controls, is_long: bool) -> bool {
        let is_v86 = vmcs.get(fields::GUEST_RFLAGS) & VM != 0;
        let is_unrestricted = controls.is_unrestricted();
        let (ldtr, tr) = (vmcs.segment(6), vmcs.segment(7));
        let (cs, ss) = (vmcs.segment(CS.into()), vmcs.segment(SS.into()));
        let is_address = |segment: GuestSegment| self.is_canonical_base(segment.base);
        // TR must be a busy TSS (type 11) in the GDT. Outside long mode, a busy 16-bit TSS (type 3)
        // is allowed too.
        let is_legal_tr = tr.selector & 4 == 0
            && is_address(tr)
            && tr.is_usable()
            && tr.is_system(if is_long { &[11] } else { &[3, 11] });
        let is_legal_ldtr =
            !ldtr.is_usable() || ldtr.selector & 4 == 0 && is_address(ldtr) && ldtr.is_system(&[2]);
        if !is_legal_tr || !is_legal_ldtr {
            return false;
        }
        if !is_v86 && !is_unrestricted && ss.selector & 3 != cs.selector & 3 {
            return false;
        }
        let is_real = vmcs.get(fields::GUEST_CR0) & CR0_PE == 0;
        (0..6).all(|number| {
            let segment = vmcs.segment(number);
            // ES, CS, SS and DS (0 to 3) need a 32-bit base, unless they are unusable. CS always
            // needs one. FS and GS need a canonical base.
            let is_low =
                number >= 4 || !segment.is_usable() && number != 1 || segment.base >> 32 == 0;
            let has_base = number < 4 || is_address(segment);
            let is_legal = match number {
                _ if is_v86 => segment.is_v86(),
                1 => segment.is_legal_code(ss, is_long, is_unrestricted),
                2 => segment.is_legal_stack(cs, is_real, is_unrestricted),
                _ => segment.is_legal_data(is_unrestricted),
            };
            is_low && has_base && is_legal
        })
    }

    fn is_legal_guest_rip(&self, vmcs: Vmcs, is_long: bool) -> bool {
        let rip = vmcs.get(fields::GUEST_RIP);
        let is_64_bit = is_long && vmcs.segment(CS.into()).rights & 1 << 13 != 0;
        if is_64_bit {
            self.is_canonical_base(rip)
        } else {
            rip >> 32 == 0
        }
    }

    /// Checks the guest's activity state, interruptibility and pending debug exceptions. Intel SDM
    /// volume 3, 26.3.1.5.
    fn check_activity(
        &self,
        vmcs: Vmcs,
        controls: &Controls,
        flags: u64,
    ) -> Result<(), VmEntryFailure> {
        let fail = |qualification| {
            Err(VmEntryFailure::VmExit(
                reasons::INVALID_GUEST,
                qualification,
            ))
        };
        const BLOCKED_BY_SHADOW: u32 = BLOCKED_BY_STI | BLOCKED_BY_MOV_SS;
        const SINGLE_STEP: u64 = 1 << 14;
        let blocked = vmcs.get32(fields::INTERRUPTIBILITY);
        let activity = vmcs.get32(fields::ACTIVITY);
        let injection = controls.injection;
        let injects = |kind| injection.is_valid() && injection.kind() == kind;
        let is_halted = activity == HALTED;
        let may_halt = vmcs.segment(SS.into()).to_segment().dpl() == 0
            && blocked & BLOCKED_BY_SHADOW == 0
            && (!injection.is_valid()
                || injects(event::EXTERNAL)
                || injects(event::NMI)
                || injects(event::MONITOR_TRAP)
                || injects(event::EXCEPTION) && matches!(injection.event & 0xff, 1 | 18));
        let debug = vmcs.get(fields::PENDING_DEBUG);
        let steps = debug & SINGLE_STEP != 0;
        let is_debug_legal = debug & !0x1_500f == 0
            && (blocked & BLOCKED_BY_SHADOW == 0 && !is_halted || steps == (flags & TF != 0));
        if activity > HALTED
            || is_halted && !may_halt
            || blocked & !(BLOCKED_BY_SHADOW | BLOCKED_BY_NMI) != 0
            || blocked & BLOCKED_BY_SHADOW == BLOCKED_BY_SHADOW
            || blocked & BLOCKED_BY_STI != 0 && flags & IF == 0
            || injects(event::EXTERNAL) && blocked & BLOCKED_BY_SHADOW != 0
            || !is_debug_legal
        {
            return fail(ENTRY_FAIL_DEFAULT);
        }
        let blocks_nmi = blocked & BLOCKED_BY_MOV_SS != 0
            || controls.has_virtual_nmis() && blocked & BLOCKED_BY_NMI != 0;
        if injects(event::NMI) && blocks_nmi {
            return fail(if blocked & BLOCKED_BY_MOV_SS != 0 {
                ENTRY_FAIL_NMI
            } else {
                ENTRY_FAIL_DEFAULT
            });
        }
        Ok(())
    }

    fn is_legal_link(&self, vmcs: Vmcs, controls: &Controls) -> bool {
        // All ones means that there is no linked VMCS.
        if controls.link == u64::MAX {
            return true;
        }
        let shadows = controls.has_secondary(bits::SHADOW_VMCS);
        let revision = super::vmcs::REVISION | if shadows { super::vmcs::IS_SHADOW } else { 0 };
        let link = self
            .vmcs(controls.link)
            .filter(|_| controls.link != vmcs.gpa);
        link.is_some_and(|link| link.revision() == revision)
    }
}

fn are_legal_flags(rflags: u64, controls: &Controls, cr0: u64, is_long: bool) -> bool {
    let is_external = controls.injection.is_valid() && controls.injection.kind() == event::EXTERNAL;
    rflags & !flags::DEFINED == flags::FIXED
        && (rflags & VM == 0 || !is_long && cr0 & CR0_PE != 0)
        && (!is_external || rflags & IF != 0)
}

impl List {
    /// Returns whether the MSR list is aligned, not longer than `IA32_VMX_MISC` permits, and within
    /// the address width. Longer lists have undefined results, and are rejected here.
    fn is_legal(self, width: u8) -> bool {
        let last = self.at.checked_add(u64::from(self.count) * 16);
        self.count == 0
            || self.count <= MSR_LIST_MAX
                && self.at & 15 == 0
                && last.is_some_and(|end| (end - 1) >> width == 0)
    }
}

/// Reserved bits of access rights. Intel SDM volume 3, table 24-2.
const RESERVED_RIGHTS: u32 = 0xfffe_0f00;

impl GuestSegment {
    fn kind(self) -> u32 {
        self.rights & 15
    }

    fn dpl(self) -> u16 {
        (self.rights >> 5 & 3) as u16
    }

    fn rpl(self) -> u16 {
        self.selector & 3
    }

    fn has(self, bit: u32) -> bool {
        self.rights >> bit & 1 != 0
    }

    /// Returns whether the segment is present, has no reserved bits set, and has a limit that
    /// matches its granularity bit.
    fn is_well_formed(self) -> bool {
        // In the access rights, bit 15 is G (granularity) and bit 7 is P (present).
        let fits_page_granularity = self.limit & 0xfff == 0xfff || !self.has(15);
        let fits_byte_granularity = self.limit >> 20 == 0 || self.has(15);
        self.has(7)
            && self.rights & RESERVED_RIGHTS == 0
            && fits_page_granularity
            && fits_byte_granularity
    }

    fn is_system(self, kinds: &[u32]) -> bool {
        kinds.contains(&self.kind()) && !self.has(4) && self.is_well_formed()
    }

    fn is_v86(self) -> bool {
        self.base == u64::from(self.selector) << 4 && self.limit == 0xffff && self.rights == 0xf3
    }

    fn is_legal_code(self, ss: Self, is_long: bool, is_unrestricted: bool) -> bool {
        // Type 3 is a data segment, as used in real mode. Types 9 and 11 are non-conforming code,
        // and types 13 and 15 are conforming code.
        let is_dpl = match self.kind() {
            3 => is_unrestricted && self.dpl() == 0,
            9 | 11 => self.dpl() == ss.dpl(),
            13 | 15 => self.dpl() <= ss.dpl(),
            _ => false,
        };
        // In long mode, L (bit 13) and D (bit 14) must not both be set.
        let is_size = !(is_long && self.has(13) && self.has(14));
        is_dpl && self.has(4) && is_size && self.is_usable() && self.is_well_formed()
    }

    fn is_legal_stack(self, cs: Self, is_real: bool, is_unrestricted: bool) -> bool {
        let is_dpl = is_unrestricted || self.dpl() == self.rpl();
        let is_ring_0 = !(is_real || cs.kind() == 3) || self.dpl() == 0;
        let is_data = !self.is_usable()
            || matches!(self.kind(), 3 | 7) && self.has(4) && self.is_well_formed();
        is_dpl && is_ring_0 && is_data
    }

    fn is_legal_data(self, is_unrestricted: bool) -> bool {
        let is_readable = self.kind() & 1 != 0 && (self.kind() & 8 == 0 || self.kind() & 2 != 0);
        let is_dpl = is_unrestricted || self.kind() > 11 || self.dpl() >= self.rpl();
        !self.is_usable() || is_readable && self.has(4) && is_dpl && self.is_well_formed()
    }
}
