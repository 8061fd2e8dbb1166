//! A command's connection to the background process. The client sends one request. It receives one
//! response when the daemon is ready, and a second after closing its write side. Each message is a
//! line of JSON.

use std::env;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use durable_files::DirLock;
use linux_guests::docker::SharedFolder;
use linux_guests::limits;
use linux_guests::output::say;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Options;
use super::store::Store;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Purpose {
    /// Keeps the daemon running for as long as the client's connection is open.
    Command,
    /// The daemon keeps running until a `Stop` request.
    Keep,
    Stop,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) purpose: Purpose,
    #[serde(rename = "folders")]
    pub(super) dirs: Vec<SharedFolder>,
    pub(super) options: Options,
}

/// A note for the user, which may be empty, or an error.
pub(super) type Response = Result<String, String>;

/// A claim on the daemon, which keeps running at least until this value is dropped or this process
/// is killed.
#[derive(Debug)]
pub(super) struct Lease(BufReader<UnixStream>);

impl Lease {
    /// Acquires a lease on the store's daemon, and starts the daemon if it is not running.
    pub(super) fn acquire(
        store: &Store,
        purpose: Purpose,
        dirs: Vec<SharedFolder>,
        options: &Options,
    ) -> Result<Self> {
        store.create()?;
        let request = Request {
            purpose,
            dirs,
            options: options.clone(),
        };
        let mut server: Option<Child> = None;
        let mut waiting = Some(Instant::now());
        loop {
            if let Some(lease) = Self::connect(store, &request)? {
                return Ok(lease);
            }
            if let Some(child) = &mut server {
                match child.try_wait()? {
                    // The process exited normally after serving another invocation, so a new one
                    // may be started.
                    Some(status) if status.success() => server = None,
                    Some(status) => {
                        bail!(
                            "the daemon's process has ended ({status}){}",
                            log_for_error_message(store)
                        )
                    }
                    None => {}
                }
            } else if let Some(lock) = store.try_lock()? {
                server = Some(start(store, options, lock)?);
            } else if waiting.take_if(|since| since.elapsed() > QUIET).is_some() {
                say("docker:  waiting for another command that is creating or stopping the VM");
            }
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Connects to the store's daemon. Returns `None` if none is running, or if it was about to
    /// stop.
    fn connect(store: &Store, request: &Request) -> Result<Option<Self>> {
        let Ok(stream) = UnixStream::connect(store.lease_socket()) else {
            return Ok(None);
        };
        if send(&stream, request).is_err() {
            return Ok(None);
        }
        let mut stream = BufReader::new(stream);
        let response = receive(&mut stream).map(print_response).transpose()?;
        Ok(response.map(|()| Self(stream)))
    }

    /// Releases the lease. If it was the last one, waits until the daemon has stopped.
    pub(super) fn end(mut self) -> Result<()> {
        let _ = self.0.get_ref().shutdown(Shutdown::Write);
        let response = receive(&mut self.0).context(
            "the daemon's process was killed; if the host ran out of memory, use less --memory",
        )?;
        // Wait for the connection to close. After the last lease, this happens when the background
        // process has exited and released its lock.
        let _ = self.0.read(&mut [0]);
        print_response(response)
    }
}

/// Stops the daemon if one is running, or makes it stop after its last command.
pub(super) fn stop(store: &Store) -> Result<()> {
    let request = Request {
        purpose: Purpose::Stop,
        dirs: Vec::new(),
        options: Options::default(),
    };
    Lease::connect(store, &request)?.map_or(Ok(()), Lease::end)
}

/// The arguments of the background process.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Plan {
    pub(super) machine: PathBuf,
    pub(super) options: Options,
}

/// Builds the snapshot in this process, where the user sees progress. Then starts the background
/// process, which inherits the locked directory as its standard input.
fn start(store: &Store, options: &Options, lock: DirLock) -> Result<Child> {
    let machine = store.ensure_snapshot(options.system_settings(limits::memory())?)?;
    let options = options.clone();
    let plan = serde_json::to_string(&Plan { machine, options }).context("--store")?;
    let log = File::create(store.log()).with_context(|| store.log().display().to_string())?;
    let mut command = Command::new(env::current_exe()?);
    command
        .args(["docker", "serve", &plan, "--store"])
        .arg(&store.parent);
    command
        .current_dir("/")
        .stdin(lock.into_directory())
        .stdout(log.try_clone()?)
        .stderr(log);
    let started = command.spawn().map_err(limits::explained);
    started.context("cannot start the daemon's process")
}

fn log_for_error_message(store: &Store) -> String {
    match fs::read_to_string(store.log()).unwrap_or_default().trim() {
        "" => String::new(),
        text => format!(":\n{text}"),
    }
}

fn print_response(response: Response) -> Result<()> {
    let note = response.map_err(|error| anyhow!(error))?;
    if !note.is_empty() {
        say(format_args!("docker:  {note}"));
    }
    Ok(())
}

pub(super) fn send(mut to: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    to.write_all((serde_json::to_string(message)? + "\n").as_bytes())
}

pub(super) fn receive<T: DeserializeOwned>(from: &mut impl BufRead) -> Option<T> {
    let mut line = String::new();
    from.take(LINE_MAX).read_line(&mut line).ok()?;
    serde_json::from_str(&line).ok()
}

const LINE_MAX: u64 = 1 << 20;
/// How long to wait for the daemon before printing a message.
const QUIET: Duration = Duration::from_secs(2);
