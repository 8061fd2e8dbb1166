//! The former name of [`driver_fuzzing`]. New programs use that crate.

pub use driver_fuzzing::{Fault, Target, plant};
