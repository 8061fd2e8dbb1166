#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![no_std]
#![warn(clippy::missing_errors_doc)]
#![forbid(unsafe_code)]

extern crate alloc;
#[cfg(any(
    feature = "sim",
    feature = "directory",
    feature = "fjall",
    feature = "object-store",
    feature = "tcp",
    test
))]
extern crate std;

mod aligned;
mod coordinator;
mod cut;
mod envelope;
pub mod error;
mod frame;
mod key_group;
mod lai_yang;
pub mod manifest;
#[cfg(feature = "mutation")]
pub mod mutation;
mod name;
mod options;
mod process;
mod process_io;
pub mod recovery;
mod rules;
pub mod savepoint;
pub mod schema;
#[cfg(feature = "sim")]
pub mod sim;
pub mod state;
pub mod storage;
#[cfg(feature = "tcp")]
pub mod tcp;
mod unaligned;

pub use coordinator::{Action, Coordinator, Event};
pub use envelope::{Channel, ChannelEnd, Envelope, Marker, SnapshotId, Time};
pub use key_group::KeyGroups;
#[doc(inline)]
pub use manifest::Manifest;
#[cfg(feature = "object-store")]
pub use object_store;
pub use options::{Options, Protocol, Schedule};
pub use process::{Edge, Process};
pub use process_io::{Input, Output};
#[doc(inline)]
pub use recovery::recover;
#[doc(inline)]
pub use state::Keyed;
#[cfg(feature = "fjall")]
#[doc(inline)]
pub use state::{KeyedTree, Trees};
#[cfg(feature = "directory")]
#[doc(inline)]
pub use storage::Directory;
#[doc(inline)]
pub use storage::{MemoryStorage, Storage};

/// What only softmetal's own crates need. It carries no promise, and may change in any release.
#[doc(hidden)]
pub mod internal {
    /// The frames in which envelopes cross a byte stream.
    pub mod frame {
        pub use crate::frame::*;
    }
}
