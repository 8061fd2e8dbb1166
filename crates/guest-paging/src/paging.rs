//! The two kinds of walks, for every format.

use crate::{Observer, RegionHint, TableMemory, WalkError};

/// Everything a walk of one format's paging structures needs besides memory: the registers, with
/// precomputed values.
///
/// For use by [`walk`] and [`probe`]; call those instead.
pub trait Paging {
    /// The addresses that the structures translate.
    type Input;
    /// An access to an address.
    type Access;
    /// The result of a translation.
    type Translation;
    /// The result for an access that the structures do not permit.
    type Fault;

    /// Translates `input`. Accessed and dirty flags are set if `MARKING`, otherwise nothing is
    /// written.
    ///
    /// # Errors
    ///
    /// Like [`walk`].
    fn translate<M: TableMemory, O: Observer, const MARKING: bool>(
        &self,
        memory: &M,
        input: Self::Input,
        access: Self::Access,
        observer: &mut O,
    ) -> Result<Self::Translation, WalkError<Self::Fault, M::Error>>;

    /// Fast translation of `input`, if all entries are in `hint`, permit the access and need no
    /// flag update. `None` is inconclusive.
    #[inline(always)]
    fn glance<M: TableMemory, const MARKING: bool>(
        &self,
        memory: &M,
        hint: RegionHint,
        input: Self::Input,
        access: Self::Access,
    ) -> Option<Self::Translation> {
        let _ = (memory, hint, input, access);
        None
    }
}

/// Translates `input` for `access` like the hardware, and sets the accessed and dirty flags that
/// the format has and the registers enable.
///
/// Makes one load per level and at most as many updates; restarts at most
/// [`RESTARTS_MAX`](crate::RESTARTS_MAX) times.
///
/// # Errors
///
/// Returns the fault to deliver, the entry that is inaccessible, or [`WalkError::Contended`].
#[inline]
pub fn walk<C: Paging, M: TableMemory, O: Observer>(
    memory: &M,
    context: &C,
    input: C::Input,
    access: C::Access,
    observer: &mut O,
) -> Result<C::Translation, WalkError<C::Fault, M::Error>> {
    context.translate::<M, O, true>(memory, input, access, observer)
}

/// Translates `input` for `access` without writing anything, for debuggers and prefetching.
///
/// # Errors
///
/// Like [`walk`], except that [`WalkError::Contended`] cannot occur.
#[inline]
pub fn probe<C: Paging, M: TableMemory, O: Observer>(
    memory: &M,
    context: &C,
    input: C::Input,
    access: C::Access,
    observer: &mut O,
) -> Result<C::Translation, WalkError<C::Fault, M::Error>> {
    context.translate::<M, O, false>(memory, input, access, observer)
}
