//! What this workspace's other crates need. It carries no promise, and may change in any release.

/// Frames on a stream: length, checksum and payload.
pub mod frame {
    pub use crate::frame::{FrameError, HEADER_BYTES, PAYLOAD_MAX, decode, first, push};
}
