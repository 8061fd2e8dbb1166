//! User networking in a process of its own, for `--isolate`. Neither seccomp nor Landlock can
//! filter by address, so a VMM that may connect at all could reach the host's loopback interface.
//! This process has the sockets and no files; the VMM only exchanges frames with it.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitCode, Stdio};
use std::{env, mem};

use anyhow::{Context, Result, anyhow, ensure};
use linux_guests::outside::Outside;
use machine::devices::{Section, StateError};
use machine::network::Wire;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use vmm_sandbox::{Calls, Sandbox};

use crate::config::Forward;
use crate::invocation::warn;

/// This program serves the network if it is started under this name.
pub(crate) const NAME: &str = "softmetal-network";
const MESSAGE_MAX: u32 = 256 << 20;
/// The maximum number of guest frames per exchange. Further frames are dropped, as if a queue were
/// full.
const FRAMES_MAX: usize = 2048;

/// A request to the network process, mirroring a method of [`Wire`]. Requests follow an initial
/// message that lists the forwarded ports.
#[derive(Serialize, Deserialize)]
enum Request {
    Advance { now: u64, sent: Vec<ByteBuf> },
    Save,
    Restore(Section),
}

/// The VMM's handle to the network process.
pub(crate) struct NetworkProcess {
    /// The connection to the process, or `None` after a failure.
    socket: RefCell<Option<UnixStream>>,
    child: Child,
    sent: Vec<ByteBuf>,
    deadline: Option<u64>,
}

impl NetworkProcess {
    /// Starts the process. Also returns the host port for each of `forwards`.
    pub(crate) fn start(forwards: &[Forward]) -> Result<(Self, Vec<u16>)> {
        let (socket, other) = UnixStream::pair()?;
        // Shield the child from terminal signals, so that the command still has a network while it
        // cleans up.
        let child = Command::new(env::current_exe()?)
            .arg0(NAME)
            .env_clear()
            .process_group(0)
            .stdin(OwnedFd::from(other))
            .stdout(Stdio::null())
            .spawn()
            .context("cannot start the network's process")?;
        let forwards: Vec<_> = forwards
            .iter()
            .map(|ports| (ports.from, ports.to))
            .collect();
        send(&socket, &forwards)?;
        let ports = receive::<Result<_, String>>(&socket)?.map_err(|error| anyhow!(error))?;
        let socket = RefCell::new(Some(socket));
        Ok((
            Self {
                socket,
                child,
                sent: Vec::new(),
                deadline: Some(0),
            },
            ports,
        ))
    }

    fn call<T: DeserializeOwned>(&self, request: &Request) -> Option<T> {
        let socket = self.socket.take()?;
        let reply = send(&socket, request).and_then(|()| receive(&socket));
        match &reply {
            Ok(_) => drop(self.socket.replace(Some(socket))),
            Err(error) => warn(format_args!("the guest has lost its network: {error:#}")),
        }
        reply.ok()
    }

    fn try_call<T: DeserializeOwned>(&self, request: &Request) -> Result<T, String> {
        self.call(request)
            .unwrap_or_else(|| Err("the network's process has ended".to_owned()))
    }
}

impl Wire for NetworkProcess {
    fn send(&mut self, frame: &[u8], now: u64) {
        if self.sent.len() < FRAMES_MAX {
            self.sent.push(ByteBuf::from(frame));
        }
        self.deadline = Some(now);
    }

    fn accepts_large_tcp(&self) -> bool {
        true
    }

    fn advance(&mut self, now: u64, frames: &mut VecDeque<Vec<u8>>) {
        let sent = mem::take(&mut self.sent);
        let received: Vec<ByteBuf>;
        (received, self.deadline) = self
            .call(&Request::Advance { now, sent })
            .unwrap_or_default();
        frames.extend(received.into_iter().map(ByteBuf::into_vec));
    }

    fn next_deadline(&self) -> Option<u64> {
        self.deadline
    }

    fn resume(&mut self, now: u64) {
        self.deadline = Some(now);
    }

    fn save(&self) -> Result<Section, StateError> {
        self.try_call(&Request::Save).map_err(StateError::busy)
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        self.try_call(&Request::Restore(saved.clone()))
            .map_err(StateError::invalid)
    }
}

impl Drop for NetworkProcess {
    /// Waits for the process to exit, so that the next VM can listen on the same ports.
    fn drop(&mut self) {
        self.socket.take();
        let _ = self.child.wait();
    }
}

/// Runs the network process. Serves the VMM's requests on standard input until the VMM closes the
/// connection.
pub(crate) fn serve() -> Result<ExitCode> {
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let opened = open(&receive::<Vec<_>>(&socket)?).map_err(|error| format!("{error:#}"));
    send(&socket, &opened.as_ref().map(|(_, ports)| ports))?;
    let Ok((mut network, _)) = opened else {
        return Ok(ExitCode::FAILURE);
    };
    while receive(&socket)
        .and_then(|request| serve_request(&socket, &mut network, request))
        .is_ok()
    {}
    Ok(ExitCode::SUCCESS)
}

fn open(forwards: &[(u16, u16)]) -> Result<(Outside, Vec<u16>)> {
    let mut network = Outside::new()?.allow_outbound().deny_host();
    let ports = forwards
        .iter()
        .map(|&(from, to)| Forward { from, to }.listen(&mut network));
    let ports = ports.collect::<Result<_>>()?;
    let mut sandbox = Sandbox::new();
    sandbox.allow(Calls::Streams).allow(Calls::Connect);
    sandbox
        .enter()
        .context("--isolate cannot confine the network's process")?;
    Ok((network, ports))
}

fn serve_request(socket: &UnixStream, network: &mut Outside, request: Request) -> Result<()> {
    let text = |error: StateError| error.to_string();
    match request {
        Request::Advance { now, sent } => {
            let mut frames = VecDeque::new();
            for frame in sent {
                network.send(&frame, now);
            }
            network.advance(now, &mut frames);
            let frames: Vec<_> = frames.into_iter().map(ByteBuf::from).collect();
            send(socket, &(frames, network.next_deadline()))
        }
        Request::Save => send(socket, &network.save().map_err(text)),
        Request::Restore(saved) => send(socket, &network.restore(&saved).map_err(text)),
    }
}

fn send(mut socket: &UnixStream, message: &impl Serialize) -> Result<()> {
    let bytes = postcard::to_vec(message)?;
    let length = u32::try_from(bytes.len())?.to_le_bytes();
    Ok(socket.write_all(&[&length[..], &bytes].concat())?)
}

fn receive<T: DeserializeOwned>(mut socket: &UnixStream) -> Result<T> {
    let mut length = [0; 4];
    socket.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length);
    ensure!(length <= MESSAGE_MAX, "a message has {length} bytes");
    let mut bytes = vec![0; length as usize];
    socket.read_exact(&mut bytes)?;
    postcard::from_bytes(&bytes).context("a message cannot be decoded")
}
