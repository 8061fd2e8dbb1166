//! Extended page tables (EPT) and TLB tagging with VPIDs. Intel SDM volume 3, chapter 28.

use guest_paging::ept::{self, Capabilities, Fault, Rights};
use guest_paging::nested::{Purpose, StageAccess};
use guest_paging::x86::{self, Access, Attributes, Context, PageFault};
use guest_paging::{Exchange, Gpa, TableMemory, Unbacked, WalkError};

use super::controls::Controls;
use super::exit::ExitReason;
use super::{capabilities as bits, reasons};
use crate::cpu::cpuid::ASID_COUNT;
use crate::cpu::exception::{Exception, GP0, Result};
use crate::exec::Cpu;
use crate::exec::nested_walk::{
    NestedWalkError, OpenBusMemory, mark_nested_tables, probe_nested_tables, walk_nested_tables,
};
use crate::exec::svm::EXIT;
use crate::exec::walk::{self, WalkedPage};
use crate::memory::layout::Bank;
use crate::memory::pages::PAGE;
use crate::memory::target::Kind;

/// The EPT paging context, which translates the nested guest's physical addresses.
#[derive(Debug)]
pub(super) struct NestedPaging {
    eptp: u64,
    /// Whether mode-based execute control is enabled, which gives user-mode addresses a separate
    /// execute permission.
    is_mode_based: bool,
    context: ept::Context,
}

/// Mask for the root table's address in an EPTP. Cached translations are tagged with this address.
const EPTP_ROOT_MASK: u64 = !0xfff;

/// Assigns an ASID to each pair of VPID and EPT root (0 without EPT). ASID 0 is the host's.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct Spaces {
    known: Vec<(u16, u64)>,
    /// Index of the next entry to evict.
    next: usize,
}

const SPACES_MAX: usize = ASID_COUNT as usize - 1;

impl Spaces {
    /// Returns the ASID for `space`, and whether it was newly assigned. A new ASID must be flushed
    /// before use.
    fn number(&mut self, space: (u16, u64)) -> (u32, bool) {
        let known = self.known.iter().position(|known| *known == space);
        let (at, is_new) = match known {
            Some(at) => (at, false),
            None if self.known.len() < SPACES_MAX => {
                self.known.push(space);
                (self.known.len() - 1, true)
            }
            None => {
                let at = self.next;
                self.next = (at + 1) % SPACES_MAX;
                self.known[at] = space;
                (at, true)
            }
        };
        (at as u32 + 1, is_new)
    }

    /// Returns whether the table is consistent and contains ASID `number`.
    pub(super) fn is_valid(&self, number: Option<u32>) -> bool {
        let count = self.known.len();
        let is_distinct = (1..count).all(|at| !self.known[..at].contains(&self.known[at]));
        let is_present = |number: u32| (1..=count).contains(&(number as usize));
        count <= SPACES_MAX
            && self.next < SPACES_MAX
            && is_distinct
            && number.is_none_or(is_present)
    }
}

/// Returns the EPT features that the vCPU supports.
fn capabilities(maxphyaddr: u8, mode_based_execute: bool) -> Capabilities {
    Capabilities {
        maxphyaddr,
        execute_only: true,
        mib_pages: true,
        gib_pages: true,
        mode_based_execute,
    }
}

/// Returns whether VM entry accepts the EPTP. It must specify 4 levels and an uncacheable or
/// write-back memory type. Intel SDM volume 3, 24.6.11.
pub(super) fn is_valid_eptp(eptp: u64, maxphyaddr: u8) -> bool {
    matches!(eptp & 7, 0 | 6) && eptp >> 3 & 7 == 3 && eptp & 0xf80 == 0 && eptp >> maxphyaddr == 0
}

impl Cpu {
    /// Returns the ASID for the guest being entered. Flushes that ASID if it is newly assigned or
    /// the guest has no VPID.
    pub(super) fn assign_asid(&mut self, controls: &Controls) -> u32 {
        let root = if controls.has_ept() {
            controls.eptp & EPTP_ROOT_MASK
        } else {
            0
        };
        let tag = controls.tag();
        let (number, is_new) = self.vmx.spaces.number((tag.unwrap_or(0), root));
        if is_new || tag.is_none() {
            self.tlb.flush_asid(number);
        }
        number
    }

    /// Builds the EPT paging context if the guest uses EPT and the cached context does not match.
    pub(super) fn prepare_ept(&mut self, controls: &Controls) {
        let is_mode_based = controls.has_secondary(bits::MODE_BASED_EXECUTE);
        let is_current = |nested_paging: &NestedPaging| {
            (nested_paging.eptp, nested_paging.is_mode_based) == (controls.eptp, is_mode_based)
        };
        if !controls.has_ept() || self.vmx.nested_paging.as_ref().is_some_and(is_current) {
            return;
        }
        let capabilities = capabilities(self.cpuid.processor().maxphyaddr, is_mode_based);
        self.vmx.nested_paging = Some(NestedPaging {
            eptp: controls.eptp,
            is_mode_based,
            context: ept::Context::new(&capabilities, controls.eptp)
                .expect("VM entry has checked the EPTP"),
        });
    }

    /// INVEPT. Flushes the translations of one EPT root, or of all roots if `root` is `None`.
    pub(super) fn flush_ept(&mut self, root: Option<u64>) {
        self.flush_spaces(|(_, known)| {
            known != 0 && root.is_none_or(|root| root & EPTP_ROOT_MASK == known)
        });
    }

    /// INVVPID. Flushes the translations of one VPID, or of all VPIDs if `vpid` is `None`.
    pub(super) fn flush_vpid(&mut self, vpid: Option<u16>) {
        self.flush_spaces(|(known, _)| vpid.is_none_or(|vpid| vpid == known));
    }

    /// INVVPID for one address.
    pub(super) fn flush_page_of_vpid(&mut self, vpid: u16, linear: u64) {
        for (at, space) in self.vmx.spaces.known.iter().enumerate() {
            if space.0 == vpid {
                self.tlb.flush_asid_page(at as u32 + 1, linear);
            }
        }
    }

    fn flush_spaces(&mut self, predicate: impl Fn((u16, u64)) -> bool) {
        for (at, space) in self.vmx.spaces.known.iter().enumerate() {
            if predicate(*space) {
                self.tlb.flush_asid(at as u32 + 1);
            }
        }
    }

    /// Performs a two-dimensional page walk through the guest's page tables and the EPT.
    pub(crate) fn walk_ept(
        &mut self,
        linear: u64,
        access: Access,
        bank: Bank,
    ) -> Result<core::result::Result<WalkedPage, WalkError<PageFault, Unbacked>>> {
        let Some(nested_paging) = &self.vmx.nested_paging else {
            return Ok(Err(WalkError::Contended));
        };
        let ept = &nested_paging.context;
        let walked = walk_nested_tables(&self.ram, &self.derived.paging, ept, (linear, access));
        if matches!(walked, Err(NestedWalkError::Host(_))) && ept.flags() {
            // Set the accessed bits of the entries that were used before the fault.
            mark_nested_tables(&self.ram, &self.derived.paging, ept, (linear, access));
        }
        match walked {
            Ok((guest, host)) => {
                let permits = |kind, right| {
                    let access = walk::access(kind, bank);
                    self.derived.paging.permits(&guest, access) && host.rights.contains(right)
                };
                let is_user_page = guest.attributes.contains(Attributes::USER);
                let execute = match nested_paging.is_mode_based && is_user_page {
                    true => Rights::EXECUTE_USER,
                    false => Rights::EXECUTE,
                };
                let is_marked = guest.attributes.contains(Attributes::DIRTY)
                    && (!ept.flags() || host.rights.contains(Rights::DIRTY));
                Ok(Ok(WalkedPage {
                    gpa: host.address.0,
                    size: guest.size,
                    reads: permits(Kind::Read, Rights::READ),
                    writes: permits(Kind::Write, Rights::WRITE)
                        && (is_marked || access.kind == Kind::Write),
                    fetches: permits(Kind::Fetch, execute),
                    is_global: guest.attributes.contains(Attributes::GLOBAL),
                }))
            }
            Err(NestedWalkError::Guest(fault)) => Ok(Err(WalkError::Fault(fault))),
            Err(NestedWalkError::NonCanonical) => Ok(Err(WalkError::NonCanonical)),
            Err(NestedWalkError::Contended) => Ok(Err(WalkError::Contended)),
            Err(NestedWalkError::Host(fault)) => Err(self.exit_for_ept(linear, fault)),
        }
    }

    /// Translates `linear` through the guest's tables in `context` and then through the EPT. Does
    /// not set accessed or dirty bits.
    pub(crate) fn probe_ept(&self, context: &Context, linear: u64, access: Access) -> Option<u64> {
        let ept = &self.vmx.nested_paging.as_ref()?.context;
        probe_nested_tables(&self.ram, context, ept, (linear, access))
    }

    /// Reads the four PDPTEs for a nested guest's MOV to CR3, translating `cr3` through the EPT.
    pub(crate) fn load_pdptes_by_ept(&mut self, cr3: u64) -> Result<[u64; 4]> {
        let Some(NestedPaging { context: ept, .. }) = &self.vmx.nested_paging else {
            return Err(GP0);
        };
        let access = StageAccess {
            kind: Kind::Read,
            purpose: Purpose::Physical,
            user_address: false,
        };
        let (machine, gpa) = (OpenBusMemory(&self.ram), Gpa(cr3 & 0xffff_ffe0));
        let found = match ept::walk(&machine, ept, gpa, access, &mut ()) {
            Ok(found) => found.address.0,
            Err(WalkError::Fault(fault)) => return Err(self.exit_for_ept(0, fault)),
            Err(_) => return Err(GP0),
        };
        let page = self.ram.page(found);
        let load = |n: u64| page.map_or(u64::MAX, |page| page.load(found % PAGE + 8 * n));
        let pdptes = [0, 1, 2, 3].map(load);
        if self.are_valid_pdptes(pdptes) {
            Ok(pdptes)
        } else {
            Err(GP0)
        }
    }

    /// Returns whether all present PDPTEs have their reserved bits clear.
    pub(super) fn are_valid_pdptes(&self, pdptes: [u64; 4]) -> bool {
        x86::load_pdptes(&PdpteArray(pdptes), &self.cpuid.processor(), 0).is_ok()
    }

    fn exit_for_ept(&mut self, linear: u64, fault: Fault) -> Exception {
        self.vmx.exit = match fault {
            Fault::Violation { gpa, qualification } => ExitReason {
                qualification: qualification.bits(),
                linear,
                physical: gpa.0,
                ..ExitReason::new(reasons::EPT_VIOLATION)
            },
            Fault::Misconfiguration { gpa } => ExitReason {
                physical: gpa.0,
                ..ExitReason::new(reasons::EPT_MISCONFIGURATION)
            },
        };
        EXIT
    }
}

/// Presents four PDPTE values as table memory, so that `x86::load_pdptes` can validate them.
struct PdpteArray([u64; 4]);

impl TableMemory for PdpteArray {
    type Error = Unbacked;

    fn load_u32(&self, _: Gpa) -> core::result::Result<u32, Unbacked> {
        Err(Unbacked)
    }

    fn load_u64(&self, at: Gpa) -> core::result::Result<u64, Unbacked> {
        self.0.get(at.0 as usize / 8).copied().ok_or(Unbacked)
    }

    fn compare_exchange_u32(&self, _: Gpa, _: u32, _: u32) -> Exchange<u32, Unbacked> {
        Err(Unbacked)
    }

    fn compare_exchange_u64(&self, _: Gpa, _: u64, _: u64) -> Exchange<u64, Unbacked> {
        Err(Unbacked)
    }
}
