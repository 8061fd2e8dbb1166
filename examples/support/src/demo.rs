//! Starts and kills the processes of a cluster example, and prints what they do as one timeline.
//!
//! A process reports each step with [`event`], and waits there until the [`Demo`] has printed it.
//! The timeline therefore shows causes before their effects, and the demo can kill a process at an
//! exact step. This module needs Linux.

use std::fmt::Display;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{self, AddressFamily, SocketFlags, SocketType, sockopt};
use rustix::process::{self, Pid, Signal, WaitOptions};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use tempfile::TempDir;

/// Holds the path of the demo's socket in the processes that it starts.
const SOCKET_VARIABLE: &str = "EXAMPLE_DEMO_SOCKET";
const POLL_INTERVAL: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 10_000_000,
};
/// The demo fails after a minute without an event.
const IDLE_POLLS_MAX: u32 = 6_000;

/// Reports a step of this process, which calls itself `source`. Without a demo, prints it.
pub fn event(source: impl Display, text: impl Display) {
    let Some(path) = std::env::var_os(SOCKET_VARIABLE) else {
        // A node keeps serving when nobody reads its output.
        let _ = writeln!(io::stdout(), "{source}: {text}");
        return;
    };
    let report = || {
        // A demo that is killed cannot stop its processes, so the kernel does.
        process::set_parent_process_death_signal(Some(Signal::KILL))?;
        let mut stream = UnixStream::connect(path)?;
        stream.write_all(format!("{source}\t{text}\n").as_bytes())?;
        stream.read_to_end(&mut Vec::new())
    };
    if let Err(error) = report() {
        eprintln!("{source}: the demo has ended: {error}");
        std::process::exit(1);
    }
}

/// A step of a process. The process continues when this is dropped.
#[derive(Debug)]
pub struct Event {
    /// The name of the process.
    pub source: String,
    /// What it does.
    pub text: String,
    stream: UnixStream,
}

/// Addresses on the loopback interface, which the system gives to no other program meanwhile.
#[derive(Debug, Default)]
pub struct Ports(Vec<OwnedFd>);

impl Ports {
    /// Returns an address on which a process can listen, also again after it was killed.
    ///
    /// # Errors
    ///
    /// If no port is free.
    pub fn reserve(&mut self) -> io::Result<String> {
        // Linux does not choose a port that is bound. With `SO_REUSEADDR`, which Rust's listeners
        // set too, a process can still ask for it, because this socket does not listen.
        let (family, flags) = (AddressFamily::INET, SocketFlags::CLOEXEC);
        let socket = net::socket_with(family, SocketType::STREAM, flags, None)?;
        sockopt::set_socket_reuseaddr(&socket, true)?;
        net::bind(&socket, &SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0))?;
        let address = TcpListener::from(socket.try_clone()?).local_addr()?;
        self.0.push(socket);
        Ok(address.to_string())
    }
}

/// A process and its descendants, which are killed on drop.
#[derive(Debug)]
struct ProcessGroup {
    name: String,
    leader: Child,
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let group = Pid::from_child(&self.leader);
        let _ = process::kill_process_group(group, Signal::KILL);
        // The demo adopts orphans, so this waits for the leader's children too.
        while process::waitpgid(group, WaitOptions::empty()).is_ok() {}
    }
}

/// Runs this program several times. Dropping it kills all processes and deletes their files.
#[derive(Debug)]
pub struct Demo {
    // The processes are dropped before their directory.
    groups: Vec<ProcessGroup>,
    directory: TempDir,
    listener: UnixListener,
    ports: Ports,
    is_interrupted: Arc<AtomicBool>,
    start: Instant,
}

impl Demo {
    /// Creates a demo without processes. From now on, Ctrl-C makes its methods fail.
    ///
    /// # Errors
    ///
    /// If the temporary directory cannot be used.
    pub fn new() -> Result<Self> {
        let is_interrupted = Arc::default();
        for signal in [SIGHUP, SIGINT, SIGTERM] {
            signal_hook::flag::register(signal, Arc::clone(&is_interrupted))?;
        }
        process::set_child_subreaper(Some(process::getpid()))?;
        let directory = tempfile::Builder::new()
            .permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700))
            .tempdir()?;
        let listener = UnixListener::bind(directory.path().join("events"))
            .context("cannot create a socket in the temporary directory: set TMPDIR to another")?;
        listener.set_nonblocking(true)?;
        Ok(Self {
            groups: Vec::new(),
            directory,
            listener,
            ports: Ports::default(),
            is_interrupted,
            start: Instant::now(),
        })
    }

    /// The working directory of the processes, which also holds their temporary files.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Reserves addresses on the loopback interface, and returns them separated by spaces.
    ///
    /// # Errors
    ///
    /// If no port is free.
    pub fn addresses(&mut self, count: usize) -> Result<String> {
        let addresses = (0..count).map(|_| self.ports.reserve());
        Ok(addresses.collect::<io::Result<Vec<_>>>()?.join(" "))
    }

    /// Starts this program with `arguments`, which are separated by spaces. `name` is the source of
    /// the process's events.
    ///
    /// # Errors
    ///
    /// If the program cannot be started.
    pub fn start(&mut self, name: &str, arguments: &str) -> Result<()> {
        self.say(format_args!("starts `{arguments}`"))?;
        let leader = Command::new(std::env::current_exe()?)
            .args(arguments.split(' '))
            .current_dir(self.directory())
            .env("TMPDIR", self.directory())
            .env(SOCKET_VARIABLE, self.directory().join("events"))
            .stdin(Stdio::null())
            .process_group(0)
            .spawn()?;
        let name = name.to_owned();
        self.groups.push(ProcessGroup { name, leader });
        Ok(())
    }

    /// Prints the timeline up to the first event that satisfies `is_wanted`, and returns that.
    ///
    /// # Errors
    ///
    /// If a process fails, all have exited, nothing happens for a minute, or on Ctrl-C.
    pub fn wait_for(&mut self, mut is_wanted: impl FnMut(&Event) -> bool) -> Result<Event> {
        loop {
            let event = self.next_event(|groups| groups.is_empty())?;
            let event = event.context("all processes have exited before the expected event")?;
            if is_wanted(&event) {
                return Ok(event);
            }
        }
    }

    /// Prints the timeline until the process `name` has exited successfully.
    ///
    /// # Errors
    ///
    /// If a process fails, nothing happens for a minute, or on Ctrl-C.
    pub fn wait_for_exit(&mut self, name: &str) -> Result<()> {
        let has_exited = |groups: &[ProcessGroup]| groups.iter().all(|group| group.name != name);
        while self.next_event(has_exited)?.is_some() {}
        Ok(())
    }

    /// Kills the process that waits at `event`, before it takes another step.
    ///
    /// # Errors
    ///
    /// If the process has ended already.
    pub fn kill(&mut self, event: Event, when: &str) -> Result<()> {
        let Event { source, stream, .. } = event;
        self.say(format_args!("KILLS {source} with SIGKILL, {when}"))?;
        process::kill_process(sockopt::socket_peercred(&stream)?.pid, Signal::KILL)?;
        self.groups.retain(|group| group.name != source);
        Ok(())
    }

    /// Adds a line of the demo's own to the timeline.
    ///
    /// # Errors
    ///
    /// If standard output cannot be written.
    pub fn say(&self, text: impl Display) -> Result<()> {
        self.print("demo", text)
    }

    fn print(&self, source: &str, text: impl Display) -> Result<()> {
        let seconds = self.start.elapsed().as_secs_f64();
        let written = writeln!(io::stdout(), "{seconds:6.3} s  {source:<14} {text}");
        match written {
            // The cluster is still tried to its end, so that the exit code is a verdict.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
            written => written.context("cannot write to standard output"),
        }
    }

    /// Prints and returns the next event. Returns `None` once the running processes satisfy `stop`.
    fn next_event(&mut self, stop: impl Fn(&[ProcessGroup]) -> bool) -> Result<Option<Event>> {
        for _ in 0..IDLE_POLLS_MAX {
            ensure!(!self.is_interrupted.load(Ordering::Relaxed), "interrupted");
            self.remove_exited()?;
            if stop(&self.groups) {
                return Ok(None);
            }
            if let Some(event) = self.accept()? {
                self.print(&event.source, &event.text)?;
                return Ok(Some(event));
            }
            // A signal may end the wait early.
            let listener = PollFd::new(&self.listener, PollFlags::IN);
            let _ = poll(&mut [listener], Some(&POLL_INTERVAL));
        }
        bail!("nothing has happened for a minute")
    }

    fn accept(&self) -> Result<Option<Event>> {
        let stream = match self.listener.accept() {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
            accepted => accepted?.0,
        };
        let mut line = String::new();
        BufReader::new(&stream).read_line(&mut line)?;
        // The line is empty if another thread of a killed process had just connected.
        let parts = line.trim_end().split_once('\t');
        Ok(parts.map(|(source, text)| Event {
            source: source.to_owned(),
            text: text.to_owned(),
            stream,
        }))
    }

    fn remove_exited(&mut self) -> Result<()> {
        for index in (0..self.groups.len()).rev() {
            if let Some(status) = self.groups[index].leader.try_wait()? {
                let group = self.groups.remove(index);
                ensure!(status.success(), "{} has failed ({status})", group.name);
            }
        }
        Ok(())
    }
}
