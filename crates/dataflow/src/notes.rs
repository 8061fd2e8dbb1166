//! The description of a job in its snapshots: the operators, then a version and the rest.

use crate::message::{from_bytes, to_bytes};
use crate::operators::{Operator, OperatorName};
use crate::output_history::UsedOutput;
use crate::output_state::FormerOutput;
use crate::{Job, TaskError};

/// A list is empty if the release that wrote the snapshot did not record it.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    pub(crate) operators: Vec<Operator>,
    /// By operator: the settings on which the meaning of its keyed state depends.
    pub(crate) parameters: Vec<Option<String>>,
    /// By operator.
    pub(crate) parallelism: Vec<u32>,
    /// By operator: those that send to it, in the order of its watermarks.
    pub(crate) inputs: Vec<Vec<usize>>,
    /// Outputs of earlier deployments that no task continues.
    pub(crate) detached: Vec<UsedOutput>,
    /// The locations that sinks have written which the job no longer has.
    pub(crate) former: Vec<(OperatorName, FormerOutput)>,
}

impl Notes {
    pub(crate) fn of(job: &Job) -> Self {
        Self {
            operators: job.described().to_vec(),
            parameters: job.parameters().collect(),
            parallelism: job.parallelism().into_values().collect(),
            inputs: job.upstream().collect(),
            detached: Vec::new(),
            former: Vec::new(),
        }
    }

    /// The operators that send to this one, with their numbers of tasks, if they were recorded.
    pub(crate) fn senders(&self, operator: &OperatorName) -> Option<Vec<(OperatorName, u32)>> {
        let index = self
            .operators
            .iter()
            .position(|other| other.full_name() == *operator)?;
        let sender = |&from: &usize| {
            Some((
                self.operators.get(from)?.full_name(),
                *self.parallelism.get(from)?,
            ))
        };
        self.inputs.get(index)?.iter().map(sender).collect()
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        to_bytes(&(
            &self.operators,
            VERSION,
            &self.parameters,
            &self.parallelism,
            &self.inputs,
            &self.detached,
            &self.former,
        ))
    }

    pub(crate) fn from_bytes(mut bytes: &[u8]) -> Result<Self, TaskError> {
        if bytes.is_empty() {
            return Ok(Self::default());
        }
        let operators =
            schema_codec::take_positional(&mut bytes).map_err(|_| TaskError::Snapshot)?;
        let (parameters, parallelism, inputs, detached, former) = match bytes {
            [] => Default::default(),
            [VERSION, rest @ ..] => from_bytes(rest)?,
            _ => return Err(TaskError::Snapshot),
        };
        Ok(Self {
            operators,
            parameters,
            parallelism,
            inputs,
            detached,
            former,
        })
    }
}

const VERSION: u8 = 2;
