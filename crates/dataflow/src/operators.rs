//! The operators between a source and a sink.

pub(crate) mod chain;
pub(crate) mod cycle_time;
pub(crate) mod event_time;
pub(crate) mod join;
pub(crate) mod keyed;
pub(crate) mod router;
pub(crate) mod sessions;
pub mod skew;
pub(crate) mod stream_time;
pub(crate) mod time_check;
pub(crate) mod timers;
pub(crate) mod window;
