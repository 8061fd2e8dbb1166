#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod clients;
mod disks;
mod error;
mod gdb;
mod guests;
mod lab;
mod pypi;
mod report;
mod run;
mod schedule;
mod search;

pub use clients::{Answer, Verdict};
pub use disks::BLOCK_SECTORS;
pub use error::{Error, ParseError, Result};
pub use gdb::Place;
pub use guests::{BEGINS, Guests, Software};
pub use lab::Lab;
pub use machine::virtual_lan;
pub use report::page;
pub use run::{Line, Run};
pub use schedule::{Schedule, Trouble, What};
pub use search::{Found, search};
