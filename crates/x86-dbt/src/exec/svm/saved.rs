//! Saves and restores the SVM state of a vCPU.

use super::enter::Host;
use super::{Guest, Svm, codes};
use crate::cpu::control::{CR0_PE, CR0_PG, CR0_VALID_BITS, CR4_PAE, EFER_LMA, EFER_LME, EFER_SVME};
use crate::cpu::cpuid::ASID_COUNT;
use crate::cpu::segment::{CS, LONG};
use crate::exec::Cpu;
use crate::exec::msr::is_valid_pat;
use crate::exec::saved::SavedCpu;
use crate::exec::views::Nested;
use crate::host::flags;
use crate::invalid_state::InvalidState;
use crate::memory::tlb::saved::SavedTlb;
use crate::memory::tlb::{AsidContext, CACHED_ASIDS_MAX, InactiveAsid, Rights};
use crate::memory::translations::Translations;

/// The SVM extension of a vCPU's [`State`](crate::State). Holds the SVM registers and, while a
/// nested guest runs, the saved state of its hypervisor.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SvmState {
    gif: bool,
    vm_cr: u64,
    host_save: u64,
    nmi_waits: bool,
    guest: Option<Guest>,
}

/// The SVM part of a vCPU snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SavedSvm {
    /// The SVM registers.
    pub state: SvmState,
    /// The TLB contents of inactive ASIDs, least recently used first.
    pub(crate) worlds: Vec<SavedWorld>,
}

/// The saved TLB state of an inactive ASID.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct SavedWorld {
    asid: u32,
    pcid: u16,
    rights: Rights,
    pub(crate) tlb: SavedTlb,
}

impl SavedWorld {
    pub(in crate::exec) fn of(world: &AsidContext) -> Self {
        Self {
            asid: world.previous.asid,
            pcid: world.previous.pcid,
            rights: world.previous.rights,
            tlb: SavedTlb::of(&world.translations),
        }
    }
}

impl SvmState {
    /// Returns the global interrupt flag.
    #[must_use]
    pub fn gif(&self) -> bool {
        self.gif
    }

    /// Returns the guest-physical address of the current guest's VMCB.
    #[must_use]
    pub(crate) fn vmcb(&self) -> Option<u64> {
        self.guest.as_ref().map(|guest| guest.vmcb)
    }
}

impl Nested {
    /// Returns the SVM state, or `None` if the vCPU does not support SVM. While a nested guest
    /// runs, the ordinary [state](crate::Cpu::state) holds that guest's registers.
    #[must_use]
    pub fn svm_state(&self) -> Option<SvmState> {
        let Svm {
            gif,
            vm_cr,
            host_save,
            nmi_waits,
            guest,
            // There is no exit in progress between two instructions.
            exit: _,
            undelivered: _,
            // Rebuilt from the guest's controls and the host state.
            nested_paging: _,
            exit_stats: _,
            measurement: _,
        } = &*self.0.svm;
        self.0.cpuid.has_svm().then(|| SvmState {
            gif: *gif,
            vm_cr: *vm_cr,
            host_save: *host_save,
            nmi_waits: *nmi_waits,
            guest: guest.as_deref().cloned(),
        })
    }
}

impl Cpu {
    pub(crate) fn save_svm(&self) -> Option<SavedSvm> {
        self.nested().svm_state().map(|state| SavedSvm {
            state,
            worlds: self.tlb.inactive_asids().map(SavedWorld::of).collect(),
        })
    }

    /// Restores the SVM state. Call this before restoring the registers, and after
    /// [`check_svm`](Self::check_svm).
    pub(crate) fn restore_svm(&mut self, saved: Option<&SavedSvm>) {
        let mut exit_stats = std::mem::take(&mut self.svm.exit_stats);
        exit_stats.abandon_exit();
        let mut measurement = self.svm.measurement.take();
        if let Some(measurement) = &mut measurement {
            measurement.invalidate();
        }
        *self.svm = Svm {
            exit_stats,
            measurement,
            ..Svm::default()
        };
        if let Some(SavedSvm { state: saved, .. }) = saved {
            self.svm.gif = saved.gif;
            (self.svm.vm_cr, self.svm.host_save) = (saved.vm_cr, saved.host_save);
            self.svm.nmi_waits = saved.nmi_waits;
            if let Some(guest) = &saved.guest {
                self.prepare_nested_paging(&guest.controls, &guest.host);
                if guest.controls.intercepts(codes::PAUSE) {
                    self.enable_pause_checks();
                }
                self.svm.guest = Some(Box::new(guest.clone()));
            }
        }
    }

    pub(crate) fn check_svm(&self, saved: &SavedCpu) -> Result<(), InvalidState> {
        let invalid = |register| Err(InvalidState::Register { register });
        let Some(SavedSvm { state: svm, .. }) = &saved.svm else {
            return Ok(());
        };
        if !self.cpuid.has_svm() {
            return invalid("SVM state");
        }
        if svm.vm_cr & !super::VM_CR_VALID_BITS != 0 {
            return invalid("VM_CR");
        }
        if svm.host_save & 0xfff != 0 || svm.host_save >> self.cpuid.processor().maxphyaddr != 0 {
            return invalid("VM_HSAVE_PA");
        }
        let Some(guest) = &svm.guest else {
            return Ok(());
        };
        if !self.is_valid_svm_host(&guest.host) {
            return invalid("host of a guest");
        }
        let has_nested_paging = guest.controls.has_nested_paging();
        if saved.state.efer & EFER_SVME == 0
            || has_nested_paging && guest.host.cr0 & CR0_PG == 0
            || self.vmcb(guest.vmcb).is_err()
            || !self.are_legal_controls(&guest.controls)
        {
            return invalid("guest's VMCB");
        }
        Ok(())
    }

    /// Validates the saved translations of inactive ASIDs.
    pub(crate) fn check_inactive_asids(
        &self,
        saved: &SavedCpu,
    ) -> Result<Vec<(InactiveAsid, Translations)>, InvalidState> {
        let (worlds, current_asid) = match (&saved.svm, &saved.vmx) {
            (Some(svm), _) => {
                let guest = svm.state.guest.as_ref();
                (
                    &svm.worlds[..],
                    guest.map_or(0, |guest| guest.controls.asid),
                )
            }
            (None, Some(vmx)) => (&vmx.worlds[..], vmx.state.space()),
            (None, None) => (&[][..], 0),
        };
        let is_invalid_or_duplicate = |(at, world): (usize, &SavedWorld)| {
            let mut before = worlds[..at].iter();
            world.asid >= ASID_COUNT
                || world.asid == current_asid
                || before.any(|other| other.asid == world.asid)
        };
        if worlds.len() >= CACHED_ASIDS_MAX
            || worlds.iter().enumerate().any(is_invalid_or_duplicate)
        {
            return Err(InvalidState::Order);
        }
        let checked = worlds.iter().map(|world| {
            if world.pcid > 0xfff {
                return Err(InvalidState::Order);
            }
            let translations = world
                .tlb
                .check(&self.ram, self.cpuid.address_bits(), world.pcid)?;
            let previous = InactiveAsid {
                asid: world.asid,
                pcid: world.pcid,
                rights: world.rights,
            };
            Ok((previous, translations))
        });
        checked.collect()
    }

    /// Returns whether VMRUN could have been executed in the state `host`.
    fn is_valid_svm_host(&self, host: &Host) -> bool {
        let is_long = host.efer & EFER_LMA != 0;
        let is_64_bit = is_long && host.segments[usize::from(CS)].has(LONG);
        host.cr0 & CR0_PE != 0
            && host.cr0 & !CR0_VALID_BITS == 0
            && host.cr4 & !self.cpuid.cr4_mask() == 0
            && host.efer & EFER_SVME != 0
            && host.efer & !self.valid_efer_bits() == 0
            && is_long == (host.efer & EFER_LME != 0 && host.cr0 & CR0_PG != 0)
            && (!is_long || host.cr4 & CR4_PAE != 0)
            && host.flags & !flags::DEFINED == flags::FIXED
            && host.flags & (flags::VM | flags::RF) == 0
            && (is_64_bit || host.rip >> 32 == 0)
            && is_valid_pat(host.pat)
    }

    /// Returns whether an event injected by VMRUN or a VMX entry has yet to be delivered.
    pub(crate) fn has_injection(&self) -> bool {
        let guest = self.svm.guest.as_ref();
        guest.is_some_and(|guest| super::event::is_valid(guest.controls.injection))
            || self.has_vmx_injection()
    }
}
