#![doc = include_str!("../README.md")]

mod check;
mod code_page;
mod context;
mod counters;
mod features;
mod files;
mod host_number;
mod huge_pages;
mod pace;
mod programs;
mod rests;
mod saves;
mod space;
mod traps;
mod trial;
mod ways;

pub use check::Checks;
pub use counters::{Counters, Error};
pub use files::MemoryFile;
pub use huge_pages::{HugePages, prepare_memory};
pub use programs::NativePrograms;
pub use user_stubs;
