//! Servers that boot once and then resume from a snapshot, in milliseconds.

pub mod measure;

pub use crate::process::save;
pub use linux_guests::unikernel::restore as run;
