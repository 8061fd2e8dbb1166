//! Runs a Linux program as a unikernel, forwarding its output, a port and its exit code.

use std::io::{self, ErrorKind, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use linux_images::internal::ErrorContext;
use machine::devices::{VirtioShare, VirtioSlot};
use machine::kernel::KernelImage;
use machine::{Machine, Stop};
use mio::net::TcpListener;
use mio::{Events, Interest, Poll, Token};

use super::{Program, Share};
use crate::realtime::{Network, RealtimeVm};
use crate::server::{Description, stamp_boot_time};
use crate::{Error, Result, share};

/// Runs a program to completion, with its output on standard output. `kernel` is an image that
/// calls `unikernel::linux::run`. `port` is a host port on 127.0.0.1 and the guest port to forward
/// it to.
///
/// # Errors
///
/// When the VM cannot be built, or ends without an exit code.
pub fn run(
    kernel: KernelImage,
    program: &Program,
    memory: u64,
    port: Option<(u16, u16)>,
) -> Result<ExitCode> {
    let archive = program.archive()?;
    let poll = Poll::new()?;
    let forward = port.map(|ports| open_forward(&poll, ports)).transpose()?;
    let (began, command_line) = stamp_boot_time(&program.command_line());
    let network = Network::default();
    let mut builder = Machine::builder(kernel)
        .initrd(archive)
        .command_line(&command_line)
        .memory(memory)
        .time_limit(Duration::MAX)
        .console(Lines::new(io::stdout()));
    if forward.is_some() {
        builder = builder.network_to(network.clone());
    }
    for (number, shared) in program.shares.iter().enumerate() {
        let folder = share::open(&shared.folder, shared.is_read_only)?;
        let share = VirtioShare::new(&Share::mount_tag(number), folder)
            .doing(|| format!("share {}", shared.folder.display()))?;
        builder =
            builder.device(|board, ram| board.plug(|socket| VirtioSlot::new(share, ram, socket)));
    }
    let live = RealtimeVm::new(builder.build()?, network, began);
    serve(live, poll, forward.as_ref())
}

/// A listener on 127.0.0.1, and the guest port that it forwards to.
pub(crate) type PortForward = (TcpListener, u16);

/// Opens a forwarded port and logs its address.
pub(crate) fn open_forward(poll: &Poll, (own, inner): (u16, u16)) -> Result<PortForward> {
    share::raise_file_limit();
    let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, own));
    let mut listener = TcpListener::bind(listen).doing(|| format!("listen on port {own}"))?;
    let address = listener.local_addr()?;
    log::info!(target: "progress", "port {inner} of the program is at {address}");
    let registry = poll.registry();
    registry.register(&mut listener, LISTENER, Interest::READABLE)?;
    Ok((listener, inner))
}

/// Runs a guest until it ends; returns its exit code.
pub(crate) fn serve(
    mut live: RealtimeVm,
    mut poll: Poll,
    forward: Option<&PortForward>,
) -> Result<ExitCode> {
    let stop = run_until_exit(&mut live, &mut poll, forward)?;
    let code = live.machine.exit_code();
    let code = code.ok_or_else(|| Error::Guest {
        reason: format!("the guest ended without an exit code: {stop:?}"),
        printed: String::new(),
    })?;
    Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)))
}

/// Runs a guest until it exits, accepting clients on `forward`.
fn run_until_exit(
    live: &mut RealtimeVm,
    poll: &mut Poll,
    forward: Option<&PortForward>,
) -> Result<Stop> {
    let mut events = Events::with_capacity(1024);
    // When to call `accept` next, if clients may be waiting.
    let mut next_poll = None;
    let mut has_warned = false;
    loop {
        let now = Instant::now();
        if live.due.is_some_and(|due| due <= now)
            && let Some(stop) = live.run_slice()
        {
            return Ok(stop);
        }
        if let Some(port) = live.take_refused_port().filter(|_| !has_warned) {
            has_warned = true;
            log::warn!(
                "a client was refused: the program does not listen on port {port} now. If it has another one, name both: --port {port}:PORT"
            );
        }
        let next = [live.due, next_poll].into_iter().flatten().min();
        let wait = next.map(|next| next.saturating_duration_since(Instant::now()));
        match poll.poll(&mut events, wait) {
            Err(error) if error.kind() != ErrorKind::Interrupted => return Err(error.into()),
            _ => {}
        }
        for event in &events {
            match event.token() {
                LISTENER => next_poll = Some(Instant::now()),
                _ => live.handle_event(event),
            }
        }
        if let Some((listener, port)) = forward
            && next_poll.is_some_and(|at| at <= Instant::now())
        {
            next_poll = loop {
                match listener.accept() {
                    // If the connection limit has been reached, this closes the client's
                    // connection.
                    Ok((client, _)) => drop(live.connect(client, *port, poll.registry())),
                    Err(error) if error.kind() == ErrorKind::WouldBlock => break None,
                    Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                    // Back off: file descriptors are exhausted until another connection closes.
                    Err(_) => break Some(Instant::now() + RETRY),
                }
            };
        }
    }
}

/// Describes a server guest for `program`. `ready` is the line that signals readiness.
///
/// # Errors
///
/// As [`Program::archive`].
pub fn server(
    kernel: KernelImage,
    program: &Program,
    memory: u64,
    port: u16,
    ready: &str,
) -> Result<Description> {
    Ok(Description {
        kernel,
        initrd: Some(program.archive()?),
        command_line: program.command_line(),
        memory,
        disk: None,
        port,
        ready: ready.into(),
        shown: false,
    })
}

/// A writer that converts a serial console's CRLF line endings back to LF.
#[derive(Debug)]
pub struct Lines<W: Write> {
    to: W,
    has_return: bool,
}

impl<W: Write> Lines<W> {
    /// Creates a writer that passes the converted output to `to`.
    pub fn new(to: W) -> Self {
        let has_return = false;
        Self { to, has_return }
    }
}

impl<W: Write> Write for Lines<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut plain = Vec::with_capacity(bytes.len() + 1);
        for &byte in bytes {
            if self.has_return && byte != b'\n' {
                plain.push(b'\r');
            }
            self.has_return = byte == b'\r';
            if !self.has_return {
                plain.push(byte);
            }
        }
        self.to.write_all(&plain)?;
        self.to.flush()?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

impl<W: Write> Drop for Lines<W> {
    fn drop(&mut self) {
        if self.has_return {
            // The reader may have ended already.
            let _ = self.to.write_all(b"\r").and_then(|()| self.to.flush());
        }
    }
}

const LISTENER: Token = Token(usize::MAX - 1);
/// The backoff after `accept` fails for lack of file descriptors.
const RETRY: Duration = Duration::from_millis(100);
