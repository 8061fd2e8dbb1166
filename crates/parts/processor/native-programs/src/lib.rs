#![doc = include_str!("../README.md")]

mod backoff;
mod bursts;
mod check;
mod code_page;
mod context;
mod cost;
mod counters;
mod files;
mod host_clock;
mod huge_pages;
mod lazy_memory;
mod page_budget;
mod profiler;
mod programs;
mod round_trip;
mod scans;
mod sensitive;
mod space;
pub mod stubs;

pub use check::Checks;
pub use counters::{Counters, Error};
pub use files::MemoryFile;
pub use huge_pages::{HugePages, prepare_memory};
pub use lazy_memory::LazyMemory;
pub use programs::NativePrograms;
