//! Control messages between the processes of a job, sent as checksummed frames.

use std::io::{self, ErrorKind, Read, Write};
use std::time::Duration;

use chandy_lamport::internal::frame;
use chandy_lamport::manifest::{Part, Task as TaskId};
use chandy_lamport::{Envelope, Event, SnapshotId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tcp_mesh::Stream;

use super::snapshot_writer::WriteResult;
use super::stopper::Ended;
use super::termination::MessageCounts;
use super::worker::{Command, WorkerEvent};
use crate::TaskError;
use crate::body::message::{from_bytes, to_bytes};
use crate::body::shares::Claims;
use crate::connectors::listing_check::Digests;
use crate::input::{News, Restored};

/// A message from the leader (process 0) to a follower.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum LeaderMessage {
    Heartbeat,
    Initiate(u64),
    Abort(u64),
    Completed(u64),
    Rebase(TaskId),
    CloseCycles,
    Count(u64),
    Stop {
        finished: bool,
    },
    SuspendSources,
    /// Asks the follower to compare these listings with its own.
    Listings(Digests),
    /// Also the first message, which lets the follower start.
    News(News),
}

/// A message from a follower to the leader.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum FollowerMessage {
    Heartbeat,
    /// The result of writing one task's part of a snapshot.
    Persisted {
        id: u64,
        part: Option<(TaskId, Part)>,
        bytes: u64,
        error: Option<String>,
    },
    Declined(u64),
    Finished,
    CountReply(u64, Option<MessageCounts>),
    Paused(Duration),
    Failed(String),
    /// The last message before the connection closes.
    Close,
    /// The first message, once the follower has created its tasks. It has their shares of inputs,
    /// those of the leader's listings that differ from its own, and their restored splits.
    Ready(Claims, Digests, Restored),
    SavepointRequested(String),
    /// The answer to [`LeaderMessage::Listings`].
    Mismatches(Digests),
    News(News),
    Stalled(String),
}

/// A connection for control messages.
#[derive(Debug)]
pub(super) struct ControlLink {
    stream: Stream,
    bytes: Vec<u8>,
}

impl ControlLink {
    pub(super) fn new(stream: Stream) -> Self {
        Self {
            stream,
            bytes: Vec::new(),
        }
    }

    pub(super) fn stream(&self) -> &Stream {
        &self.stream
    }

    /// Clones the connection, so that another thread can send on it.
    pub(super) fn clone_sender(&self) -> Self {
        Self::new(self.stream.clone())
    }

    pub(super) fn send(&mut self, what: &impl Serialize) -> io::Result<()> {
        let envelope = Envelope::Data {
            colour: SnapshotId(0),
            message: &to_bytes(what)[..],
        };
        let mut bytes = Vec::new();
        frame::encode(&envelope, &mut bytes);
        self.stream.write_all(&bytes)
    }

    pub(super) fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        self.receive_up_to(MESSAGE_MAX)
    }

    /// Receives a message of at most `bytes_max` bytes.
    pub(super) fn receive_up_to<T: DeserializeOwned>(&mut self, bytes_max: usize) -> io::Result<T> {
        let mut read = [0; 4 << 10];
        loop {
            let decoded = frame::decode(&self.bytes, bytes_max).map_err(io::Error::other)?;
            if let Some((envelope, length)) = decoded {
                self.bytes.drain(..length);
                let Envelope::Data { message, .. } = envelope else {
                    return Err(ErrorKind::InvalidData.into());
                };
                return from_bytes(&message).map_err(io::Error::other);
            }
            match self.stream.read(&mut read) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(count) => self.bytes.extend_from_slice(&read[..count]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Closes the connection, which ends all pending reads on it.
    pub(super) fn shutdown(&self) {
        // The socket may be closed already.
        _ = self.stream.socket().shutdown(std::net::Shutdown::Both);
    }

    /// Returns the connection, and the bytes received after the last message.
    pub(super) fn into_parts(self) -> (Stream, Vec<u8>) {
        (self.stream, self.bytes)
    }
}

impl LeaderMessage {
    pub(super) fn from_command(command: Command) -> Self {
        match command {
            Command::Initiate(id) => Self::Initiate(id.0),
            Command::Abort(id) => Self::Abort(id.0),
            Command::Completed(id) => Self::Completed(id.0),
            Command::Rebase(task) => Self::Rebase(task),
            Command::CloseCycles => Self::CloseCycles,
            Command::SuspendSources => Self::SuspendSources,
            Command::Migrate { .. } => unreachable!("a task stays in its process"),
            Command::Count(round) => Self::Count(round),
            Command::Stop(ended) => Self::Stop {
                finished: ended == Ended::Finished,
            },
        }
    }

    /// Converts the message to a worker command. Returns `None` if it is not for the workers.
    pub(super) fn into_command(self) -> Option<Command> {
        Some(match self {
            Self::Heartbeat | Self::Listings(_) | Self::News(_) => return None,
            Self::Initiate(id) => Command::Initiate(SnapshotId(id)),
            Self::Abort(id) => Command::Abort(SnapshotId(id)),
            Self::Completed(id) => Command::Completed(SnapshotId(id)),
            Self::Rebase(task) => Command::Rebase(task),
            Self::CloseCycles => Command::CloseCycles,
            Self::SuspendSources => Command::SuspendSources,
            Self::Count(round) => Command::Count(round),
            Self::Stop { finished: true } => Command::Stop(Ended::Finished),
            Self::Stop { finished: false } => Command::Stop(Ended::Stopped),
        })
    }
}

impl FollowerMessage {
    /// Converts a worker event to a message for the leader. Returns `None` for events that the
    /// follower handles itself.
    pub(super) fn from_worker_event(event: WorkerEvent) -> Option<Self> {
        Some(match event {
            WorkerEvent::Captured(_) => return None,
            WorkerEvent::Declined(id) => Self::Declined(id.0),
            WorkerEvent::Persisted(WriteResult {
                event,
                bytes,
                error,
            }) => {
                let (id, part) = match event {
                    Event::Acknowledged { task, id, part } => (id, Some((task, part))),
                    Event::Declined(id) => (id, None),
                    _ => return None,
                };
                Self::Persisted {
                    id: id.0,
                    part,
                    bytes,
                    error,
                }
            }
            WorkerEvent::Finished => Self::Finished,
            WorkerEvent::CountReply(round, counts) => Self::CountReply(round, counts),
            WorkerEvent::Paused(time) => Self::Paused(time),
            WorkerEvent::SavepointRequested(name) => Self::SavepointRequested(name),
            WorkerEvent::Stalled(text) => Self::Stalled(text),
            WorkerEvent::Failed(error) => Self::Failed(error.message_with_cause()),
        })
    }

    /// Converts the message to a worker event. Returns `None` if it is not for the driver.
    pub(super) fn into_event(self) -> Option<WorkerEvent> {
        Some(match self {
            Self::Heartbeat
            | Self::Close
            | Self::Ready(..)
            | Self::Mismatches(_)
            | Self::News(_) => return None,
            Self::Persisted {
                id,
                part,
                bytes,
                error,
            } => {
                let id = SnapshotId(id);
                let event = match part {
                    Some((task, part)) => Event::Acknowledged { task, id, part },
                    None => Event::Declined(id),
                };
                WorkerEvent::Persisted(WriteResult {
                    event,
                    bytes,
                    error,
                })
            }
            Self::Declined(id) => WorkerEvent::Declined(SnapshotId(id)),
            Self::Finished => WorkerEvent::Finished,
            Self::CountReply(round, counts) => WorkerEvent::CountReply(round, counts),
            Self::Paused(time) => WorkerEvent::Paused(time),
            Self::SavepointRequested(name) => WorkerEvent::SavepointRequested(name),
            Self::Stalled(text) => WorkerEvent::Stalled(text),
            Self::Failed(reason) => {
                WorkerEvent::Failed(TaskError::io("another process")(io::Error::other(reason)))
            }
        })
    }
}

/// Maximum length of a control message. It is large because a snapshot part includes the prepared
/// output of a sink.
const MESSAGE_MAX: usize = 1 << 30;
