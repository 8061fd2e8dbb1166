#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod clients;
mod cluster;
mod disks;
mod error;
mod gdb;
mod guests;
mod pypi;
mod report;
mod run;
mod schedule;
mod search;

pub use clients::{ClientOperation, Verdict};
pub use cluster::Cluster;
pub use disks::BLOCK_SECTORS;
pub use error::{Error, ParseError, Result};
pub use gdb::GdbStop;
pub use guests::{BEGIN_MARKER, Guests, Software};
pub use machine::cluster::virtual_lan;
pub use report::html_report;
pub use run::{LogLine, Run};
pub use schedule::{NodeFault, Schedule, ScheduledFault};
pub use search::{Scenario, search};
