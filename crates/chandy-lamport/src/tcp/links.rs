//! The sockets of a connected peer, and the threads that read them.
//!
//! Each channel is a connection of its own, on which only the sender writes. A process that exits
//! therefore has no unread data on the connections that carry its last messages, which would reset
//! them.

use std::io::{self, ErrorKind};
use std::net::Shutdown;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use alloc::format;
use alloc::vec::Vec;

use tcp_mesh::Stream;

use super::config::Config;
use super::error::Error;
use super::wire::{Packet, Reader, invalid, read_frame, write_frame, write_packet};
use crate::{Channel, Envelope, SnapshotId};

const ARRIVALS_MAX: usize = 1_024;

/// What arrives after the handshake.
pub(super) enum Arrival {
    Envelope(Envelope<Vec<u8>>),
    Saved(SnapshotId),
    /// The connection has ended after the end of its channel.
    Closed(io::Error),
}

pub(super) struct Links {
    config: Config,
    outputs: Vec<Stream>,
    /// Kept to end the threads that read them.
    inputs: Vec<Stream>,
    arrivals: Receiver<(Channel, io::Result<Arrival>)>,
}

impl Links {
    pub(super) fn start(
        config: &Config,
        inputs: Vec<Reader>,
        outputs: Vec<Stream>,
    ) -> io::Result<Self> {
        let (sender, arrivals) = sync_channel(ARRIVALS_MAX);
        let mut links = Self {
            config: config.clone(),
            outputs,
            inputs: Vec::new(),
            arrivals,
        };
        for (channel, reader) in inputs.into_iter().enumerate() {
            links.inputs.push(reader.stream.clone());
            let sender = sender.clone();
            thread::Builder::new().spawn(move || forward(reader, channel, &sender))?;
        }
        Ok(links)
    }

    pub(super) fn send(&self, to: Channel, envelope: Envelope<Vec<u8>>) -> Result<(), Error> {
        let stream = &self.outputs[to];
        let written = match envelope {
            Envelope::Data { message, .. } => write_packet(stream, &Packet::Message(message)),
            Envelope::Marker { id, marker } => {
                write_frame(stream, &Envelope::Marker { id, marker })
            }
            Envelope::End => write_frame(stream, &Envelope::End),
        };
        written.map_err(|source| match source.kind() {
            ErrorKind::WouldBlock | ErrorKind::TimedOut => {
                let cause = format!(
                    "it has not received for {:?}: it has stopped, or both processes must receive \
                     between their sends",
                    self.config.timeout
                );
                self.lost(to, io::Error::new(ErrorKind::TimedOut, cause))
            }
            _ => self.lost(to, source),
        })
    }

    pub(super) fn announce_saved(&self, id: SnapshotId) {
        for stream in &self.outputs {
            // The receiver may have ended. If it has failed, its own connection shows that.
            let _ = write_packet(stream, &Packet::Saved(id.0));
        }
    }

    /// Returns `None` at the deadline.
    pub(super) fn receive(
        &self,
        deadline: Option<Instant>,
    ) -> Result<Option<(Channel, Arrival)>, Error> {
        let timeout = deadline.map_or(Duration::MAX, |at| {
            at.saturating_duration_since(Instant::now())
        });
        match self.arrivals.recv_timeout(timeout) {
            Ok((from, Ok(arrival))) => Ok(Some((from, arrival))),
            Ok((from, Err(source))) => Err(self.lost(from, source)),
            Err(RecvTimeoutError::Timeout) => Ok(None),
            // Every reader reports its end, so only a single process without channels gets here.
            Err(RecvTimeoutError::Disconnected) => Ok(None),
        }
    }

    pub(super) fn lost(&self, channel: Channel, source: io::Error) -> Error {
        let process = self.config.process_of(channel);
        Error::Lost { process, source }
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        for input in &self.inputs {
            let _ = input.socket().shutdown(Shutdown::Both);
        }
    }
}

/// Passes on what arrives, until the connection ends or the peer is dropped.
fn forward(
    mut reader: Reader,
    channel: Channel,
    sender: &SyncSender<(Channel, io::Result<Arrival>)>,
) {
    let mut has_ended = false;
    loop {
        let arrival = read_frame(&reader.stream, &mut reader.inbox).and_then(to_arrival);
        let is_last = arrival.is_err();
        let arrival = match arrival {
            Err(error) if has_ended => Ok(Arrival::Closed(error)),
            other => other,
        };
        has_ended |= matches!(arrival, Ok(Arrival::Envelope(Envelope::End)));
        if sender.send((channel, arrival)).is_err() || is_last {
            return;
        }
    }
}

fn to_arrival(envelope: Envelope<Packet>) -> io::Result<Arrival> {
    Ok(Arrival::Envelope(match envelope {
        Envelope::Data { colour, message } => match message {
            Packet::Message(message) => Envelope::Data { colour, message },
            Packet::Saved(id) => return Ok(Arrival::Saved(SnapshotId(id))),
            Packet::Hello(_) | Packet::View(_) => return Err(invalid("it is still connecting")),
        },
        Envelope::Marker { id, marker } => Envelope::Marker { id, marker },
        Envelope::End => Envelope::End,
    }))
}
