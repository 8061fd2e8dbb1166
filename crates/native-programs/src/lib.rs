#![doc = include_str!("../README.md")]

mod check;
mod code_page;
mod context;
mod counters;
mod files;
mod huge_pages;
mod pace;
mod programs;
mod rests;
mod sensitive;
mod space;
mod trial;
mod ways;

pub use check::Checks;
pub use counters::{Counters, Error};
pub use files::MemoryFile;
pub use huge_pages::{HugePages, prepare_memory};
pub use programs::NativePrograms;
pub use user_stubs;
