//! The programs as their users run them.

mod follow;
mod irregular;
#[cfg(feature = "kafka")]
mod kafka;
mod live;
mod payments;
