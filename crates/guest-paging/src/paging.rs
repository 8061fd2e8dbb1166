//! The entry points [`walk`] and [`probe`], generic over the page-table format.

use crate::{Observer, RegionHint, TableMemory, WalkError};

/// A page-table format together with its control registers, such as
/// [`x86::Context`](crate::x86::Context).
///
/// Call [`walk`] or [`probe`] instead of using this trait's methods directly.
pub trait Paging {
    /// The type of address to translate.
    type Input;
    /// Describes the access whose permissions are checked.
    type Access;
    /// The result of a translation.
    type Translation;
    /// The fault raised when the page tables do not permit an access.
    type Fault;

    /// Translates `input`. Sets accessed and dirty flags if `SET_FLAGS` is true, and writes nothing
    /// otherwise.
    ///
    /// # Errors
    ///
    /// Fails for the same reasons as [`walk`].
    fn translate<M: TableMemory, O: Observer, const SET_FLAGS: bool>(
        &self,
        memory: &M,
        input: Self::Input,
        access: Self::Access,
        observer: &mut O,
    ) -> Result<Self::Translation, WalkError<Self::Fault, M::Error>>;

    /// An optional fast path for [`translate`](Self::translate). It can succeed if all entries are
    /// in the region `hint`, permit the access and need no flag update. If it returns `None`, the
    /// caller must fall back to `translate`.
    #[inline(always)]
    fn glance<M: TableMemory, const SET_FLAGS: bool>(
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

/// Translates `input` for `access` as the hardware would. Sets accessed and dirty flags if the
/// format supports them and the registers enable them.
///
/// Each attempt makes one load and at most one update per level. The walk restarts at most
/// [`RESTARTS_MAX`](crate::RESTARTS_MAX) times.
///
/// # Errors
///
/// Fails if the access faults or an entry is inaccessible. Returns [`WalkError::Contended`] if the
/// entries keep changing.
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

/// Translates `input` for `access` without writing anything. A debugger, which asks for no
/// particular access, uses [`AddressSpace`](crate::AddressSpace).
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
