//! EPT: the extended page tables of VMX, which translate guest physical addresses (SDM 3C, 28.3).

pub(crate) mod context;
mod fault;
mod format;

pub use context::{Capabilities, Context};
pub use fault::{Fault, Qualification};
pub use format::{MemoryType, Rights, Translation};

use crate::nested::{Mapping, StageAccess};
use crate::walk as generic;
use crate::{Gpa, Observer, Paging, RegionHint, TableMemory, WalkError};
pub use crate::{probe, walk};
use format::{Ept, Request};

impl Paging for Context {
    type Input = Gpa;
    type Access = StageAccess;
    type Translation = Translation;
    type Fault = Fault;

    /// If the EPTP enables accessed and dirty flags, the walk sets the accessed flag in every entry
    /// that it uses. A write also sets the dirty flag in the leaf (SDM 28.3.5).
    #[inline]
    fn translate<M: TableMemory, O: Observer, const SET_FLAGS: bool>(
        &self,
        memory: &M,
        gpa: Gpa,
        access: StageAccess,
        observer: &mut O,
    ) -> Result<Translation, WalkError<Fault, M::Error>> {
        let request = Request::new(self, access);
        match self.levels() {
            4 => generic::walk::<Ept<4>, M, O, SET_FLAGS>(memory, self, gpa.0, request, observer),
            _ => generic::walk::<Ept<5>, M, O, SET_FLAGS>(memory, self, gpa.0, request, observer),
        }
    }

    #[inline(always)]
    fn glance<M: TableMemory, const SET_FLAGS: bool>(
        &self,
        memory: &M,
        hint: RegionHint,
        gpa: Gpa,
        access: StageAccess,
    ) -> Option<Translation> {
        let request = Request::new(self, access);
        if self.levels() == 4 {
            generic::walk_fast::<Ept<4>, M, SET_FLAGS>(memory, hint, self, gpa.0, request)
        } else {
            walk_fast_5_levels::<M, SET_FLAGS>(memory, hint, self, gpa, request)
        }
    }
}

/// The fast path for 5-level EPT. It is kept out of line so that it does not slow down 4-level
/// walks.
#[inline(never)]
fn walk_fast_5_levels<M: TableMemory, const SET_FLAGS: bool>(
    memory: &M,
    hint: RegionHint,
    context: &Context,
    gpa: Gpa,
    request: Request,
) -> Option<Translation> {
    generic::walk_fast::<Ept<5>, M, SET_FLAGS>(memory, hint, context, gpa.0, request)
}

impl From<Translation> for Mapping {
    #[inline(always)]
    fn from(translation: Translation) -> Self {
        Self {
            address: translation.address,
            inside_bits: translation.size as u8,
        }
    }
}
