//! The background process: it runs the VM while there are leases.

use std::fs;
use std::io::{self, BufReader};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;

use anyhow::{Context, Result};
use linux_guests::docker::{Daemon, Settings};
use linux_guests::limits;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use super::Options;
use super::lease::{Plan, Purpose, Request, Response, receive, send};
use super::store::Store;

type Client = Arc<UnixStream>;

enum Event {
    Joined(Client, Request),
    Left(Client),
    /// The server must shut down, because the VM has stopped or this process has received a signal.
    End,
}

/// The invocations that need the daemon.
#[derive(Default)]
struct Leases {
    clients: Vec<Client>,
    is_kept: bool,
}

pub(super) fn run(store: &Store, plan: &Plan) -> Result<()> {
    // Detach from the terminal, so that SIGINT and SIGHUP reach only the command.
    let _ = rustix::process::setsid();
    let lock = store.lock_against_other_hosts()?;
    let (events, received) = mpsc::channel();
    let mut signals = Signals::new([SIGHUP, SIGINT, SIGTERM])?;
    let ends = events.clone();
    limits::spawn(move || {
        signals
            .forever()
            .try_for_each(|_| ends.send(Event::End).ok())
    })?;
    let (control, joins) = (listen(&store.lease_socket())?, events.clone());
    limits::spawn(move || accept(&control, &joins))?;
    let mut leases = Leases::default();
    let mut result = Ok(());
    // Wait for the first client with a timeout, because the invocation that started this process
    // may have been killed.
    if let Ok(Event::Joined(client, request)) = received.recv_timeout(FIRST_CLIENT_TIMEOUT) {
        result = match start(store, plan, &request, events) {
            Ok(mut daemon) => {
                leases.add_client(client, &request, &mut daemon, plan);
                leases.serve(&received, &mut daemon, plan);
                remove_sockets(store);
                daemon.stop().map_err(Into::into)
            }
            Err(error) => {
                leases.clients.push(client);
                Err(error)
            }
        };
    }
    remove_sockets(store);
    let response: Response = result
        .as_ref()
        .map(|()| String::new())
        .map_err(|error| format!("{error:#}"));
    for client in leases.clients {
        let _ = send(&client, &response);
        // Keep the socket open until this process exits. Clients wait for it to close to detect the
        // exit.
        std::mem::forget(client);
    }
    // Release the locks explicitly. At exit, files are closed in no particular order, and a client
    // could otherwise see its socket close while a lock is still held.
    drop(lock);
    let _ = rustix::fs::flock(io::stdin(), rustix::fs::FlockOperation::Unlock);
    result
}

fn start(store: &Store, plan: &Plan, first: &Request, events: Sender<Event>) -> Result<Daemon> {
    let settings = Settings::new(store.disk_path())
        .with_folders(first.dirs.clone())
        .with_arguments(plan.options.dockerd.clone());
    let system = plan.options.system_settings(limits::memory())?;
    let socket = listen(&store.socket())?;
    let ended = move || drop(events.send(Event::End));
    let daemon = Daemon::start(system, &plan.machine, &settings, ended)?;
    if let Err(error) = daemon.serve(socket) {
        daemon.stop()?;
        return Err(error.into());
    }
    Ok(daemon)
}

impl Leases {
    /// Serves leases until the daemon should stop. The remaining clients wait for the shutdown.
    fn serve(&mut self, events: &Receiver<Event>, daemon: &mut Daemon, plan: &Plan) {
        while let Ok(event) = events.recv() {
            match event {
                Event::Joined(client, request) => self.add_client(client, &request, daemon, plan),
                Event::Left(_) if self.clients.len() == 1 && !self.is_kept => return,
                Event::Left(client) => {
                    self.clients.retain(|other| !Arc::ptr_eq(other, &client));
                    let _ = send(&client, &Response::Ok(String::new()));
                }
                Event::End => return,
            }
        }
    }

    fn add_client(&mut self, client: Client, request: &Request, daemon: &mut Daemon, plan: &Plan) {
        let mut dirs = request.dirs.iter();
        let shared = dirs.try_for_each(|dir| daemon.share(dir));
        match request.purpose {
            Purpose::Keep if shared.is_ok() => self.is_kept = true,
            Purpose::Stop => self.is_kept = false,
            _ => {}
        }
        let note = if request.purpose == Purpose::Stop && !self.clients.is_empty() {
            "commands are using the daemon; it stops when they have ended"
        } else if ![&plan.options, &Options::default()].contains(&&request.options) {
            "the daemon is running already, and keeps the options that it was started with"
        } else if daemon.is_low_on_space() {
            "the store is full, or nearly: free space on the host, or run \"docker system prune\""
        } else {
            ""
        };
        let response: Response = shared
            .map(|()| note.to_owned())
            .map_err(|error| format!("{error:#}"));
        let _ = send(&client, &response);
        self.clients.push(client);
    }
}

fn accept(control: &UnixListener, events: &Sender<Event>) {
    for client in control.incoming().flatten().map(Arc::new) {
        let (own, events) = (Arc::clone(&client), events.clone());
        let started = limits::spawn(move || {
            let mut stream = BufReader::new(&*own);
            let Some(request) = receive(&mut stream) else {
                let reason = "the daemon belongs to another version of this program: stop it with that version";
                let _ = send(&own, &Response::Err(reason.to_owned()));
                return;
            };
            let _ = events.send(Event::Joined(Arc::clone(&own), request));
            let _ = io::copy(&mut stream, &mut io::sink());
            let _ = events.send(Event::Left(own));
        });
        if let Err(error) = started {
            let _ = send(
                &client,
                &Response::Err(format!("cannot join the daemon: {error}")),
            );
        }
    }
}

/// Binds the socket, replacing any existing one. This process holds the lock, so an existing socket
/// was left by a killed process.
fn listen(path: &Path) -> Result<UnixListener> {
    let _ = fs::remove_file(path);
    UnixListener::bind(path).with_context(|| format!("cannot listen at {}", path.display()))
}

/// Stops accepting clients. Later invocations wait for the lock, and start the VM again.
fn remove_sockets(store: &Store) {
    let _ = (
        fs::remove_file(store.lease_socket()),
        fs::remove_file(store.socket()),
    );
}

const FIRST_CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
