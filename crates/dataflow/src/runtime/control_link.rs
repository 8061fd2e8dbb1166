//! The control messages between the processes of a job: frames with a checksum.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use chandy_lamport::{Event, Part, SnapshotId, Task as TaskId, Wire, frame};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::snapshot_writer::Done;
use super::stopper::Ended;
use super::termination::Counts;
use super::worker::{News, Order};
use crate::TaskError;
use crate::message::{from_bytes, to_bytes};

/// The purpose of a connection. It is the first message on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello {
    pub(super) run: u64,
    /// A hash of the job's operators: processes with another program are rejected.
    pub(super) job: u64,
    pub(super) purpose: Purpose,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Purpose {
    /// Carries orders for this process, and its answers.
    Orders(usize),
    /// Carries the records of this link.
    Records(usize),
}

/// Messages from the first process to the others.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Told {
    Alive,
    Initiate(u64),
    Abort(u64),
    Completed(u64),
    Rebase(TaskId),
    CloseCycles,
    Count(u64),
    Stop { finished: bool },
}

/// Their answers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Said {
    Alive,
    /// A part of a snapshot is durable, or cannot be written.
    Kept {
        id: u64,
        part: Option<(TaskId, Part)>,
        bytes: u64,
        error: Option<String>,
    },
    Declined(u64),
    Finished,
    Counted(u64, Option<Counts>),
    Paused(Duration),
    Failed(String),
    /// The last message.
    Bye,
}

/// A connection for control messages.
#[derive(Debug)]
pub(super) struct Line {
    stream: TcpStream,
    bytes: Vec<u8>,
}

impl Line {
    /// The connection fails after a silence of `silence_max`.
    pub(super) fn new(stream: TcpStream, silence_max: Duration) -> io::Result<Self> {
        Self::resume(stream, Vec::new(), silence_max)
    }

    /// Like [`new`](Self::new), for a connection from which these bytes were already read.
    pub(super) fn resume(
        stream: TcpStream,
        bytes: Vec<u8>,
        silence_max: Duration,
    ) -> io::Result<Self> {
        stream.set_nonblocking(false)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(silence_max))?;
        stream.set_write_timeout(Some(silence_max))?;
        Ok(Self { stream, bytes })
    }

    /// The same connection, for sending from another thread.
    pub(super) fn speaker(&self) -> io::Result<Self> {
        Ok(Self {
            stream: self.stream.try_clone()?,
            bytes: Vec::new(),
        })
    }

    pub(super) fn say(&mut self, what: &impl Serialize) -> io::Result<()> {
        let wire = Wire::Data {
            colour: SnapshotId(0),
            message: &to_bytes(what)[..],
        };
        let mut bytes = Vec::new();
        frame::encode(&wire, &mut bytes);
        self.stream.write_all(&bytes)
    }

    pub(super) fn hear<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut read = [0; 4 << 10];
        loop {
            let decoded = frame::decode(&self.bytes, SAID_MAX).map_err(io::Error::other)?;
            if let Some((wire, length)) = decoded {
                self.bytes.drain(..length);
                let Wire::Data { message, .. } = wire else {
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
    pub(super) fn hang_up(&self) {
        // It may be closed already.
        _ = self.stream.shutdown(std::net::Shutdown::Both);
    }

    /// The connection, and the bytes received after the last message.
    pub(super) fn into_parts(self) -> (TcpStream, Vec<u8>) {
        (self.stream, self.bytes)
    }
}

impl Told {
    pub(super) fn of(order: Order) -> Self {
        match order {
            Order::Initiate(id) => Self::Initiate(id.0),
            Order::Abort(id) => Self::Abort(id.0),
            Order::Completed(id) => Self::Completed(id.0),
            Order::Rebase(task) => Self::Rebase(task),
            Order::CloseCycles => Self::CloseCycles,
            Order::Hand { .. } => unreachable!("a task stays in its process"),
            Order::Count(round) => Self::Count(round),
            Order::Stop(ended) => Self::Stop {
                finished: ended == Ended::Finished,
            },
        }
    }

    /// `None` for a keep-alive.
    pub(super) fn order(self) -> Option<Order> {
        Some(match self {
            Self::Alive => return None,
            Self::Initiate(id) => Order::Initiate(SnapshotId(id)),
            Self::Abort(id) => Order::Abort(SnapshotId(id)),
            Self::Completed(id) => Order::Completed(SnapshotId(id)),
            Self::Rebase(task) => Order::Rebase(task),
            Self::CloseCycles => Order::CloseCycles,
            Self::Count(round) => Order::Count(round),
            Self::Stop { finished: true } => Order::Stop(Ended::Finished),
            Self::Stop { finished: false } => Order::Stop(Ended::Stopped),
        })
    }
}

impl Said {
    /// `None` for messages that the process handles itself.
    pub(super) fn of(news: News) -> Option<Self> {
        Some(match news {
            News::Captured(_) => return None,
            News::Declined(id) => Self::Declined(id.0),
            News::Kept(Done {
                event,
                bytes,
                error,
            }) => {
                let (id, part) = match event {
                    Event::Acknowledged { task, id, part } => (id, Some((task, part))),
                    Event::Declined(id) => (id, None),
                    _ => return None,
                };
                Self::Kept {
                    id: id.0,
                    part,
                    bytes,
                    error,
                }
            }
            News::Finished => Self::Finished,
            News::Counted(round, counts) => Self::Counted(round, counts),
            News::Paused(time) => Self::Paused(time),
            News::Failed(error) => Self::Failed(error.to_string()),
        })
    }

    /// `None` for a keep-alive, and for the last message.
    pub(super) fn news(self) -> Option<News> {
        Some(match self {
            Self::Alive | Self::Bye => return None,
            Self::Kept {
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
                News::Kept(Done {
                    event,
                    bytes,
                    error,
                })
            }
            Self::Declined(id) => News::Declined(SnapshotId(id)),
            Self::Finished => News::Finished,
            Self::Counted(round, counts) => News::Counted(round, counts),
            Self::Paused(time) => News::Paused(time),
            Self::Failed(why) => {
                News::Failed(TaskError::io("another process")(io::Error::other(why)))
            }
        })
    }
}

/// A snapshot part contains the prepared output of a sink, so it may be long.
const SAID_MAX: usize = 1 << 30;
