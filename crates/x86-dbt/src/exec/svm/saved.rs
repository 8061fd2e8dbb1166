//! The part of a saved processor that SVM adds.

use super::enter::Host;
use super::{Guest, Svm, codes};
use crate::cpu::control::{CR0_KNOWN, CR0_PE, CR0_PG, CR4_PAE, EFER_LMA, EFER_LME, EFER_SVME};
use crate::cpu::cpuid::ASIDS;
use crate::cpu::segment::{CS, LONG};
use crate::exec::Cpu;
use crate::exec::msr::is_pat;
use crate::exec::saved::SavedCpu;
use crate::exec::views::Nested;
use crate::flags;
use crate::invalid_state::InvalidState;
use crate::memory::tlb::saved::SavedTlb;
use crate::memory::tlb::{AsidContext, InactiveAsid, Rights, WORLDS_MAX};
use crate::memory::translations::Translations;

/// The registers of SVM, and the host of the current guest, if there is one: the part of a
/// processor's [`State`](crate::State) that SVM adds.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SvmState {
    gif: bool,
    vm_cr: u64,
    host_save: u64,
    nmi_waits: bool,
    guest: Option<Guest>,
}

/// The part of a saved processor that SVM adds.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SavedSvm {
    /// The SVM registers.
    pub state: SvmState,
    /// The TLB's translations for other ASIDs, least recently used first.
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
            asid: world.left.asid,
            pcid: world.left.pcid,
            rights: world.left.rights,
            tlb: SavedTlb::of(&world.translations),
        }
    }
}

impl SvmState {
    /// The global interrupt flag.
    #[must_use]
    pub fn gif(&self) -> bool {
        self.gif
    }

    /// The guest-physical address of the current guest's VMCB.
    #[must_use]
    pub fn vmcb(&self) -> Option<u64> {
        self.guest.as_ref().map(|guest| guest.vmcb)
    }
}

impl Nested {
    /// The part of the [state](crate::Cpu::state) that SVM adds, `None` for a processor without it.
    /// While a guest runs, `state` is the guest's.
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
            // Derived from the guest's controls and its host.
            nesting: _,
            tally: _,
            measured: _,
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
            worlds: self.tlb.worlds().map(SavedWorld::of).collect(),
        })
    }

    /// Restores the SVM state. Call before restoring the registers, and after
    /// [`check_svm`](Self::check_svm).
    pub(crate) fn restore_svm(&mut self, saved: Option<&SavedSvm>) {
        let mut tally = std::mem::take(&mut self.svm.tally);
        tally.abandon_exit();
        let mut measured = self.svm.measured.take();
        if let Some(measured) = &mut measured {
            measured.invalidate();
        }
        *self.svm = Svm {
            tally,
            measured,
            ..Svm::default()
        };
        if let Some(SavedSvm { state: saved, .. }) = saved {
            self.svm.gif = saved.gif;
            (self.svm.vm_cr, self.svm.host_save) = (saved.vm_cr, saved.host_save);
            self.svm.nmi_waits = saved.nmi_waits;
            if let Some(guest) = &saved.guest {
                self.prepare_nesting(&guest.controls, &guest.host);
                if guest.controls.intercepts(codes::PAUSE) {
                    self.enable_pause_checks();
                }
                self.svm.guest = Some(Box::new(guest.clone()));
            }
        }
    }

    pub(crate) fn check_svm(&self, saved: &SavedCpu) -> Result<(), InvalidState> {
        let refused = |register| Err(InvalidState::Register { register });
        let Some(SavedSvm { state: svm, .. }) = &saved.svm else {
            return Ok(());
        };
        if !self.cpuid.has_svm() {
            return refused("SVM state");
        }
        if svm.vm_cr & !super::VM_CR_KNOWN != 0 {
            return refused("VM_CR");
        }
        if svm.host_save & 0xfff != 0 || svm.host_save >> self.cpuid.processor().maxphyaddr != 0 {
            return refused("VM_HSAVE_PA");
        }
        let Some(guest) = &svm.guest else {
            return Ok(());
        };
        if !self.is_host(&guest.host) {
            return refused("host of a guest");
        }
        let nests = guest.controls.has_nested_paging();
        if saved.state.efer & EFER_SVME == 0
            || nests && guest.host.cr0 & CR0_PG == 0
            || self.vmcb(guest.vmcb).is_err()
            || !self.are_legal_controls(&guest.controls)
        {
            return refused("guest's VMCB");
        }
        Ok(())
    }

    /// The translations of other ASIDs, if this processor could have looked them up.
    pub(crate) fn check_worlds(
        &self,
        saved: &SavedCpu,
    ) -> Result<Vec<(InactiveAsid, Translations)>, InvalidState> {
        let (worlds, here) = match (&saved.svm, &saved.vmx) {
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
        let is_known = |(at, world): (usize, &SavedWorld)| {
            let mut before = worlds[..at].iter();
            world.asid >= ASIDS
                || world.asid == here
                || before.any(|other| other.asid == world.asid)
        };
        if worlds.len() >= WORLDS_MAX || worlds.iter().enumerate().any(is_known) {
            return Err(InvalidState::Order);
        }
        let checked = worlds.iter().map(|world| {
            if world.pcid > 0xfff {
                return Err(InvalidState::Order);
            }
            let translations = world
                .tlb
                .check(&self.ram, self.cpuid.address_bits(), world.pcid)?;
            let left = InactiveAsid {
                asid: world.asid,
                pcid: world.pcid,
                rights: world.rights,
            };
            Ok((left, translations))
        });
        checked.collect()
    }

    /// Whether `host` is a state in which VMRUN can have been executed.
    fn is_host(&self, host: &Host) -> bool {
        let is_long = host.efer & EFER_LMA != 0;
        let is_64_bit = is_long && host.segments[usize::from(CS)].has(LONG);
        host.cr0 & CR0_PE != 0
            && host.cr0 & !CR0_KNOWN == 0
            && host.cr4 & !self.cpuid.cr4_mask() == 0
            && host.efer & EFER_SVME != 0
            && host.efer & !self.known_efer() == 0
            && is_long == (host.efer & EFER_LME != 0 && host.cr0 & CR0_PG != 0)
            && (!is_long || host.cr4 & CR4_PAE != 0)
            && host.flags & !flags::DEFINED == flags::FIXED
            && host.flags & (flags::VM | flags::RF) == 0
            && (is_64_bit || host.rip >> 32 == 0)
            && is_pat(host.pat)
    }

    /// Whether an event that VMRUN injects is still to be delivered.
    pub(crate) fn has_injection(&self) -> bool {
        let guest = self.svm.guest.as_ref();
        guest.is_some_and(|guest| super::event::is_valid(guest.controls.injection))
            || self.has_vmx_injection()
    }
}
