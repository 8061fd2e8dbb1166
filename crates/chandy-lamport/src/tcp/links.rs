//! The sockets of a peer, and the handshake in which the processes agree on a snapshot.
//!
//! Each channel is a connection of its own, on which only the sender writes. A process that exits
//! therefore has no unread data on the connections that carry its last messages, which would reset
//! them. The connections carry the frames of [`frame`]. The body of a data frame is a [`Packet`].

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream, ToSocketAddrs};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::MESSAGE_MAX;
use super::config::Config;
use super::error::Error;
use super::parts::Inventory;
use crate::manifest::ID_MAX;
use crate::{Channel, Envelope, SnapshotId, frame};

/// Leaves room for the headers of the frame and the packet.
const BODY_MAX: usize = MESSAGE_MAX + 64;
const ARRIVALS_MAX: usize = 1_024;
/// The pause between attempts to connect or accept.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// A connection starts with `Hello` and `Resume`. Later versions must add variants at the end.
#[derive(Serialize, Deserialize)]
enum Packet {
    Hello(Hello),
    /// The snapshot that the sender restores, and the highest ID in use.
    Resume(u64, u64),
    Message(Vec<u8>),
    /// The sender has saved its part of this snapshot.
    Saved(u64),
}

#[derive(Serialize, Deserialize)]
struct Hello {
    from: usize,
    to: usize,
    processes: usize,
    inventory: Inventory,
}

/// What arrives after the handshake.
pub(super) enum Arrival {
    Envelope(Envelope<Vec<u8>>),
    Saved(SnapshotId),
}

/// Where all processes continue.
pub(super) struct Agreement {
    pub(super) snapshot: SnapshotId,
    /// New snapshots get higher IDs, so that parts from different runs never form one snapshot.
    pub(super) last: SnapshotId,
}

pub(super) struct Links {
    config: Config,
    outputs: Vec<TcpStream>,
    /// Kept to end the threads that read them.
    inputs: Vec<TcpStream>,
    arrivals: Receiver<(Channel, io::Result<Arrival>)>,
}

impl Links {
    pub(super) fn connect(
        config: &Config,
        listener: TcpListener,
        inventory: &Inventory,
    ) -> Result<(Self, Agreement), Error> {
        let deadline = Instant::now() + config.timeout;
        let (sender, arrivals) = sync_channel(ARRIVALS_MAX);
        let mut links = Self {
            config: config.clone(),
            outputs: Vec::new(),
            inputs: Vec::new(),
            arrivals,
        };
        // All listeners are bound by now or soon, and queue connections until they are accepted.
        for channel in config.channels() {
            links.outputs.push(dial(config, channel, deadline)?);
            let hello = Hello {
                from: config.index,
                to: config.process_of(channel),
                processes: config.addresses.len(),
                inventory: inventory.clone(),
            };
            links.send_packet(channel, &Packet::Hello(hello))?;
        }
        let inputs = accept_all(config, &listener, deadline)?;
        // A process that connects again must not reach the listener of this attempt.
        drop(listener);

        let agreed = agree(inventory, inputs.values().map(|(_, theirs)| theirs))?;
        let (snapshot, last) = (agreed.snapshot.0, agreed.last.0);
        for channel in config.channels() {
            links.send_packet(channel, &Packet::Resume(snapshot, last))?;
        }
        for (channel, (mut reader, _)) in inputs {
            // The results differ only if a process has restarted during the handshake.
            let confirmed = reader.packet().and_then(|packet| match packet {
                Packet::Resume(a, b) if (a, b) == (snapshot, last) => Ok(()),
                _ => Err(invalid("it restores another snapshot")),
            });
            confirmed.map_err(|source| links.lost(channel, source))?;
            reader.stream.set_read_timeout(None)?;
            links.inputs.push(reader.stream.try_clone()?);
            let sender = sender.clone();
            thread::Builder::new().spawn(move || reader.forward(channel, &sender))?;
        }
        Ok((links, agreed))
    }

    pub(super) fn send(&self, to: Channel, envelope: Envelope<Vec<u8>>) -> Result<(), Error> {
        match envelope {
            Envelope::Data { message, .. } => self.send_packet(to, &Packet::Message(message)),
            Envelope::Marker { id, marker } => self.write(to, &Envelope::Marker { id, marker }),
            Envelope::End => self.write(to, &Envelope::End),
        }
    }

    pub(super) fn announce_saved(&self, id: SnapshotId) {
        for to in self.config.channels() {
            // The receiver may have ended. If it has failed, its own connection shows that.
            let _ = self.send_packet(to, &Packet::Saved(id.0));
        }
    }

    /// Returns `None` at the deadline.
    pub(super) fn receive(
        &self,
        deadline: Option<Instant>,
    ) -> Result<Option<(Channel, Arrival)>, Error> {
        let timeout = deadline.map_or(Duration::MAX, time_until);
        match self.arrivals.recv_timeout(timeout) {
            Ok((from, Ok(arrival))) => Ok(Some((from, arrival))),
            Ok((from, Err(source))) => Err(self.lost(from, source)),
            Err(RecvTimeoutError::Timeout) => Ok(None),
            Err(RecvTimeoutError::Disconnected) => Err(Error::Failed),
        }
    }

    fn send_packet(&self, to: Channel, packet: &Packet) -> Result<(), Error> {
        let message = &postcard::to_allocvec(packet).map_err(invalid)?[..];
        let colour = SnapshotId::default();
        self.write(to, &Envelope::Data { colour, message })
    }

    fn write(&self, to: Channel, envelope: &Envelope<&[u8]>) -> Result<(), Error> {
        let (mut stream, mut bytes) = (&self.outputs[to], Vec::new());
        frame::encode(envelope, &mut bytes);
        stream.write_all(&bytes).map_err(|source| {
            // Nothing may follow a frame that is incomplete or missing.
            let _ = stream.shutdown(Shutdown::Both);
            self.lost(to, source)
        })
    }

    fn lost(&self, channel: Channel, source: io::Error) -> Error {
        let process = self.config.process_of(channel);
        Error::Lost { process, source }
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        for input in &self.inputs {
            let _ = input.shutdown(Shutdown::Both);
        }
    }
}

/// Chooses the newest snapshot of which every process has an intact part.
fn agree<'a>(
    own: &Inventory,
    others: impl Iterator<Item = &'a Inventory>,
) -> Result<Agreement, Error> {
    let (mut common, mut last) = (own.intact.clone(), own.last);
    for other in others {
        common.retain(|id| other.intact.contains(id));
        last = last.max(other.last);
    }
    Ok(Agreement {
        snapshot: SnapshotId(*common.last().ok_or(Error::NoCommonSnapshot)?),
        last: SnapshotId(last),
    })
}

fn dial(config: &Config, channel: Channel, deadline: Instant) -> Result<TcpStream, Error> {
    let address = &config.addresses[config.process_of(channel)];
    let attempt = || {
        let mut result = Err(ErrorKind::AddrNotAvailable.into());
        for address in address.to_socket_addrs()? {
            let timeout = time_until(deadline).max(RETRY_INTERVAL);
            result = result.or_else(|_| TcpStream::connect_timeout(&address, timeout));
        }
        result
    };
    let stream = loop {
        match attempt() {
            Ok(stream) => break stream,
            Err(_) if Instant::now() < deadline => thread::sleep(RETRY_INTERVAL),
            Err(source) => return Err(unreachable(config, channel, source)),
        }
    };
    stream.set_nodelay(true)?;
    stream.set_write_timeout(Some(config.timeout))?;
    Ok(stream)
}

/// Accepts a connection from each other process, and reads what that process has stored.
fn accept_all(
    config: &Config,
    listener: &TcpListener,
    deadline: Instant,
) -> Result<BTreeMap<Channel, (Reader, Inventory)>, Error> {
    listener.set_nonblocking(true)?;
    let mut inputs = BTreeMap::new();
    while let Some(missing) = config.channels().find(|it| !inputs.contains_key(it)) {
        if Instant::now() >= deadline {
            return Err(unreachable(config, missing, ErrorKind::TimedOut.into()));
        }
        let stream = match listener.accept() {
            Ok((stream, _)) => stream,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                thread::sleep(RETRY_INTERVAL);
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        stream.set_nonblocking(false)?;
        stream.set_read_timeout(Some(time_until(deadline).max(RETRY_INTERVAL)))?;
        let buffer = Vec::new();
        let mut reader = Reader { stream, buffer };
        // Other programs may connect too, for example to test whether the port is open.
        if let Ok(Packet::Hello(hello)) = reader.packet()
            && is_usable(hello.inventory.last)
        {
            // A second connection from one process replaces that of its earlier run.
            inputs.insert(sender_of(config, &hello)?, (reader, hello.inventory));
        }
    }
    Ok(inputs)
}

fn sender_of(config: &Config, hello: &Hello) -> Result<Channel, Error> {
    let (index, processes) = (config.index, config.addresses.len());
    let channel = config.channel_of(hello.from);
    let channel = channel.filter(|_| (hello.to, hello.processes) == (index, processes));
    channel.ok_or_else(|| {
        Error::Mismatch(format!(
            "process {} expects process {} of {} here, but this is process {index} of {processes}: \
             give all processes the same addresses in the same order",
            hello.from, hello.to, hello.processes
        ))
    })
}

/// The receiving end of a channel.
struct Reader {
    stream: TcpStream,
    buffer: Vec<u8>,
}

impl Reader {
    /// Passes on what arrives, until the connection ends or the peer is dropped.
    fn forward(mut self, channel: Channel, sender: &SyncSender<(Channel, io::Result<Arrival>)>) {
        let mut has_ended = false;
        loop {
            let arrival = self.arrival();
            let is_last = arrival.is_err();
            // After the end of its channel, the sender may exit.
            if is_last && has_ended {
                return;
            }
            has_ended |= matches!(arrival, Ok(Arrival::Envelope(Envelope::End)));
            if sender.send((channel, arrival)).is_err() || is_last {
                return;
            }
        }
    }

    fn arrival(&mut self) -> io::Result<Arrival> {
        match self.frame()? {
            Envelope::Data { colour, message } => match parse(&message)? {
                Packet::Message(message) => {
                    Ok(Arrival::Envelope(Envelope::Data { colour, message }))
                }
                Packet::Saved(id) => Ok(Arrival::Saved(SnapshotId(id))),
                Packet::Hello(_) | Packet::Resume(..) => Err(invalid("it repeats the handshake")),
            },
            Envelope::Marker { id, .. } if !is_usable(id.0) => {
                Err(invalid("a marker's ID is too high"))
            }
            envelope => Ok(Arrival::Envelope(envelope)),
        }
    }

    fn packet(&mut self) -> io::Result<Packet> {
        match self.frame()? {
            Envelope::Data { message, .. } => parse(&message),
            _ => Err(invalid("it skips the handshake")),
        }
    }

    fn frame(&mut self) -> io::Result<Envelope<Vec<u8>>> {
        loop {
            if let Some((envelope, length)) =
                frame::decode(&self.buffer, BODY_MAX).map_err(invalid)?
            {
                self.buffer.drain(..length);
                return Ok(envelope);
            }
            let mut chunk = [0; 4_096];
            match self.stream.read(&mut chunk) {
                Ok(0) => return Err(io::Error::new(ErrorKind::UnexpectedEof, "it was closed")),
                Ok(length) => self.buffer.extend(&chunk[..length]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
}

/// Whether an ID and many after it can be in the names of files.
fn is_usable(id: u64) -> bool {
    id < ID_MAX / 4
}

fn parse(bytes: &[u8]) -> io::Result<Packet> {
    postcard::from_bytes(bytes).map_err(invalid)
}

fn invalid(cause: impl core::fmt::Display) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("{cause}"))
}

fn unreachable(config: &Config, channel: Channel, source: io::Error) -> Error {
    let process = config.process_of(channel);
    Error::Unreachable {
        process,
        address: config.addresses[process].clone(),
        source,
    }
}

fn time_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}
