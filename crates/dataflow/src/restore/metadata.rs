//! The job metadata that is stored in the notes of a snapshot's manifest.

use crate::body::message::{from_bytes, to_bytes};
use crate::connectors::output_state::FormerOutput;
use crate::job::{Operator, OperatorName};
use crate::restore::output_history::UsedOutput;
use crate::{Job, TaskError};

/// The job graph at the time of a snapshot. Fields that older formats lack are empty.
#[derive(Debug, Default)]
pub(crate) struct JobMetadata {
    pub(crate) operators: Vec<Operator>,
    /// For each operator, the settings that determine the meaning of its keyed state, such as the
    /// window size.
    pub(crate) parameters: Vec<Option<String>>,
    /// The number of tasks of each operator.
    pub(crate) parallelism: Vec<u32>,
    /// The upstream operators of each operator, in the order of its stored watermarks.
    pub(crate) inputs: Vec<Vec<usize>>,
    /// Outputs of earlier deployments that no current task writes to.
    pub(crate) detached: Vec<UsedOutput>,
    /// Output locations of sinks that have been removed from the job.
    pub(crate) former: Vec<(OperatorName, FormerOutput)>,
}

impl JobMetadata {
    pub(crate) fn from_job(job: &Job) -> Self {
        Self {
            operators: job.descriptors().to_vec(),
            parameters: job.parameters().collect(),
            parallelism: job.parallelism().into_values().collect(),
            inputs: job.upstream().collect(),
            detached: Vec::new(),
            former: Vec::new(),
        }
    }

    /// Returns the name and parallelism of each operator upstream of `operator`, or `None` if they
    /// were not recorded.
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

    /// Replaces each mention of an operator with the name that `new_name` returns for it.
    pub(crate) fn rename(&mut self, new_name: impl Fn(&OperatorName) -> OperatorName) {
        for operator in &mut self.operators {
            operator.set_full_name(new_name(&operator.full_name()));
        }
        for output in &mut self.detached {
            output.operator = new_name(&output.operator);
        }
        for (operator, _) in &mut self.former {
            *operator = new_name(operator);
        }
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
