//! Sources and sinks: their traits, the code that runs them in a task, and those that we provide.

#[cfg(feature = "files")]
pub(crate) mod files;
#[cfg(feature = "kafka")]
pub(crate) mod kafka;
#[cfg(feature = "files")]
pub mod lines;
pub(crate) mod listing_check;
pub(crate) mod output_state;
#[cfg(feature = "files")]
pub(crate) mod rolling_files;
pub(crate) mod sink;
pub(crate) mod source;
pub(crate) mod split_source;
#[cfg(feature = "tcp")]
pub(crate) mod tcp;
pub(crate) mod transactional;
