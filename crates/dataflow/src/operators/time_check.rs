//! Checks of event time that depend on what the sources and the functions of a job do in a run.

use std::collections::BTreeSet;
use std::io;

use crate::body::ports::Ports;
use crate::input::Inputs;
use crate::{RestoreError, TaskError};

/// Refuses timers that can never fire. A function shows only by setting one that it needs them.
pub(crate) struct TimerCheck {
    operator: String,
    inputs: Inputs,
    /// The sources from which no watermark arrives before they end.
    untimed_sources: BTreeSet<usize>,
}

impl TimerCheck {
    pub(crate) fn new(ports: &Ports, untimed_sources: BTreeSet<usize>) -> Self {
        Self {
            operator: ports.operator.clone(),
            inputs: ports.inputs.clone(),
            untimed_sources,
        }
    }

    /// Call this while the operator has a timer.
    pub(crate) fn check(&self) -> Result<(), TaskError> {
        let Some(input) = self.inputs.find_endless(&self.untimed_sources) else {
            return Ok(());
        };
        let cause = RestoreError::NeverFires {
            operator: self.operator.clone(),
            input: input.into(),
        };
        let cause = io::Error::new(io::ErrorKind::InvalidInput, cause);
        Err(TaskError::io("setting a timer")(cause))
    }
}
