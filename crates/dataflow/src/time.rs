//! Event time as values: the times of splits, the options for deriving them, and watermarks.

pub(crate) mod split;
pub(crate) mod timing;
pub(crate) mod watermarks;

/// A timestamp or duration. The program chooses the unit of event time, and the runtime chooses the
/// unit of processing time.
pub type Time = u64;

/// The watermark of an idle channel, for which receivers do not wait.
pub(crate) const IDLE: Time = Time::MAX - 1;
