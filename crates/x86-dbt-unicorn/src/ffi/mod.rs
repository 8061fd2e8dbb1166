//! The exported functions. They check pointers and catch panics.
//!
//! Stable Rust cannot define variadic functions. The System V ABI for x86-64 passes variadic
//! integers like named ones, so they are declared as parameters that may be uninitialized.
#![expect(
    clippy::missing_safety_doc,
    reason = "the crate's documentation has the one contract"
)]

pub(crate) mod context;
pub(crate) mod control;
pub(crate) mod engine;
pub(crate) mod memory;
pub(crate) mod registers;

use std::mem::MaybeUninit;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::ptr::NonNull;

use crate::engine::{Active, Engine};
use crate::status::{Result, Status, require};

/// A pointer to an engine that has not been closed, or null.
pub type Handle = Option<&'static Engine>;
/// A pointer that receives a result, or null.
pub type Out<'a, T> = Option<&'a mut MaybeUninit<T>>;

#[inline]
fn guard(function: impl FnOnce() -> Result) -> Status {
    match catch_unwind(AssertUnwindSafe(function)) {
        Ok(Ok(())) => Status::Ok,
        Ok(Err(error)) => error,
        Err(_) => Status::Resource,
    }
}

#[inline]
fn enter(uc: Handle, function: impl FnOnce(&mut Active<'_, '_>) -> Result) -> Status {
    guard(|| uc.ok_or(Status::Handle)?.enter(function))
}

/// Stores the result of `function`, which is not called if `out` is null.
fn output<T>(out: Out<'_, T>, function: impl FnOnce() -> Result<T>) -> Result {
    out.ok_or(Status::Argument)?.write(function()?);
    Ok(())
}

/// Checks the pointer to an array. It may be null if the array is empty.
#[inline]
fn array<T>(pointer: *const T, length: usize) -> Result<NonNull<[T]>> {
    let start = match length {
        0 => NonNull::dangling(),
        _ => NonNull::new(pointer.cast_mut()).ok_or(Status::Argument)?,
    };
    let fits = length <= isize::MAX as usize / size_of::<T>();
    require(fits && start.is_aligned(), Status::Argument)?;
    Ok(NonNull::slice_from_raw_parts(start, length))
}

/// Moves `items` to memory that `uc_free` releases. Returns null if there are none.
fn allocate<T>(items: Vec<T>) -> Result<*mut T> {
    if items.is_empty() {
        return Ok(std::ptr::null_mut());
    }
    // SAFETY: `calloc` accepts any sizes.
    let memory = unsafe { libc::calloc(items.len(), size_of::<T>()) }.cast::<T>();
    require(!memory.is_null(), Status::NoMemory)?;
    for (index, item) in items.into_iter().enumerate() {
        // SAFETY: the allocation has room for all items, and is aligned for any C type.
        unsafe { memory.wrapping_add(index).write(item) };
    }
    Ok(memory)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registers::Width;

    #[test]
    fn a_panic_becomes_an_error_and_disables_the_engine() {
        // SAFETY: the engine is never closed.
        let uc = unsafe { Engine::open(Width::Bits64).unwrap().as_ref() };
        assert_eq!(enter(uc, |_| panic!("a bug")), Status::Resource);
        assert_eq!(enter(uc, |_| Ok(())), Status::Handle);
    }
}
