//! Nested page walks, in which the addresses of the page tables must themselves be translated.
//!
//! A nested walk runs on a stack of layers with [`BackingMemory`] at the bottom. Each [`Stage`]
//! translates the addresses that the layer above it uses. A stage implements [`TableMemory`], so
//! the layer above reads its page tables through the stage.
//!
//! Each set of page tables is one *dimension* of the walk. Guest tables on top of EPT make a
//! two-dimensional walk, and a second EPT makes it three-dimensional. With n, m, ... levels in the
//! dimensions, a walk needs `(n + 1)(m + 1)... - 1` memory references. That is 24 for two 4-level
//! dimensions, and 35 for two 5-level dimensions.
//!
//! Step 5 of the crate's guide has an example.

mod composed;
mod failure;
mod stage;
mod trace;
mod traced;

pub use composed::{
    Composable, Composed, ComposedCounters, ComposedEpt, ComposedNpt, ComposedTables, StageLeaf,
};
pub use failure::{Cause, Failure, StageFault};
pub use stage::{BackingMemory, Layer, Mapping, Purpose, Stage, StageAccess, Structures};
pub use trace::Trace;
pub use traced::Traced;

use crate::x86::{self, Attributes};
use crate::{Gpa, Observer, Paging, arm, probe as probe_guest, walk as walk_guest};

#[cfg(doc)]
use crate::TableMemory;

/// The guest's own page tables in a nested walk. Implemented by [`x86::Context`], and by
/// [`arm::Context`] for stage 1.
pub trait GuestPaging: Paging<Access: Copy> {
    /// Converts a guest translation into the address and access that the next stage must translate.
    fn to_stage(translation: &Self::Translation, access: Self::Access) -> (Gpa, StageAccess);
}

impl GuestPaging for x86::Context {
    #[inline(always)]
    fn to_stage(guest: &x86::Translation, access: x86::Access) -> (Gpa, StageAccess) {
        let access = StageAccess {
            kind: access.kind,
            purpose: Purpose::Translated,
            user_address: guest.attributes.contains(Attributes::USER),
        };
        (guest.gpa, access)
    }
}

impl GuestPaging for arm::Context {
    fn to_stage(guest: &arm::Translation, access: arm::Access) -> (Gpa, StageAccess) {
        let access = StageAccess {
            kind: access.kind,
            purpose: Purpose::Translated,
            user_address: access.el0,
        };
        (guest.address, access)
    }
}

/// The result of translating a guest virtual address through the guest's tables and all lower
/// stages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Nested<T = x86::Translation> {
    /// The translation by the guest's own tables.
    pub guest: T,
    /// The address in the backing memory, the lowest layer of the stack.
    pub address: Gpa,
}

/// The result of a nested walk with guest paging `C` on top of layer `L`.
pub type WalkResult<C, L> =
    Result<Nested<<C as Paging>::Translation>, Failure<<L as Layer>::Bottom>>;

/// Translates `input` through the guest's tables and then through every stage of `stack`, as the
/// processor would for `access`. Sets accessed and dirty flags in each set of tables.
///
/// `observer` sees the guest's own entries; each stage has its own observer. Unlike a processor,
/// this walk translates an entry's address a second time when it updates the entry's flags.
///
/// # Errors
///
/// Returns the first failure that the walk encounters, and the stage at which it occurred.
#[inline]
pub fn walk<L: Layer, C: GuestPaging, O: Observer>(
    stack: &L,
    context: &C,
    input: C::Input,
    access: C::Access,
    observer: &mut O,
) -> WalkResult<C, L>
where
    Cause<L::Bottom>: From<C::Fault>,
{
    let guest = walk_guest(stack, context, input, access, observer);
    finish::<L, C>(stack, guest.map_err(Failure::from_guest_error)?, access)
}

/// Like [`walk`], but does not write to the guest's tables. To prevent all writes, the stages must
/// have been created with [`Stage::probing`].
///
/// # Errors
///
/// Fails for the same reasons as [`walk`].
#[inline]
pub fn probe<L: Layer, C: GuestPaging, O: Observer>(
    stack: &L,
    context: &C,
    input: C::Input,
    access: C::Access,
    observer: &mut O,
) -> WalkResult<C, L>
where
    Cause<L::Bottom>: From<C::Fault>,
{
    let guest = probe_guest(stack, context, input, access, observer);
    finish::<L, C>(stack, guest.map_err(Failure::from_guest_error)?, access)
}

#[inline(always)]
fn finish<L: Layer, C: GuestPaging>(
    stack: &L,
    guest: C::Translation,
    access: C::Access,
) -> WalkResult<C, L> {
    let (gpa, access) = C::to_stage(&guest, access);
    let address = stack.descend(gpa, access)?;
    Ok(Nested { guest, address })
}
