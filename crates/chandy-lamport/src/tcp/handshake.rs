//! Connects all processes, and finds the snapshot from which they continue.
//!
//! A process may restart while the others are connecting, so each attempt has an *incarnation*
//! number. A process that has heard from all others sends them its *view*, the list of these
//! numbers. It is done once all have sent the same view. They then know the same inventories, and
//! so choose the same snapshot. Until then it replaces closed connections. If it started again
//! instead, its own restart would disturb the others, and that could repeat for ever.
//!
//! A process of another job may connect by mistake, and claim the index of one of ours. It never
//! learns our incarnation, because we send that only to our own addresses. A connection therefore
//! replaces another one only after it has sent a view with our incarnation.

use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind, Read};
use std::thread;
use std::time::{Duration, Instant};

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use tcp_mesh::{Acceptor, Inbox, Port, Stream};

use super::config::Config;
use super::error::Error;
use super::parts::Inventory;
use super::wire::{Hello, Packet, Reader, invalid, read_frame, write_packet};
use crate::{Channel, Envelope, SnapshotId};

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a host that does not answer may delay the work for the others.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Further candidates are closed, and so connect again.
const CANDIDATES_MAX: usize = 256;

/// The connections of each channel, and where all processes continue.
pub(super) struct Connected {
    pub(super) inputs: Vec<Reader>,
    pub(super) outputs: Vec<Stream>,
    /// The newest snapshot of which every process has an intact part.
    pub(super) snapshot: SnapshotId,
    /// New snapshots get higher IDs, so that parts from different runs never form one snapshot.
    pub(super) last: SnapshotId,
    /// A random number that is the same for all processes, and new each time that they connect.
    pub(super) run: u64,
}

struct Incoming {
    reader: Reader,
    hello: Hello,
    /// The last view that has arrived.
    view: Vec<u64>,
}

struct Outgoing {
    stream: Stream,
    /// The last view that was sent.
    view: Vec<u64>,
}

struct Handshake<'a> {
    config: &'a Config,
    inventory: Inventory,
    incarnation: u64,
    acceptor: Acceptor<Port, Inbox>,
    inputs: BTreeMap<Channel, Incoming>,
    /// Connections that have sent their `Hello`, but are not in `inputs` yet.
    candidates: Vec<(Channel, Incoming)>,
    /// Why the last `Hello` was refused. It may explain a timeout.
    mismatch: Option<String>,
    /// Outputs whose TLS handshake is in progress. Waiting for it would keep two processes that
    /// dial each other from accepting.
    opening: BTreeMap<Channel, Stream>,
    outputs: BTreeMap<Channel, Outgoing>,
    dial_errors: BTreeMap<Channel, io::Error>,
}

pub(super) fn connect(
    config: &Config,
    port: Port,
    inventory: Inventory,
) -> Result<Connected, Error> {
    let deadline = Instant::now() + config.timeout;
    let mut handshake = Handshake {
        config,
        inventory,
        incarnation: RandomState::new().hash_one((config.index, std::process::id())),
        acceptor: Acceptor::new(port),
        inputs: BTreeMap::new(),
        candidates: Vec::new(),
        mismatch: None,
        opening: BTreeMap::new(),
        outputs: BTreeMap::new(),
        dial_errors: BTreeMap::new(),
    };
    loop {
        handshake.dial();
        handshake.accept()?;
        handshake.choose_inputs();
        let Some(missing) = handshake.exchange_views() else {
            return handshake.finish();
        };
        if Instant::now() >= deadline {
            let process = config.process_of(missing);
            let address = config.addresses[process].clone();
            if let Some(mismatch) = handshake.mismatch {
                let text = format!("cannot reach process {process} at {address}, and {mismatch}");
                return Err(Error::Mismatch(text));
            }
            let cause = handshake.dial_errors.remove(&missing);
            return Err(Error::Unreachable {
                process,
                address,
                source: cause.unwrap_or_else(|| ErrorKind::TimedOut.into()),
            });
        }
        thread::sleep(POLL_INTERVAL);
    }
}

impl Handshake<'_> {
    /// Makes one attempt to open each output that is missing or closed.
    fn dial(&mut self) {
        for channel in self.config.channels() {
            if self
                .outputs
                .get(&channel)
                .is_some_and(|it| is_open(&it.stream))
            {
                continue;
            }
            match self.open(channel) {
                Ok(stream) => {
                    let view = Vec::new();
                    self.outputs.insert(channel, Outgoing { stream, view });
                    self.dial_errors.remove(&channel);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => drop(self.dial_errors.insert(channel, error)),
            }
        }
    }

    /// After `WouldBlock`, the next call continues the attempt.
    fn open(&mut self, channel: Channel) -> io::Result<Stream> {
        let to = self.config.process_of(channel);
        let timeout = self.config.timeout;
        let address = &self.config.addresses[to];
        let stream = match self.opening.remove(&channel) {
            Some(stream) => stream,
            None => self
                .config
                .security
                .dial(address, timeout.min(DIAL_TIMEOUT))?,
        };
        stream.socket().set_nonblocking(true)?;
        if let Err(error) = stream.handshake() {
            if error.kind() == ErrorKind::WouldBlock {
                self.opening.insert(channel, stream);
            }
            return Err(error);
        }
        stream.socket().set_nonblocking(false)?;
        stream.socket().set_write_timeout(Some(timeout))?;
        let hello = Hello {
            from: self.config.index,
            to,
            processes: self.config.addresses.len(),
            incarnation: self.incarnation,
            inventory: self.inventory.clone(),
        };
        write_packet(&stream, &Packet::Hello(hello))?;
        Ok(stream)
    }

    /// Makes candidates of the connections whose `Hello` has arrived.
    fn accept(&mut self) -> Result<(), Error> {
        while let Ok((stream, inbox, hello)) = self.acceptor.try_accept(read_hello) {
            match self.sender_of(&hello) {
                Ok(channel) if self.candidates.len() < CANDIDATES_MAX => {
                    let input = Incoming {
                        reader: Reader { stream, inbox },
                        hello,
                        view: Vec::new(),
                    };
                    self.candidates.push((channel, input));
                }
                Ok(_) => {}
                // This process has reached itself, so its own addresses are wrong.
                Err(mismatch) if hello.incarnation == self.incarnation => {
                    return Err(Error::Mismatch(mismatch));
                }
                Err(mismatch) => self.mismatch = Some(mismatch),
            }
        }
        Ok(())
    }

    /// Makes a candidate the input of its channel if there is none, or if it has heard from us.
    fn choose_inputs(&mut self) {
        for (channel, mut candidate) in core::mem::take(&mut self.candidates) {
            if candidate.poll_view().is_err() {
                continue;
            }
            let has_heard_from_us = candidate.view.contains(&self.incarnation);
            if has_heard_from_us || !self.inputs.contains_key(&channel) {
                self.inputs.insert(channel, candidate);
            } else {
                self.candidates.push((channel, candidate));
            }
        }
    }

    fn sender_of(&self, hello: &Hello) -> Result<Channel, String> {
        let (index, processes) = (self.config.index, self.config.addresses.len());
        let channel = self.config.channel_of(hello.from);
        let channel = channel.filter(|_| (hello.to, hello.processes) == (index, processes));
        channel.ok_or_else(|| {
            format!(
                "process {} expects process {} of {} here, but this is process {index} of \
                 {processes}: give all processes the same addresses in the same order",
                hello.from, hello.to, hello.processes
            )
        })
    }

    /// Returns a channel whose process has not agreed yet, or `None` if all have.
    fn exchange_views(&mut self) -> Option<Channel> {
        let mut view = Vec::new();
        for channel in self.config.channels() {
            match self.inputs.get(&channel) {
                Some(input) => view.push(input.hello.incarnation),
                None => return Some(channel),
            }
        }
        view.insert(self.config.index, self.incarnation);
        self.outputs.retain(|_, output| output.send(&view).is_ok());
        self.inputs.retain(|_, input| input.receive(&view).is_ok());
        self.config.channels().find(|channel| {
            let has_agreed = self.inputs.get(channel).is_some_and(|it| it.view == view);
            !has_agreed || !self.outputs.contains_key(channel)
        })
    }

    fn finish(self) -> Result<Connected, Error> {
        let hellos = self.inputs.values().map(|input| &input.hello);
        let mut inventories: Vec<_> = hellos.clone().map(|hello| &hello.inventory).collect();
        inventories.insert(self.config.index, &self.inventory);
        let is_common = |part: &&_| inventories.iter().all(|it| it.intact.contains(*part));
        let Some(&(snapshot, _)) = self.inventory.intact.iter().rfind(is_common) else {
            let lines = inventories.iter().enumerate();
            let lines = lines.map(|(index, newest)| format!("process {index} has {newest}"));
            return Err(Error::NoCommonSnapshot(Vec::from_iter(lines).join(", ")));
        };
        let last = inventories.iter().map(|it| it.last).max().unwrap_or(0);
        let run = hellos.fold(self.incarnation, |run, hello| run ^ hello.incarnation);
        let inputs: Vec<_> = self.inputs.into_values().map(|it| it.reader).collect();
        for reader in &inputs {
            reader.stream.socket().set_nonblocking(false)?;
        }
        Ok(Connected {
            inputs,
            outputs: self.outputs.into_values().map(|it| it.stream).collect(),
            snapshot: SnapshotId(snapshot),
            last: SnapshotId(last),
            run,
        })
    }
}

impl Outgoing {
    fn send(&mut self, view: &[u64]) -> io::Result<()> {
        if self.view != view {
            self.view = view.to_vec();
            write_packet(&self.stream, &Packet::View(view.to_vec()))?;
        }
        Ok(())
    }
}

impl Incoming {
    /// Reads the sender's next view, unless it has sent this one. Its messages may follow that.
    fn receive(&mut self, view: &[u64]) -> io::Result<()> {
        if self.view != view {
            self.poll_view()?;
        }
        Ok(())
    }

    fn poll_view(&mut self) -> io::Result<()> {
        match poll_packet(&mut self.reader)? {
            Some(Packet::View(theirs)) => self.view = theirs,
            Some(_) => return Err(invalid("it has agreed on an earlier view")),
            None => {}
        }
        Ok(())
    }
}

fn read_hello(stream: &mut Stream, inbox: &mut Inbox) -> io::Result<Hello> {
    match read_frame(stream, inbox)? {
        Envelope::Data {
            message: Packet::Hello(hello),
            ..
        } => Ok(hello),
        _ => Err(invalid("it has not begun with its `Hello`")),
    }
}

fn poll_packet(reader: &mut Reader) -> io::Result<Option<Packet>> {
    match read_frame(&reader.stream, &mut reader.inbox) {
        Ok(Envelope::Data { message, .. }) => Ok(Some(message)),
        Ok(_) => Err(invalid("it has left the handshake")),
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
        Err(error) => Err(error),
    }
}

/// The receiver never writes, so an output becomes readable only when it is closed.
fn is_open(mut output: &Stream) -> bool {
    let socket = output.socket();
    let read = socket
        .set_nonblocking(true)
        .and_then(|()| output.read(&mut [0]));
    socket.set_nonblocking(false).is_ok()
        && read.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}
