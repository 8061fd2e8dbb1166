#![cfg_attr(all(feature = "linux", target_os = "linux"), doc = include_str!("../README.md"))]
#![cfg_attr(
    not(all(feature = "linux", target_os = "linux")),
    doc = "Moves a running guest to another host. The manual, README.md, is here with the feature `linux`."
)]
// Only `linux::sys` opts in to unsafe code.
#![cfg_attr(not(feature = "linux"), forbid(unsafe_code))]
#![deny(unsafe_code)]

mod codec;
mod config;
mod convergence;
mod destination;
#[cfg(all(feature = "disks", target_os = "linux"))]
pub mod disks;
mod error;
#[cfg(all(feature = "linux", target_os = "linux"))]
pub mod linux;
mod pages;
mod prepaging;
mod section;
mod source;
pub mod wire;

pub use codec::{
    BATCH_PAGES_MAX, Batch, BatchError, Body, DeltaCache, PageBatch, PageEncoder, PageError, Record,
};
pub use config::{Config, ConfigError, PostCopy};
pub use convergence::Round;
pub use destination::{
    Accepts, Destination, DestinationAction, DestinationEvent, DestinationPhase,
};
pub use error::{Failure, LinkError};
pub use pages::{PageRange, PageSet};
pub use prepaging::{Prepager, Prepaging};
pub use section::{Section, SectionError};
pub use source::{Source, SourceAction, SourceEvent, SourcePhase};
pub use wire::{Features, Layout, Message};
