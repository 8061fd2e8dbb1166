#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod access_pairs;
mod bounds;
mod detectors;
mod finding;
mod freed;
mod instructions;
mod kernel;
mod names;
mod registers;
mod report;
mod search;
mod shrink;
mod stack;
mod symbols;
mod tasks;
mod types;

pub use detectors::{Detectors, Ran, Sleep};
pub use finding::{Certainty, Fault, Finding};
pub use kernel::{Kernel, KernelError};
pub use report::{
    Code, Landmark, LandmarkError, Missing, Report, Setting, SourceFile, SourceLine, Sources,
};
pub use search::{Delay, Found, Next, Program, Search, Shrunk};
pub use shrink::shrink;
pub use symbols::{Place, Symbols};
pub use types::{Types, TypesError};
