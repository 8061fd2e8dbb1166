#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod accesses;
mod emulator;
mod error;
mod memory;
mod pages;
mod state;

pub use emulator::Emulator;
pub use error::{Error, Exception};
pub use memory::{Memory, MemoryError};
pub use pages::{Access, Pages, Translate};
pub use state::State;
pub use x86_dbt::vmm::Progress;
pub use x86_dbt::{Registers, Segment, Vector};
