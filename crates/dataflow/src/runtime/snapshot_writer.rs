//! The thread that writes snapshots, so that tasks do not wait for the storage.

use std::sync::mpsc::{Receiver, Sender};

use chandy_lamport::{Event, SnapshotId, Storage};

use super::any_storage::AnyStorage;
use super::stopper::create_savepoint;
use super::worker::WorkerEvent;
use crate::task::Capture;
use crate::task::persist::Persister;

/// A command for the snapshot writer thread.
#[derive(Debug)]
pub(super) enum WriterCommand {
    Capture(Capture),
    Manifest {
        id: SnapshotId,
        name: String,
        bytes: Vec<u8>,
    },
    Completed(SnapshotId),
    Aborted(SnapshotId),
    Delete(String),
    /// Copies a completed snapshot to the savepoint of this name.
    Savepoint(SnapshotId, String),
}

/// A result from the snapshot writer thread.
#[derive(Debug)]
pub(super) struct WriteResult {
    pub(super) event: Event,
    /// The size of state and channels in bytes.
    pub(super) bytes: u64,
    /// The error, if writing has failed.
    pub(super) error: Option<String>,
}

pub(super) fn run_snapshot_writer(
    storage: &mut AnyStorage<'_>,
    writer_commands: &Receiver<WriterCommand>,
    event_channel: &Sender<WorkerEvent>,
) {
    let mut persister = Persister::default();
    for command in writer_commands {
        let before = persister.bytes();
        let (event, error) = match command {
            WriterCommand::Capture(capture) => {
                let id = capture.id;
                match persister.write(storage, capture) {
                    Ok(event) => (event, None),
                    Err(error) => (Event::Declined(id), Some(error.to_string())),
                }
            }
            WriterCommand::Manifest { id, name, bytes } => match storage.put(&name, &bytes) {
                Ok(()) => (Event::Written(id), None),
                Err(error) => (Event::NotWritten(id), Some(error.to_string())),
            },
            WriterCommand::Completed(id) => {
                persister.completed(id);
                continue;
            }
            WriterCommand::Aborted(id) => {
                persister.aborted(id);
                continue;
            }
            WriterCommand::Savepoint(id, name) => {
                if let Err(error) = create_savepoint(storage, &name, id) {
                    // Sending cannot fail, because the driver reads until all threads have ended.
                    _ = event_channel.send(WorkerEvent::Failed(error));
                }
                continue;
            }
            WriterCommand::Delete(name) => {
                // Errors can be ignored, because the next recovery removes leftover files.
                _ = storage.delete(&name);
                continue;
            }
        };
        let done = WriteResult {
            event,
            bytes: persister.bytes() - before,
            error,
        };
        if event_channel.send(WorkerEvent::Persisted(done)).is_err() {
            return;
        }
    }
}
