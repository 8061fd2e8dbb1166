//! End-to-end tests that run the `fraud` and `live` binaries.

mod follow;
mod irregular;
#[cfg(feature = "kafka")]
mod kafka;
mod live;
mod payments;
