#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;
#[cfg(any(
    feature = "sim",
    feature = "directory",
    feature = "fjall",
    feature = "object-store",
    test
))]
extern crate std;

mod aligned;
mod compat;
mod coordinator;
mod cut;
#[cfg(feature = "directory")]
mod directory;
mod error;
pub mod frame;
mod key_group;
mod lai_yang;
mod manifest;
mod mutation;
mod name;
#[cfg(feature = "object-store")]
mod objects;
mod options;
mod process;
mod process_io;
mod recovery;
pub mod savepoint;
pub mod schema;
#[cfg(feature = "sim")]
pub mod sim;
mod state;
mod storage;
mod unaligned;
mod wire;

#[doc(hidden)]
pub use compat::{Place, Wire};
pub use coordinator::{Action, Coordinator, Event, Schedule};
#[cfg(feature = "directory")]
pub use directory::Directory;
pub use error::{ShapeError, StepError};
pub use key_group::KeyGroups;
pub use manifest::{File, Manifest, ManifestError, NAME_MAX, Part, Task};
#[cfg(feature = "mutation")]
pub use mutation::Mutation;
#[cfg(feature = "object-store")]
pub use object_store;
#[cfg(feature = "object-store")]
pub use objects::Objects;
pub use options::{Options, Protocol};
pub use process::{Edge, Process};
pub use process_io::{Input, Output};
pub use recovery::{PlanError, Recovered, Restore, Unusable, plan, recover};
pub use state::{Keyed, StateError, Written, stable_hash, upgrade_state_file};
#[cfg(feature = "fjall")]
pub use state::{KeyedTree, TreeError, TreeFiles, Trees};
pub use storage::{MemoryStorage, Storage, StorageLock};
pub use wire::{Channel, ChannelEnd, Envelope, Marker, SnapshotId, Time};
