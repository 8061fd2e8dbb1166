//! The error for expected guest output that never appeared.

use std::fmt;
use std::time::Duration;

use pc_board::Outcome;

use crate::stop::Stop;

/// The guest stopped or timed out before printing the expected text.
#[derive(Debug, thiserror::Error)]
#[error("{reason} before it printed {wanted:?}; its last lines:\n{output}")]
pub struct Unfinished {
    /// The expected text.
    pub wanted: String,
    /// Why the wait ended.
    pub reason: Reason,
    /// The last lines that the guest printed, and why the engine failed, if it did.
    pub output: String,
}

/// Why a wait for guest output failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reason {
    /// The guest has ended.
    Ended(Stop),
    /// The time limit expired.
    TimeLimit(Duration),
    /// The engine failed; see [`Machine::failure`](crate::Machine::failure).
    Failed,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TimeLimit(limit) => write!(f, "the guest ran for {} s", limit.as_secs_f32()),
            Self::Failed => f.write_str("the engine failed"),
            Self::Ended(stop) => f.write_str(&match stop {
                Stop::Outcome(Outcome::PowerOff) => "the guest powered off".to_owned(),
                Stop::Outcome(Outcome::Reset) => "the guest reset the machine".to_owned(),
                Stop::Outcome(Outcome::Sleep(state)) => {
                    format!("the guest went to sleep (SLP_TYP {state})")
                }
                Stop::Outcome(Outcome::DebugExit(code)) => {
                    format!("the guest ended with code {code}")
                }
                Stop::Shutdown => "the processor shut down (a triple fault)".to_owned(),
                Stop::Halted => "the guest halted for good".to_owned(),
                Stop::TimeLimit => "the time was up".to_owned(),
            }),
        }
    }
}
