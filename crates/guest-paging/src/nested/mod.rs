//! Nested walks: paging structures in memory that is itself translated.
//!
//! The lowest layer of a stack is the [`BackingMemory`]. Each [`Stage`] above it
//! translates the addresses of all layers above, and is a [`TableMemory`] whose entries are
//! accessed through it. So guest tables over EPT make a two-dimensional walk, and over EPT over EPT
//! a three-dimensional one. A stack with n, m, ... levels needs (n + 1)(m + 1)... - 1 references:
//! 24 for 4 and 4, 35 for 5 and 5.

mod composed;
mod control;
mod el2;
mod failure;
mod stage;
mod trace;
mod traced;

#[doc(hidden)]
pub use crate::compat::Ground;
pub use composed::{
    Composable, Composed, ComposedCounters, ComposedEpt, ComposedNpt, ComposedTables, Part,
};
pub use control::{
    ControlBlock, ControlBlocks, ControlCounters, Operation, STATE_WORDS, Shadowing,
};
pub use el2::{El2Access, El2Register, NestedSupport};
pub use failure::{Cause, Failure, StageFault};
pub use stage::{BackingMemory, Layer, Mapping, Purpose, Stage, StageAccess, Structures};
pub use trace::Trace;
pub use traced::Traced;

use crate::x86::{self, Attributes};
use crate::{Gpa, Observer, Paging, arm, probe as probe_guest, walk as walk_guest};

#[cfg(doc)]
use crate::TableMemory;

/// The guest's own paging, at the top of a stack: [`x86::Context`], or [`arm::Context`] for stage
/// 1.
pub trait GuestPaging: Paging<Access: Copy> {
    /// Returns the output address of a translation, and the access to it as seen by a stage.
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

/// The result of translating a guest virtual address through all dimensions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Nested<T = x86::Translation> {
    /// The translation by the guest's own tables.
    pub guest: T,
    /// The address in the backing memory, the lowest layer of the stack.
    pub address: Gpa,
}

/// The result of a nested walk of `C` over `L`.
pub type Walked<C, L> = Result<Nested<<C as Paging>::Translation>, Failure<<L as Layer>::Bottom>>;

/// Translates `input` for `access` through the guest's tables and then through every stage of
/// `stack`, like the processor, and sets the accessed and dirty flags of each dimension.
///
/// `observer` is notified of the guest's own entries; each stage has its own observer. Setting a
/// flag is a second reference, whose address is translated again here, while a processor remembers
/// that translation.
///
/// # Errors
///
/// Returns the first failure in the order of the references, with its dimension.
#[inline]
pub fn walk<L: Layer, C: GuestPaging, O: Observer>(
    stack: &L,
    context: &C,
    input: C::Input,
    access: C::Access,
    observer: &mut O,
) -> Walked<C, L>
where
    Cause<L::Bottom>: From<C::Fault>,
{
    let guest = walk_guest(stack, context, input, access, observer);
    finish::<L, C>(stack, guest.map_err(Failure::of_guest_walk)?, access)
}

/// Like [`walk`], but does not write to the guest's tables. To prevent all writes, the stages must
/// have been created with [`Stage::probing`].
///
/// # Errors
///
/// Like [`walk`].
#[inline]
pub fn probe<L: Layer, C: GuestPaging, O: Observer>(
    stack: &L,
    context: &C,
    input: C::Input,
    access: C::Access,
    observer: &mut O,
) -> Walked<C, L>
where
    Cause<L::Bottom>: From<C::Fault>,
{
    let guest = probe_guest(stack, context, input, access, observer);
    finish::<L, C>(stack, guest.map_err(Failure::of_guest_walk)?, access)
}

#[inline(always)]
fn finish<L: Layer, C: GuestPaging>(
    stack: &L,
    guest: C::Translation,
    access: C::Access,
) -> Walked<C, L> {
    let (gpa, access) = C::to_stage(&guest, access);
    let address = stack.descend(gpa, access)?;
    Ok(Nested { guest, address })
}
