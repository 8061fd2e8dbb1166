//! The code generator, which translates guest instructions to relocatable host code.
//!
//! This module needs neither a `Cpu` nor guest memory, so it can be tested in isolation. It depends
//! only on [`GuestCode`](guest_code::GuestCode) and the frame's [`layout`](crate::memory::layout).
//! Start reading at [`lower`].
//!
//! Comments refer to the numbered invariants of `doc/invariants.md`.

mod access;
mod bits;
mod classify;
mod clock;
pub(crate) mod cluster;
mod cold;
mod divide;
pub(crate) mod emit;
pub(crate) mod entry_check;
mod flags;
mod forms;
pub(crate) mod guest_code;
pub(crate) mod hooks;
pub(crate) mod inline_call;
mod interpret;
mod lazy_flags;
pub(crate) mod lower;
pub(crate) mod lowered;
mod operands;
mod passthrough;
pub(crate) mod pin;
pub(crate) mod register_swap;
mod ring;
mod rm_operand;
mod segments;
mod shared_check;
pub(crate) mod site;
mod split;
mod stack;
mod string;
mod system;
pub(crate) mod template;
#[cfg(test)]
mod tests;
mod transfer;
pub(crate) mod translation_key;
pub(crate) mod treatment;
pub(crate) mod undefined;
pub(crate) mod unit;
mod values;
mod vex;
mod written;

/// A per-instruction vector that needs no allocation for most units.
type PerOp<T> = smallvec::SmallVec<T, 24>;
/// A list that seldom has more than one value, such as the checks of an instruction.
type ShortVec<T> = smallvec::SmallVec<T, 1>;
