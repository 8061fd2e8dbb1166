//! Frames on a stream: length, checksum and payload.

pub use raft_node::frame::{FrameError, HEADER_BYTES, PAYLOAD_MAX, decode, first, push};
