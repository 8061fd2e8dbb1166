//! The description of a job in its snapshots: the operators, then a version and the rest.

use crate::message::{from_bytes, to_bytes};
use crate::operators::Operator;
use crate::output_history::UsedOutput;
use crate::{Job, TaskError};

/// A list is empty if the release that wrote the snapshot did not record it.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    pub(crate) operators: Vec<Operator>,
    /// By operator: the settings on which the meaning of its keyed state depends.
    pub(crate) parameters: Vec<Option<String>>,
    /// By operator.
    pub(crate) parallelism: Vec<u32>,
    /// Outputs of earlier deployments that no task continues.
    pub(crate) detached: Vec<UsedOutput>,
}

impl Notes {
    pub(crate) fn of(job: &Job) -> Self {
        Self {
            operators: job.described().to_vec(),
            parameters: job.parameters().collect(),
            parallelism: job.parallelism().into_values().collect(),
            detached: Vec::new(),
        }
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        to_bytes(&(
            &self.operators,
            VERSION,
            &self.parameters,
            &self.parallelism,
            &self.detached,
        ))
    }

    pub(crate) fn from_bytes(mut bytes: &[u8]) -> Result<Self, TaskError> {
        if bytes.is_empty() {
            return Ok(Self::default());
        }
        let operators =
            schema_codec::take_positional(&mut bytes).map_err(|_| TaskError::Snapshot)?;
        let (parameters, parallelism, detached) = match bytes {
            [] => Default::default(),
            [VERSION, rest @ ..] => from_bytes(rest)?,
            _ => return Err(TaskError::Snapshot),
        };
        Ok(Self {
            operators,
            parameters,
            parallelism,
            detached,
        })
    }
}

const VERSION: u8 = 2;
