//! What this workspace's other crates need. It carries no promise, and may change in any release.

pub use crate::driver::{ChangeError, Digest, Driver, Event, HealthMessage, Work};
pub use crate::release::{Release, Support, count_variants};

/// Frames on a stream: length, checksum and payload.
pub mod frame {
    pub use crate::frame::{FrameError, HEADER_BYTES, PAYLOAD_MAX, decode, first, push};
}
