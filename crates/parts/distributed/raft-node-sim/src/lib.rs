#![doc = include_str!("../README.md")]

mod check;
pub mod cluster;
mod mistake;
mod sandbox;

pub use check::{Check, Random};
pub use mistake::{Failure, Mistake};
