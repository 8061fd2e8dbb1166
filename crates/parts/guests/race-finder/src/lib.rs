#![doc = include_str!("../README.md")]
#![warn(clippy::missing_errors_doc)]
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

pub use detectors::{Detectors, RunOutcome, Sleep};
pub use finding::{Certainty, Fault, Finding};
pub use kernel::{Kernel, KernelError};
pub use report::{
    Environment, Landmark, LandmarkCode, LandmarkError, PatchProblem, Report, SourceFile,
    SourceLine, Sources,
};
pub use search::{Delay, MinimalReproducer, Program, Reproducer, ScheduleOutcome, Search};
pub use shrink::shrink;
pub use symbols::{Location, Symbols};
pub use types::{Types, TypesError};
