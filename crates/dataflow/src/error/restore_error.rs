//! Errors that prevent a job from resuming.

use std::io;

use chandy_lamport::SnapshotId;
use chandy_lamport::recovery::SkipReason;
use schema_codec::SchemaError;

use crate::TaskError;

/// An error that prevents a job from starting or resuming. The storage and the outputs are left
/// unchanged. To obtain this error, downcast the I/O error in [`TaskError::Io`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// Snapshots exist, but none of them is usable.
    #[error(
        "none of the snapshots can be read ({}). Restore their files from a backup, or start \
         over with Job::allow_fresh_start, which replaces the outputs",
        format_skipped(.0)
    )]
    NoneUsable(Vec<(SnapshotId, SkipReason)>),
    /// A snapshot was written in the format of a newer release.
    #[error(
        "snapshot {} has version {version} of the format, which this release cannot read. Use \
         the release that wrote it, or move its manifest away to resume from the previous \
         snapshot",
        .id.0
    )]
    Newer {
        /// The snapshot with the newer format.
        id: SnapshotId,
        /// The format's version.
        version: u8,
    },
    /// The snapshot holds a source position, state or output for an operator that is not in the
    /// job.
    #[error(
        "the snapshot has state of operator \"{0}\", which the job does not have. Give this name \
         to the operator that should inherit it, or discard it with Job::discard_state(\"{0}\")"
    )]
    Operator(String),
    /// An operator that had keyed state no longer has any.
    #[error(
        "the snapshot has keyed state of operator \"{0}\", which is now stateless. Discard it \
         with Job::discard_state(\"{0}\")"
    )]
    Stateless(String),
    /// Several operators share a name, and the number of such operators has changed.
    #[error(
        "{job} operators are called \"{name}\", and {snapshot} were in the snapshot: their state \
         cannot be matched. Give new operators unique names; if some were removed, \
         Job::discard_state(\"{name}\") keeps the state of the first ones"
    )]
    Ambiguous {
        /// The name that the operators share.
        name: String,
        /// The number of operators with this name in the job.
        job: usize,
        /// The number of operators with this name in the snapshot.
        snapshot: usize,
    },
    /// The job's operators have changed, but they cannot be matched to the snapshot because it does
    /// not record operator names.
    #[error(
        "the snapshot is of a release that did not name operators, and the job has other ones. \
         Run the program as it was with this release until it has taken a snapshot, and change it \
         then"
    )]
    Unnamed,
    /// The number of tasks that read a source has changed.
    #[error(
        "source \"{name}\" was read by {snapshot} tasks, and the job has {job}: sources \
         cannot be rescaled unless they list splits. Keep {snapshot} tasks, and rescale the \
         operators after the source"
    )]
    SourceTasks {
        /// The source's name.
        name: String,
        /// The parallelism of the source in the current job.
        job: u32,
        /// The number of the source's tasks in the snapshot.
        snapshot: u32,
    },
    /// A sink now has fewer tasks than it has non-empty outputs, and it cannot open the surplus
    /// outputs at their recorded [locations](crate::Output::output_location).
    #[error(
        "\"{name}\" has written {snapshot} outputs, and its {job} tasks cannot identify all of \
         them. Run it with {snapshot} tasks"
    )]
    Outputs {
        /// The operator that writes the outputs.
        name: String,
        /// The parallelism of the operator in the current job.
        job: u32,
        /// The number of outputs that the snapshot records for the operator.
        snapshot: u32,
    },
    /// The snapshot contains in-flight records, which cannot be restored because the job graph or
    /// the runtime has changed.
    #[error(
        "the snapshot has in-flight records, which cannot move to other operators, tasks or \
         runtimes. Run the unchanged job until it has taken an aligned snapshot, then change it"
    )]
    UnderWay,
    /// The storage contains step files that the `Durable` runtime wrote for a different job, or
    /// snapshots written by another runtime.
    #[error(
        "the storage has steps of stateless workers that had other operators or tasks, or \
         snapshots of another runtime. Use the program and runtime that wrote them, or start over \
         with an empty storage"
    )]
    Steps,
    /// A window, session, outer join or timer would wait for ever for the end of a source.
    #[error(
        "operator \"{operator}\" can never fire, because source \"{input}\" never ends and no \
         watermark arrives from it. Call Stream::event_time before the operator"
    )]
    NeverFires {
        /// The name of the operator.
        operator: String,
        /// The name of the source.
        input: String,
    },
    /// The `Durable` runtime was given a storage that does not outlive the process.
    #[error("stateless workers need durable storage, such as a directory")]
    Fleeting,
    /// The type of an operator's state, keys or in-flight records, or the format of a source's
    /// cursor, has changed in a way that cannot be [migrated](schema_codec).
    #[error(
        "`{field}` of operator \"{operator}\" does not match the snapshot: {reason}. Use a \
         compatible type, or discard the state: rename the operator and call \
         Job::discard_state(\"{operator}\")"
    )]
    Schema {
        /// The name of the operator.
        operator: String,
        /// The path to the field. It begins with `key`, `value`, `record` or `cursor`.
        field: String,
        /// How the stored type differs from the current one.
        reason: String,
    },
    /// A setting that determines the meaning of an operator's state or cursor has changed, such as
    /// a window size.
    #[error(
        "operator \"{operator}\" has {snapshot} in the snapshot, and {job} in the job. Undo the \
         change, or discard the state: rename the operator and call \
         Job::discard_state(\"{operator}\")"
    )]
    Parameters {
        /// The name of the operator.
        operator: String,
        /// The operator's parameters in the current job.
        job: String,
        /// The parameters in the snapshot.
        snapshot: String,
    },
    /// The output that a sink leaves has other records than the snapshot had committed.
    #[error(
        "the old output {0} has other records than the snapshot, so a new output would miss or \
         repeat some. Restore a copy of the output or the savepoint that matches it. To accept \
         that instead, archive the output and leave an empty one"
    )]
    ChangedOutput(String),
    /// An output lacks records that were committed before the snapshot.
    #[error(
        "output {output} of operator \"{operator}\" lacks the records from before the snapshot: it \
         is another output, or a rollback has replaced them. Restore an earlier savepoint or a \
         copy of the output, or write to a new location with Job::allow_new_outputs"
    )]
    OutputDiverged {
        /// The name of the operator.
        operator: String,
        /// The output's location, or else the index of its task.
        output: String,
    },
    /// A sink cannot move to a new output, because its old output at this location lacks the
    /// snapshot's last commit.
    #[error(
        "output {0} is missing or lacks the last commit of the snapshot. Resume the job once with \
         that output and let it publish all records, then move it. If it is lost, put an empty one \
         in its place and resume from a savepoint"
    )]
    UncommittedOutput(String),
    /// A run that was rolled back has changed an output that the job no longer writes.
    #[error(
        "a run that was rolled back has left {length} bytes in output {output}, and the snapshot \
         has {expected}. Restore the output to that length or move it away, or use another \
         savepoint"
    )]
    AbandonedOutput {
        /// The output's location.
        output: String,
        /// The output's current length in bytes.
        length: u64,
        /// The output's length in bytes when the snapshot was taken.
        expected: u64,
    },
    /// The sink cannot [inspect](crate::Output::length_at) the output at this location.
    #[error(
        "the sink has moved, and cannot check output {0} for lost or repeated records. Undo the \
         change, or use an output that implements Output::length_at for that location"
    )]
    UncheckedOutput(String),
    /// Two tasks have opened the same output, and would truncate each other's records. The value is
    /// the output's location.
    #[error("several tasks write to {0}: give each task of each sink an output of its own")]
    SharedOutput(String),
    /// An operator no longer ends in a sink, and no new sink continues its outputs.
    #[error(
        "operator \"{0}\" ended in a sink, and no sink of the job continues its outputs. Let a \
         sink write to the same location, or give them up with Job::discard_state(\"{0}\")"
    )]
    Sink(String),
    /// The job would resume from a savepoint or snapshot that is not its newest, and that needs
    /// input which a source [may have deleted](crate::SplitSource::may_delete_splits).
    #[error(
        "source \"{input}\" may have deleted input that only a later snapshot holds ({}). Restore \
         that snapshot. Or put the input back, and run the job once with a source that deletes \
         nothing",
        format_later_snapshot(.skipped)
    )]
    DeletedInput {
        /// The name of the source.
        input: String,
        /// The later snapshots that cannot be read, if there are any.
        skipped: Vec<(SnapshotId, SkipReason)>,
    },
}

impl RestoreError {
    /// Fails if both the snapshot and the job specify parameters, and the parameters differ.
    pub(crate) fn compare_parameters(
        operator: &str,
        snapshot: Option<&str>,
        job: Option<&str>,
    ) -> Result<(), Self> {
        match snapshot.zip(job) {
            Some((snapshot, job)) if snapshot != job => Err(Self::Parameters {
                operator: operator.into(),
                job: job.into(),
                snapshot: snapshot.into(),
            }),
            _ => Ok(()),
        }
    }
}

/// Converts a schema error into a task error that names the operator.
pub(crate) fn schema_error_for(operator: &str, error: SchemaError) -> TaskError {
    match error {
        SchemaError::Damaged(_) => TaskError::Snapshot,
        SchemaError::Incompatible { field, reason } => {
            let operator = operator.into();
            RestoreError::Schema {
                operator,
                field,
                reason,
            }
            .into()
        }
        other => {
            let what = format!("storing the state of operator \"{operator}\"");
            TaskError::io(what)(io::Error::other(other))
        }
    }
}

impl From<RestoreError> for TaskError {
    fn from(error: RestoreError) -> Self {
        let source = io::Error::new(io::ErrorKind::InvalidData, error);
        Self::io("the job cannot resume from its snapshots")(source)
    }
}

fn format_later_snapshot(skipped: &[(SnapshotId, SkipReason)]) -> String {
    if skipped.is_empty() {
        return "it is missing, or a savepoint has replaced it".into();
    }
    format_skipped(skipped)
}

fn format_skipped(skipped: &[(SnapshotId, SkipReason)]) -> String {
    let each = skipped
        .iter()
        .map(|(id, reason)| format!("snapshot {}: {reason}", id.0));
    each.collect::<Vec<_>>().join("; ")
}
