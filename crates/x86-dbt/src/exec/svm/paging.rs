//! ASID switching and nested paging. With nested paging, the host's tables translate the guest's
//! physical addresses. AMD APM volume 2, 15.16 and 15.25.

use guest_paging::nested::{Purpose, StageAccess};
use guest_paging::npt::{self, NestedPageFault};
use guest_paging::x86::{self, Access, Attributes, Context, Registers};
use guest_paging::{Gpa, Gva, Unbacked, WalkError};

use super::controls::Controls;
use super::enter::Host;
use super::intercept::EXIT;
use super::{ExitReason, codes};
use crate::cpu::control::{CR0_PG, CR0_WP, CR4_PKE, CR4_PKS, EFER_LMA, EFER_NXE};
use crate::cpu::exception::{Exception, GP0, Result, Vector};
use crate::exec::Cpu;
use crate::exec::block::INSTRUCTION_MAX;
use crate::exec::nested_walk::{
    NestedWalkError, OpenBusMemory, mark_nested_tables, probe_nested_tables, walk_nested_tables,
};
use crate::exec::walk::{self, WalkedPage};
use crate::host::alu::Width;
use crate::memory::layout::Bank;
use crate::memory::pages::{PAGE, split_by_page};
use crate::memory::target::Kind;
use crate::memory::tlb::{InactiveAsid, Rights};

/// The paging context for the nested page tables, and the register values from which it was built.
#[derive(Debug)]
pub(super) struct NestedPaging {
    pub(super) source_registers: [u64; 4],
    pub(super) context: npt::Context,
}

impl Cpu {
    /// Returns the current ASID. The L1 hypervisor uses ASID 0.
    fn asid(&self) -> u32 {
        if let Some(space) = self.vmx_asid() {
            return space;
        }
        let guest = self.svm.guest.as_ref();
        guest.map_or(0, |guest| guest.controls.asid)
    }

    fn rights(&self) -> Rights {
        let if_set = |bit, value| if self.system.cr4 & bit != 0 { value } else { 0 };
        Rights {
            cr0: self.system.cr0 & (CR0_PG | CR0_WP),
            cr4: self.system.cr4,
            efer: self.system.efer & (EFER_LMA | EFER_NXE),
            pkru: if_set(CR4_PKE, self.system.pkru),
            pkrs: if_set(CR4_PKS, self.system.pkrs),
            has_nested_paging: self.has_nested_paging(),
        }
    }

    /// Captures the current ASID's paging state. Call this before a VM entry or exit loads new
    /// registers.
    pub(in crate::exec) fn begin_world_switch(&self) -> InactiveAsid {
        InactiveAsid {
            asid: self.asid(),
            pcid: self.pcid(),
            rights: self.rights(),
        }
    }

    /// Switches the TLB and the walk context to the new ASID. Call this after a VM entry or exit
    /// has loaded the registers.
    pub(in crate::exec) fn end_world_switch(&mut self, previous: InactiveAsid) {
        let asid = self.asid();
        let cached = self
            .tlb
            .switch_asid(previous, asid, &mut self.derived.paging);
        // Cached translations include permissions, so they can only be reused if the paging
        // controls are unchanged.
        let same =
            cached.filter(|(cached, _)| cached.rights == self.rights() && !self.is_observed());
        let Some((InactiveAsid { pcid, .. }, has_context)) = same else {
            return self.paging_changed();
        };
        if !has_context {
            self.derived.paging = self.new_context();
        }
        if pcid != self.pcid() {
            self.tlb.switch_pcid(pcid, self.pcid(), true);
        }
        self.root_changed();
    }

    /// Performs the flush that the VMCB's TLB control field requests. AMD APM volume 2, 15.16.1.
    pub(super) fn apply_tlb_control(&mut self, controls: &Controls) {
        const FLUSH_NOTHING: u8 = 0;
        const FLUSH_ASID: u8 = 3;
        const FLUSH_ASID_NON_GLOBAL: u8 = 7;
        if controls.tlb_control != FLUSH_NOTHING {
            self.invalidate_composed();
        }
        match controls.tlb_control {
            FLUSH_NOTHING => {}
            FLUSH_ASID => self.tlb.flush(),
            FLUSH_ASID_NON_GLOBAL => {
                self.tlb.flush_all_pcids();
                self.tlb.flush_non_global();
            }
            _ => {
                self.tlb.flush();
                self.tlb.flush_all_asids();
            }
        }
    }

    /// INVLPGA.
    pub(crate) fn flush_page_in_asid(&mut self, linear: u64, asid: u32) {
        self.invalidate_composed();
        if asid == self.asid() {
            self.tlb.flush_page(linear);
        } else {
            self.tlb.flush_asid_page(asid, linear);
        }
    }

    /// Invalidates the composed tables, because L1's nested tables may have changed.
    pub(crate) fn invalidate_composed(&mut self) {
        if let Some(measurement) = &mut self.svm.measurement {
            measurement.invalidate();
        }
    }

    /// Builds the nested paging context if the guest uses nested paging and the cached context does
    /// not match.
    pub(super) fn prepare_nested_paging(&mut self, controls: &Controls, host: &Host) {
        if !controls.has_nested_paging() {
            return;
        }
        let source_registers = [controls.nested_cr3, host.cr0, host.cr4, host.efer];
        let nested_paging = self.svm.nested_paging.as_ref();
        if nested_paging
            .is_some_and(|nested_paging| nested_paging.source_registers == source_registers)
        {
            return;
        }
        let registers = Registers {
            cr0: host.cr0,
            cr3: controls.nested_cr3,
            cr4: host.cr4,
            efer: host.efer,
            ..Registers::default()
        };
        let context = npt::Context::new(&self.cpuid.processor(), &registers)
            .expect("VMRUN has checked CR0.PG");
        self.svm.nested_paging = Some(NestedPaging {
            source_registers,
            context,
        });
    }

    /// Performs a two-dimensional page walk for a nested guest. A walk that fails within the
    /// guest's tables sets no accessed or dirty bits.
    pub(crate) fn walk_nested(
        &mut self,
        linear: u64,
        access: Access,
        bank: Bank,
    ) -> Result<core::result::Result<WalkedPage, WalkError<x86::PageFault, Unbacked>>> {
        if self.is_in_vmx_guest() {
            return self.walk_ept(linear, access, bank);
        }
        let mut measurement = self.svm.measurement.take();
        let Some(nested_paging) = &self.svm.nested_paging else {
            self.svm.measurement = measurement;
            return Ok(Err(WalkError::Contended));
        };
        let npt = &nested_paging.context;
        let by_policy = measurement.as_mut().and_then(|measurement| {
            self.walk_measured(measurement, nested_paging, self.asid(), (linear, access))
        });
        let walked = by_policy.unwrap_or_else(|| {
            walk_nested_tables(&self.ram, &self.derived.paging, npt, (linear, access))
        });
        // Set the guest's accessed and dirty bits even though the final access faults. A hypervisor
        // that emulates the access, for example as MMIO, does not repeat the walk.
        if let Err(NestedWalkError::Host(fault)) = &walked
            && fault.exit_info_1.contains(npt::ExitInfo1::FINAL_ADDRESS)
        {
            mark_nested_tables(&self.ram, &self.derived.paging, npt, (linear, access));
        }
        let found = match walked {
            Ok((guest, host)) => {
                let both = |kind| {
                    let access = walk::access(kind, bank);
                    self.derived.paging.permits(&guest, access) && npt.permits(&host, kind)
                };
                // A later write may skip the walk only if both stages already have the dirty bit
                // set.
                let is_dirty = [guest, host]
                    .iter()
                    .all(|found| found.attributes.contains(Attributes::DIRTY));
                Ok(Ok(WalkedPage {
                    gpa: host.gpa.0,
                    size: guest.size,
                    reads: both(Kind::Read),
                    writes: both(Kind::Write) && (is_dirty || access.kind == Kind::Write),
                    fetches: both(Kind::Fetch),
                    is_global: guest.attributes.contains(Attributes::GLOBAL),
                }))
            }
            Err(NestedWalkError::Guest(fault)) => Ok(Err(WalkError::Fault(fault))),
            Err(NestedWalkError::NonCanonical) => Ok(Err(WalkError::NonCanonical)),
            Err(NestedWalkError::Contended) => Ok(Err(WalkError::Contended)),
            Err(NestedWalkError::Host(fault)) => Err(self.exit_for_nested_fault(fault)),
        };
        self.svm.measurement = measurement;
        found
    }

    /// Resolves the VMCB address operand of VMLOAD or VMSAVE. If these instructions are virtualized
    /// for the running guest, the address is translated through the nested page tables.
    pub(crate) fn vmcb_address(&mut self, gpa: u64, kind: Kind) -> Result<u64> {
        let guest = self.svm.guest.as_ref();
        if !guest.is_some_and(|guest| guest.controls.has_virtual_vmload()) {
            return Ok(gpa);
        }
        let Some(nested_paging) = &self.svm.nested_paging else {
            return Err(GP0);
        };
        if !gpa.is_multiple_of(PAGE) {
            return Err(GP0);
        }
        let machine = OpenBusMemory(&self.ram);
        let access = StageAccess {
            kind,
            purpose: Purpose::Translated,
            user_address: false,
        };
        match npt::walk(&machine, &nested_paging.context, Gpa(gpa), access, &mut ()) {
            Ok(found) => Ok(found.gpa.0),
            Err(WalkError::Fault(fault)) => Err(self.exit_for_nested_fault(fault)),
            Err(_) => Err(GP0),
        }
    }

    /// Translates `linear` through the guest's tables in `context` and then through the nested
    /// tables. Does not set accessed or dirty bits.
    pub(crate) fn probe_nested(
        &self,
        context: &Context,
        linear: u64,
        access: Access,
    ) -> Option<u64> {
        if self.is_in_vmx_guest() {
            return self.probe_ept(context, linear, access);
        }
        let npt = &self.svm.nested_paging.as_ref()?.context;
        probe_nested_tables(&self.ram, context, npt, (linear, access))
    }

    /// Copies as many bytes at RIP as can be fetched, and returns how many were copied. Does not
    /// set accessed or dirty bits.
    fn peek_instruction(&self, bytes: &mut [u8; INSTRUCTION_MAX]) -> usize {
        let access = walk::access(Kind::Fetch, self.fetch_bank());
        let mut done = 0;
        for (at, length) in split_by_page(self.code_address(), INSTRUCTION_MAX as u64) {
            let gpa = if self.has_nested_paging() {
                self.probe_nested(&self.derived.paging, at, access)
            } else {
                let found = x86::probe(&self.ram, &self.derived.paging, Gva(at), access, &mut ());
                found.ok().map(|found| found.gpa.0)
            };
            let Some((gpa, page)) = gpa.and_then(|gpa| Some((gpa, self.ram.page(gpa)?))) else {
                break;
            };
            let end = done + length as usize;
            page.read(gpa % PAGE, &mut bytes[done..end]);
            done = end;
        }
        done
    }

    /// Builds the VMCB's decode assist field, which lets the host emulate an instruction whose data
    /// access faulted. The field holds a length byte followed by the instruction bytes. AMD APM
    /// volume 2, 15.8.4.
    pub(super) fn decode_assist_bytes(&self, exit: &ExitReason) -> [u64; 2] {
        const FETCH: u64 = 1 << 4;
        const PAGE_FAULT: u32 = codes::EXCEPTION + Vector::PageFault as u32;
        let is_page_fault = [codes::NPF, PAGE_FAULT].map(u64::from).contains(&exit.code);
        let mut bytes = [0; INSTRUCTION_MAX];
        let count = if is_page_fault && exit.info[0] & FETCH == 0 {
            self.peek_instruction(&mut bytes)
        } else {
            0
        };
        let mut field = [0; 16];
        field[0] = count as u8;
        field[1..].copy_from_slice(&bytes);
        let word = |at: usize| u64::from_bytes(&field[at..at + 8]);
        [word(0), word(8)]
    }

    fn exit_for_nested_fault(&mut self, fault: NestedPageFault) -> Exception {
        self.svm.exit = ExitReason {
            code: codes::NPF.into(),
            info: [fault.exit_info_1.bits(), fault.exit_info_2.0],
            next_rip: 0,
        };
        EXIT
    }
}
