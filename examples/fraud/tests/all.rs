//! The programs as their users run them.

mod follow;
#[cfg(feature = "kafka")]
mod kafka;
mod live;
mod payments;
