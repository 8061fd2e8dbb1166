//! NPT: the nested page tables of SVM (APM volume 2, 15.25).
//!
//! Nested page tables use the host's paging format: 32-bit, PAE, 4-level or 5-level. Every access
//! counts as a user-mode access. Every access to a guest page table also counts as a write (APM
//! 15.25.5).

use crate::nested::{Mapping, Purpose, StageAccess};
use crate::x86::spec::{CR0_PG, CR4_PKE, CR4_PKS};
use crate::x86::{
    self, Access, AccessKind, ErrorCode, PageFault, PagingMode, Privilege, Processor, Registers,
    Translation,
};
use crate::{Gpa, Gva, Observer, Paging, RegionHint, RegisterError, TableMemory, WalkError};
pub use crate::{probe, walk};

pub(crate) const WITHOUT_PAGING: RegisterError =
    RegisterError::Contradiction("nested paging and a host whose CR0.PG is clear");

/// The nested page table root and the host's paging mode, decoded for [`walk`] and [`probe`].
#[derive(Clone, Debug)]
pub struct Context(x86::Context);

impl Context {
    /// Creates a context. `registers` holds the host's CR0, CR4 and EFER, with `nCR3` in its `cr3`
    /// field. Protection keys do not apply to guest physical addresses.
    ///
    /// # Errors
    ///
    /// Fails if CR0.PG is clear. On hardware, that makes VMRUN fail.
    ///
    /// # Panics
    ///
    /// Panics if MAXPHYADDR is not in `32..=52`.
    pub fn new(processor: &Processor, registers: &Registers) -> Result<Self, RegisterError> {
        if registers.cr0 & CR0_PG == 0 {
            return Err(WITHOUT_PAGING);
        }
        let registers = Registers {
            cr4: registers.cr4 & !(CR4_PKE | CR4_PKS),
            ..*registers
        };
        Ok(Self(x86::Context::new(processor, &registers)))
    }

    /// Returns the format of the nested page tables.
    pub fn mode(&self) -> PagingMode {
        self.0.mode()
    }

    /// Returns whether an existing translation permits an access of this kind. Use this to check a
    /// TLB hit.
    pub fn permits(&self, translation: &Translation, kind: AccessKind) -> bool {
        let as_user = Access::new(kind, Privilege::User);
        self.0.permits(translation, as_user)
    }

    /// Returns the number of guest physical address bits that the structures translate.
    fn width(&self) -> u8 {
        match self.0.mode() {
            PagingMode::Off | PagingMode::Legacy | PagingMode::Pae => 32,
            PagingMode::FourLevel => 48,
            PagingMode::FiveLevel => 57,
        }
    }
}

/// The #VMEXIT(NPF) for an access that the nested page tables do not permit (APM 15.25.6).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[error("nested page fault at {exit_info_2}, EXITINFO1 {:#x}", .exit_info_1.bits())]
pub struct NestedPageFault {
    /// The fault's error code (EXITINFO1).
    pub exit_info_1: ExitInfo1,
    /// The guest physical address passed to the walk.
    pub exit_info_2: Gpa,
}

bitflags::bitflags! {
    /// EXITINFO1 of #VMEXIT(NPF).
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub struct ExitInfo1: u64 {
        /// P: the nested entries were present.
        const PRESENT = 1 << 0;
        /// RW: the access was a write. Every access to a guest page table counts as a write.
        const WRITE = 1 << 1;
        /// US: always set, since every access counts as a user-mode access.
        const USER = 1 << 2;
        /// RSV: a nested entry sets a reserved bit.
        const RESERVED = 1 << 3;
        /// ID: the access was an instruction fetch.
        const FETCH = 1 << 4;
        /// The fault is at the final guest physical address.
        const FINAL_ADDRESS = 1 << 32;
        /// The fault occurred while translating the address of a guest page table.
        const GUEST_TABLE = 1 << 33;
    }
}

impl Paging for Context {
    type Input = Gpa;
    type Access = StageAccess;
    type Translation = Translation;
    type Fault = NestedPageFault;

    /// An address that is too wide for the paging mode causes a not-present fault.
    #[inline]
    fn translate<M: TableMemory, O: Observer, const SET_FLAGS: bool>(
        &self,
        memory: &M,
        gpa: Gpa,
        access: StageAccess,
        observer: &mut O,
    ) -> Result<Translation, WalkError<NestedPageFault, M::Error>> {
        let as_user = user_access(access);
        if gpa.0 >> self.width() != 0 {
            return Err(WalkError::Fault(address_width_fault(gpa, access, as_user)));
        }
        self.0
            .walk_low_bits::<M, O, SET_FLAGS>(memory, gpa.0, as_user, observer)
            .map_err(|error| error.map_fault(|fault| nested_page_fault(gpa, access, fault)))
    }

    #[inline(always)]
    fn glance<M: TableMemory, const SET_FLAGS: bool>(
        &self,
        memory: &M,
        hint: RegionHint,
        gpa: Gpa,
        access: StageAccess,
    ) -> Option<Translation> {
        if gpa.0 >> self.width() != 0 {
            return None;
        }
        self.0
            .glance_low_bits::<M, SET_FLAGS>(memory, hint, gpa.0, user_access(access))
    }
}

fn user_access(access: StageAccess) -> Access {
    let kind = match access.purpose {
        // Accesses to guest page tables always count as writes (APM 15.25.5).
        Purpose::Table => AccessKind::Write,
        Purpose::Translated | Purpose::Physical => access.kind,
    };
    Access::new(kind, Privilege::User)
}

fn address_width_fault(gpa: Gpa, access: StageAccess, as_user: Access) -> NestedPageFault {
    let mut error_code = ErrorCode::USER;
    error_code.set(ErrorCode::WRITE, as_user.kind == AccessKind::Write);
    error_code.set(ErrorCode::FETCH, as_user.kind == AccessKind::Fetch);
    let cr2 = Gva(gpa.0);
    nested_page_fault(gpa, access, PageFault { error_code, cr2 })
}

fn nested_page_fault(gpa: Gpa, access: StageAccess, fault: PageFault) -> NestedPageFault {
    let purpose = match access.purpose {
        Purpose::Table => ExitInfo1::GUEST_TABLE,
        Purpose::Translated | Purpose::Physical => ExitInfo1::FINAL_ADDRESS,
    };
    NestedPageFault {
        exit_info_1: ExitInfo1::from_bits_truncate(u64::from(fault.error_code.bits())) | purpose,
        exit_info_2: gpa,
    }
}

impl From<Translation> for Mapping {
    #[inline(always)]
    fn from(translation: Translation) -> Self {
        Self {
            address: translation.gpa,
            inside_bits: translation.size as u8,
        }
    }
}
