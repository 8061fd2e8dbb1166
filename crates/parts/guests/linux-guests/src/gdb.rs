//! A gdb stub with reverse execution, for guests on the `x86-dbt` engine.

mod floating_point;
mod monitor;
mod stub;
mod target;

use std::io::{self, ErrorKind};
use std::marker::PhantomData;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};

use gdbstub::common::Signal;
use gdbstub::conn::ConnectionExt;
use gdbstub::stub::run_blocking::{BlockingEventLoop, Event, WaitForStopReasonError};
use gdbstub::stub::{DisconnectReason, GdbStub, MultiThreadStopReason};
use linux_images::internal::ErrorContext;
use machine::engines::DbtEngine;
use machine::replay::{Replay, Travel};
use machine::{Board, Stop};

use target::{DebugTarget, Failure};

use crate::{Error, Result};

/// Listens for gdb connections.
#[derive(Debug)]
pub struct Server(TcpListener);

/// The guest's state at the end of a debug session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Left {
    /// The debugger detached, and the guest can continue.
    Running,
    /// The guest stopped during the session.
    Ended(Stop),
    /// The debugger killed the guest.
    Killed,
}

/// Handles guest output during a debug session.
pub trait Screen {
    /// Mutes or unmutes output. It is muted while the guest re-executes instructions.
    fn mute(&mut self, muted: bool);
    /// Prints output from the debug console.
    fn print(&mut self, bytes: &[u8]);
}

/// The options of a debug session.
#[derive(Debug)]
pub struct Way {
    /// The state for reverse execution.
    pub travel: Travel,
    /// Whether the session replays a recording, in which case gdb cannot modify the guest.
    pub is_recorded: bool,
    /// Whether to start at the end of the recording.
    pub from_end: bool,
}

impl Server {
    /// Listens on a loopback port; 0 picks a free one.
    ///
    /// # Errors
    ///
    /// When the port is in use.
    pub fn new(port: u16) -> Result<Self> {
        // A debugger has full control of the guest, so accept only local connections.
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port));
        let listener = listener.doing(|| format!("wait for gdb on port {port}"))?;
        Ok(Self(listener))
    }

    /// The listening address.
    ///
    /// # Errors
    ///
    /// If the socket cannot be queried.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    /// Waits for a debugger.
    ///
    /// # Errors
    ///
    /// If `accept` fails.
    pub fn wait(&self) -> io::Result<TcpStream> {
        self.0.set_nonblocking(false)?;
        configure_stream(self.0.accept()?.0)
    }

    /// Accepts a pending connection without blocking.
    ///
    /// # Errors
    ///
    /// If `accept` fails.
    pub fn look(&self) -> io::Result<Option<TcpStream>> {
        self.0.set_nonblocking(true)?;
        match self.0.accept() {
            Ok((stream, _)) => configure_stream(stream).map(Some),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error),
        }
    }
}

fn configure_stream(stream: TcpStream) -> io::Result<TcpStream> {
    stream.set_nonblocking(false)?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Runs a debug session on `stream`. Leaves the VM at the furthest instruction that it reached, and
/// returns the outcome and the replay log.
///
/// # Errors
///
/// If the VM cannot continue.
pub fn debug(
    stream: TcpStream,
    (engine, board): (&mut DbtEngine, &mut Board),
    way: Way,
    screen: &mut dyn Screen,
) -> Result<(Left, Replay)> {
    let line = stream.try_clone().doing(|| "use gdb's connection".into())?;
    let from_end = way.from_end;
    let mut target = DebugTarget::new((&mut *engine, &mut *board), way, screen, line);
    if from_end {
        target.go_to_end().map_err(|Failure(error)| error)?;
    }
    let stub = GdbStub::<DebugTarget<'_>, TcpStream>::new(stream);
    let left = match stub.run_blocking::<Loop<'_>>(&mut target) {
        Ok(DisconnectReason::Kill) => Left::Killed,
        Ok(_) => target.exit_reason().map_or(Left::Running, Left::Ended),
        Err(error) if error.is_target_error() => {
            let failure = error.into_target_error();
            let failure = failure.map(|Failure(error)| error);
            return Err(failure.unwrap_or_else(|| Error::program("gdb", "the guest cannot resume")));
        }
        // Treat a dropped connection as a detach.
        Err(error) if error.is_connection_error() => Left::Running,
        Err(error) => return Err(Error::program("gdb", error.to_string())),
    };
    let replay = target.detach().map_err(|Failure(error)| error)?;
    engine.resume(board);
    Ok((left, replay))
}

struct Loop<'s>(PhantomData<DebugTarget<'s>>);

impl<'s> BlockingEventLoop for Loop<'s> {
    type Target = DebugTarget<'s>;
    type Connection = TcpStream;
    type StopReason = MultiThreadStopReason<u64>;

    fn wait_for_stop_reason(
        target: &mut DebugTarget<'s>,
        connection: &mut TcpStream,
    ) -> Result<Event<Self::StopReason>, WaitForStopReasonError<Failure, io::Error>> {
        loop {
            // Ctrl-C in gdb.
            if connection
                .peek()
                .map_err(WaitForStopReasonError::Connection)?
                .is_some()
            {
                let byte = ConnectionExt::read(connection);
                return byte
                    .map(Event::IncomingData)
                    .map_err(WaitForStopReasonError::Connection);
            }
            let stopped = target.advance();
            if let Some(reason) = stopped.map_err(WaitForStopReasonError::Target)? {
                return Ok(Event::TargetStopped(reason));
            }
        }
    }

    fn on_interrupt(target: &mut DebugTarget<'s>) -> Result<Option<Self::StopReason>, Failure> {
        Ok(Some(target.signal_stop_reason(Signal::SIGINT)))
    }
}
