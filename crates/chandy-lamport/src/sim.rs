//! A deterministic simulator for graphs of processes. It runs any protocol under arbitrary
//! interleavings, crashes and restores, and checks that each cut is consistent.
//!
//! ```
//! use chandy_lamport::{Schedule, sim};
//!
//! let outcome = sim::run_job(&Schedule::every(3), 7)?;
//! assert!(outcome.completed > 0);
//! # Ok::<(), sim::JobViolation>(())
//! ```

mod check;
mod explorer;
mod graph;
mod job;
mod program;
mod random;
mod world;

pub use check::Violation;
pub use explorer::{Exploration, explore};
pub use graph::{Graph, Link};
pub use job::{JobOutcome, JobViolation, run_job};
pub use program::{Item, Program, SequenceSet};
pub use random::{Outcome, Random, Schedule, run};
pub use world::{Part, Recording, Setup, Step, World};
