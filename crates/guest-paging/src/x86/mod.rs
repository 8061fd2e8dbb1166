//! The x86 formats: 32-bit, PAE, 4-level and 5-level paging.
//!
//! Section numbers refer to the Intel SDM, volume 3A, and the AMD APM, volume 2.

mod access;
mod context;
mod control_registers;
mod fault;
mod legacy;
pub(crate) mod long_mode;
mod pae;
mod permission;
pub mod spec;
mod translation;

pub use access::{Access, AccessKind, Privilege};
pub use context::{Context, PagingMode, Pdptes, Processor, Registers, Vendor};
pub(crate) use context::{EntryFormat, is_sign_extended};
pub use control_registers::{ControlRegisters, Efer};
pub use fault::{ErrorCode, PageFault};
pub use translation::{Attributes, PageSize, Translation};

use crate::walk as generic;
use crate::{Gva, Observer, Paging, RegionHint, TableMemory, WalkError};
pub use crate::{probe, walk};
use legacy::Legacy;
use long_mode::LongMode;
pub use pae::{PdpteError, load_pdptes};

use pae::Pae;

/// A non-leaf entry is marked as accessed when the walk passes through it, even if a later entry
/// faults. The leaf's accessed and dirty flags are only set once the permission check has passed
/// (SDM 4.8, and the footnote to #PF in 6.15).
///
/// In 4-level and 5-level paging, an address that is not canonical fails before any entry is read.
/// In the other modes, addresses wrap around at 4 GiB.
impl Paging for Context {
    type Input = Gva;
    type Access = Access;
    type Translation = Translation;
    type Fault = PageFault;

    /// Only 4-level paging is inlined. The other modes are handled out of line to keep this common
    /// case fast.
    #[inline(always)]
    fn translate<M: TableMemory, O: Observer, const SET_FLAGS: bool>(
        &self,
        memory: &M,
        gva: Gva,
        access: Access,
        observer: &mut O,
    ) -> Result<Translation, WalkError<PageFault, M::Error>> {
        if self.is_canonical_in_four_levels(gva) {
            generic::walk::<LongMode<4>, M, O, SET_FLAGS>(memory, self, gva.0, access, observer)
        } else if self.is_canonical(gva) {
            walk_in_other_mode::<M::Error, SET_FLAGS>(memory, self, gva.0, access, observer)
        } else {
            Err(WalkError::NonCanonical)
        }
    }

    /// The fast path exists only for 4-level paging.
    #[inline(always)]
    fn glance<M: TableMemory, const SET_FLAGS: bool>(
        &self,
        memory: &M,
        hint: RegionHint,
        gva: Gva,
        access: Access,
    ) -> Option<Translation> {
        if self.is_canonical_in_four_levels(gva) {
            generic::walk_fast::<LongMode<4>, M, SET_FLAGS>(memory, hint, self, gva.0, access)
        } else {
            None
        }
    }
}

/// Nested page tables translate physical addresses, which have no canonical form. These methods
/// ignore the bits that index no table.
impl Context {
    #[inline(always)]
    pub(crate) fn walk_low_bits<M: TableMemory, O: Observer, const SET_FLAGS: bool>(
        &self,
        memory: &M,
        input: u64,
        access: Access,
        observer: &mut O,
    ) -> Result<Translation, WalkError<PageFault, M::Error>> {
        if self.mode() == PagingMode::FourLevel {
            generic::walk::<LongMode<4>, M, O, SET_FLAGS>(memory, self, input, access, observer)
        } else {
            walk_in_other_mode::<M::Error, SET_FLAGS>(memory, self, input, access, observer)
        }
    }

    #[inline(always)]
    pub(crate) fn glance_low_bits<M: TableMemory, const SET_FLAGS: bool>(
        &self,
        memory: &M,
        hint: RegionHint,
        input: u64,
        access: Access,
    ) -> Option<Translation> {
        if self.mode() == PagingMode::FourLevel {
            generic::walk_fast::<LongMode<4>, M, SET_FLAGS>(memory, hint, self, input, access)
        } else {
            None
        }
    }
}

/// Like [`walk`] in 4-level and 5-level paging, but begins at an entry below the root.
pub(crate) fn walk_from<M: TableMemory, O: Observer>(
    memory: &M,
    context: &Context,
    gva: Gva,
    access: Access,
    observer: &mut O,
    start: generic::Start<u64>,
) -> Result<Translation, WalkError<PageFault, M::Error>> {
    // Below the root, 4-level and 5-level paging are identical, so one format serves both.
    let start = Some(start);
    generic::walk_from::<LongMode<5>, M, O, true>(memory, context, gva.0, access, observer, start)
}

/// Walks the tables in any mode other than 4-level paging. These modes are rare, so this uses trait
/// objects to avoid compiling three more walkers for every memory and observer type.
#[inline(never)]
fn walk_in_other_mode<E, const SET_FLAGS: bool>(
    memory: &dyn TableMemory<Error = E>,
    context: &Context,
    gva: u64,
    access: Access,
    mut observer: &mut dyn Observer,
) -> Result<Translation, WalkError<PageFault, E>> {
    let memory = &memory;
    let observer = &mut observer;
    match context.mode() {
        PagingMode::Off => Ok(Translation::identity(gva)),
        PagingMode::Legacy => {
            generic::walk::<Legacy, _, _, SET_FLAGS>(memory, context, gva, access, observer)
        }
        PagingMode::Pae => {
            generic::walk::<Pae, _, _, SET_FLAGS>(memory, context, gva, access, observer)
        }
        PagingMode::FourLevel => unreachable!("the caller walks four levels itself"),
        PagingMode::FiveLevel => {
            generic::walk::<LongMode<5>, _, _, SET_FLAGS>(memory, context, gva, access, observer)
        }
    }
}
