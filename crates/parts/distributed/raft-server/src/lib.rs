#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod applied_index;
#[cfg(feature = "authority")]
pub mod authority;
pub mod client;
pub mod data_dir;
mod error;
mod foreign_protocol;
pub mod frame;
pub mod identity;
pub mod incarnations;
pub mod key_value;
pub mod message;
pub mod names;
mod panics;
mod program;
pub mod protocol;
pub mod recover;
mod release;
pub mod server;
mod service;
pub mod state_machine;
pub mod store;
pub mod stream;
pub mod tls;

pub use error::Error;
pub use program::{Outcome, Program, Values};

/// The former name of [`data_dir`].
#[deprecated(since = "0.1.0", note = "renamed to `data_dir`")]
pub mod folder {
    pub use crate::data_dir::{Opened, flip_a_bit, open};
}

/// The former name of [`incarnations`].
#[deprecated(since = "0.1.0", note = "renamed to `incarnations`")]
pub mod lives {
    use crate::incarnations::{IncarnationHistory, IncarnationId, PeerView, RecordedIncarnation};

    // A re-export, because `use Standing::*` does not compile with a type alias.
    pub use crate::incarnations::DataDirState as Standing;

    /// The former name of [`IncarnationId`].
    #[deprecated(since = "0.1.0", note = "renamed to `incarnations::IncarnationId`")]
    pub type LifeId = IncarnationId;
    /// The former name of [`IncarnationHistory`].
    #[deprecated(
        since = "0.1.0",
        note = "renamed to `incarnations::IncarnationHistory`"
    )]
    pub type Past = IncarnationHistory;
    /// The former name of [`RecordedIncarnation`].
    #[deprecated(
        since = "0.1.0",
        note = "renamed to `incarnations::RecordedIncarnation`"
    )]
    pub type Recorded = RecordedIncarnation;
    /// The former name of [`PeerView`].
    #[deprecated(since = "0.1.0", note = "renamed to `incarnations::PeerView`")]
    pub type View = PeerView;
}
