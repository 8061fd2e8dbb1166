//! Runs the continuous runtime across several processes. All processes run the same binary and job,
//! and each executes a subset of the tasks.
//!
//! A stopped job's channels have no end markers, and a process may receive the command to stop long
//! after the others. Each process therefore keeps its channels open until all have stopped their
//! tasks, so that a closed channel always means a failure. The followers report their stop with
//! `Close`. Once all have done so, the leader closes the control links.

mod handshake;
mod rendezvous;
mod storage_probe;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, TryRecvError};
use std::thread;
use std::time::{Duration, Instant};

use chandy_lamport::{Manifest, SnapshotId, Storage};
use tcp_mesh::Security;

use super::any_storage::AnyStorage;
use super::channel::connection_error;
use super::continuous::{Continuous, Report};
use super::control_link::{ControlLink, FollowerMessage, LeaderMessage};
use super::driver::Driver;
use super::restore::restore_outputs;
use super::snapshot_writer::WriterCommand;
use super::stopper::{Ended, Stopper};
use super::thread_pool::{LocalTasks, ThreadPool};
use super::worker::{Command, WorkerEvent};
use crate::connectors::listing_check::{CHECK_INTERVAL, Digests};
use crate::input::Told;
use crate::restore::recovery;
use crate::{Job, TaskError};
use rendezvous::Rendezvous;

/// One of several processes that run a job together. All of them must have the same job and access
/// the same storage.
///
/// The tasks of each operator are distributed round-robin. If one process fails, the others return
/// an error. When restarted, the processes resume from the last complete snapshot.
#[derive(Clone, Debug)]
pub struct Processes {
    /// How each process runs its tasks.
    pub continuous: Continuous,
    /// The addresses on which the processes listen. The first process coordinates.
    pub addresses: Vec<SocketAddr>,
    /// The index of this process.
    pub own: usize,
    /// An ID that all processes of this run share. It must differ from earlier runs, so that stale
    /// processes are rejected.
    pub run: u64,
    /// How the connections are protected. Addresses beyond loopback need credentials, which
    /// [`Security::from_env`] loads.
    pub security: Security,
}

impl Processes {
    /// Runs this process's tasks until the job finishes or is stopped. Only the first process's
    /// report contains snapshot statistics, and they cover all processes.
    ///
    /// When the job finishes or stops with a savepoint, this returns only after all processes have
    /// stopped their tasks. It waits at most 30 seconds for a process that sends nothing.
    ///
    /// # Errors
    ///
    /// Fails if a task or the storage fails in any process, if the processes do not share their
    /// storage or have different graphs, if a process dies or does not connect, or if an address
    /// needs credentials.
    ///
    /// # Panics
    ///
    /// Panics if `own` is not a valid index into `addresses`.
    pub fn run<S>(&self, job: &Job, mut storage: S, stopper: &Stopper) -> Result<Report, TaskError>
    where
        S: Storage + Send,
        S::Error: std::fmt::Display,
    {
        self.run_erased(job, AnyStorage::new(&mut storage), stopper)
    }

    fn run_erased(
        &self,
        job: &Job,
        storage: AnyStorage<'_>,
        stopper: &Stopper,
    ) -> Result<Report, TaskError> {
        let mut job = recovery::prepare_job(job, &storage);
        if self.own != 0 {
            job.inputs = job.inputs.remote();
        }
        let rendezvous = Rendezvous::listen(self, &job, stopper)?;
        if self.own == 0 {
            self.run_leader(&rendezvous, storage)
        } else {
            self.run_follower(&rendezvous, storage)
        }
    }

    fn run_leader(
        &self,
        rendezvous: &Rendezvous<'_>,
        mut storage: AnyStorage<'_>,
    ) -> Result<Report, TaskError> {
        let Rendezvous { job, stopper, .. } = *rendezvous;
        // The first process takes the storage lock on behalf of all processes.
        let _lock = storage.lock_for_job().map_err(recovery::storage_error)?;
        let mut found = self.continuous.recover(job, &storage)?;
        let mut controls = rendezvous.accept_followers()?;
        let settings = job.shared_settings(self.addresses.len());
        storage_probe::check_as_leader(&mut storage, &mut controls, &settings)?;
        for (process, control) in (1..).zip(&mut controls) {
            let listings = job.listing_checks.digests(process)?;
            let id = found.manifest().map(|manifest| manifest.id);
            control.send(&(id, listings)).map_err(connection_error)?;
        }
        let mut share = self.local_tasks(rendezvous, &mut storage, found.manifest())?;
        // Wait until all followers have created their tasks, so that no process truncates an output
        // before then.
        for (control, address) in controls.iter_mut().zip(&self.addresses[1..]) {
            let answer: FollowerMessage = control.receive().map_err(connection_error)?;
            if let FollowerMessage::Ready(mut claims, mismatches, restored) = answer {
                job.listing_checks
                    .check(&mismatches, &format!("the process at {address}"))?;
                if address.ip() != self.addresses[0].ip() {
                    let (shares, known) = (claims.values_mut().flatten(), job.claims());
                    shares.for_each(|share| share.move_to_host(address.ip(), &known));
                }
                job.add_claims(claims)?;
                job.inputs.add_restored(restored);
            } else if let Some(WorkerEvent::Failed(error)) = answer.into_event() {
                return Err(error);
            }
        }
        // A follower's first snapshot must hold its first splits, so it gets them before it starts.
        job.inputs.list()?;
        let start = LeaderMessage::News(job.inputs.news(&mut Told::default()));
        for control in &mut controls {
            control.send(&start).map_err(connection_error)?;
        }
        restore_outputs(&mut share.tasks)?;
        found.delete_obsolete_files(job, &mut storage, true)?;
        let (coordinator, report) = found.into_coordinator(self.continuous.schedule(), job);
        // These and `controls` are closed after the threads below have ended.
        let _open_channels = share.endpoints.clone();
        thread::scope(|scope| {
            let (event_sender, event_channel) = mpsc::channel();
            let mut pool = ThreadPool::start_threads(
                scope,
                &self.continuous,
                share,
                &mut storage,
                &event_sender,
            );
            let mut others = Vec::new();
            for (process, control) in (1..).zip(&mut controls) {
                let sender = control.clone_sender();
                let (commands, command_receiver) = mpsc::channel();
                others.push(commands);
                scope.spawn(move || forward_to_follower(job, process, sender, &command_receiver));
                let event_channel = event_sender.clone();
                scope.spawn(move || forward_events(job, process, control, &event_channel));
            }
            pool.add_remote_processes(others);
            drop(event_sender);
            Driver::new(&self.continuous, job, coordinator, pool, report)
                .run(&event_channel, stopper)
        })
    }

    fn run_follower(
        &self,
        rendezvous: &Rendezvous<'_>,
        mut storage: AnyStorage<'_>,
    ) -> Result<Report, TaskError> {
        let started_at = Instant::now();
        let mut control = rendezvous.dial_leader()?;
        let settings = rendezvous.job.shared_settings(self.addresses.len());
        storage_probe::check_as_follower(&mut storage, &mut control, &settings)?;
        let (id, listings): (Option<u64>, Digests) = control.receive().map_err(connection_error)?;
        let manifest = id.map(|id| read_manifest(&storage, SnapshotId(id)));
        let manifest = manifest.transpose()?;
        let share = self.local_tasks(rendezvous, &mut storage, manifest.as_ref());
        let job = rendezvous.job;
        let ready = share.and_then(|share| Ok((share, job.listing_checks.mismatches(listings)?)));
        let (mut share, mismatches) = ready.inspect_err(|error| {
            _ = control.send(&FollowerMessage::Failed(error.message_with_cause()));
        })?;
        let ready = FollowerMessage::Ready(job.claims(), mismatches, job.inputs.take_restored());
        control.send(&ready).map_err(connection_error)?;
        if let LeaderMessage::News(news) = control.receive().map_err(connection_error)? {
            job.inputs.receive(news);
        }
        restore_outputs(&mut share.tasks)?;
        let restore = started_at.elapsed();
        let _open_channels = share.endpoints.clone();
        let ended = thread::scope(|scope| {
            let (event_sender, event_channel) = mpsc::channel();
            let pool = ThreadPool::start_threads(
                scope,
                &self.continuous,
                share,
                &mut storage,
                &event_sender,
            );
            drop(event_sender);
            let mut sender = control.clone_sender();
            let (command_sender, commands) = mpsc::channel();
            scope.spawn(move || forward_commands(job, control, &command_sender));
            let mut follower = Follower {
                job,
                pool,
                sender: &mut sender,
                last_sent: Instant::now(),
            };
            let result = follower.event_loop(&commands, &event_channel, rendezvous.stopper);
            let result = follower.pool.shut_down(result, &event_channel);
            let last = match &result {
                Err(error) => Some(FollowerMessage::Failed(error.message_with_cause())),
                // A stop simulates a crash, so send no final message.
                Ok(_) if rendezvous.stopper.is_stopped() => None,
                Ok(_) => Some(FollowerMessage::Close),
            };
            // A send error is ignored: the leader detects the broken connection itself.
            _ = last.as_ref().map(|last| sender.send(last));
            if matches!(last, Some(FollowerMessage::Close)) {
                // This ends when the leader closes the link, or is silent for `HEARTBEAT_TIMEOUT`.
                commands.iter().for_each(drop);
            }
            sender.shutdown();
            result
        })?;
        Ok(Report {
            restored: id.map(SnapshotId),
            restore,
            ..Report::new(ended)
        })
    }

    /// Creates this process's tasks and connects their channels.
    fn local_tasks(
        &self,
        rendezvous: &Rendezvous<'_>,
        storage: &mut AnyStorage<'_>,
        manifest: Option<&Manifest>,
    ) -> Result<LocalTasks, TaskError> {
        let job = rendezvous.job;
        let process_of = job.assign_processes(self.addresses.len());
        let endpoints = rendezvous.connect(&process_of)?;
        let is_local = |task: usize| process_of[task] == self.own;
        let tasks = self
            .continuous
            .create_local_tasks(job, storage, manifest, is_local)?;
        Ok(LocalTasks {
            job: Arc::new(job.clone()),
            tasks,
            endpoints: Arc::new(endpoints),
        })
    }
}

/// A process that executes the commands of the coordinating process.
struct Follower<'a> {
    job: &'a Job,
    pool: ThreadPool,
    sender: &'a mut ControlLink,
    last_sent: Instant,
}

impl Follower<'_> {
    fn event_loop(
        &mut self,
        commands: &Receiver<LeaderMessage>,
        event_channel: &Receiver<WorkerEvent>,
        stopper: &Stopper,
    ) -> Result<Ended, TaskError> {
        let mut has_requested = false;
        let mut told = Told::default();
        let mut told_at = Instant::now();
        while !stopper.is_stopped() {
            self.pool.check_calls()?;
            if told_at.elapsed() >= NEWS_INTERVAL {
                told_at = Instant::now();
                let news = self.job.inputs.news(&mut told);
                if !news.is_empty() {
                    self.send(Some(FollowerMessage::News(news)))?;
                }
            }
            if let Some(name) = stopper.savepoint().filter(|_| !has_requested) {
                has_requested = true;
                self.send(Some(FollowerMessage::SavepointRequested(name.into())))?;
            }
            match commands.try_recv() {
                Ok(LeaderMessage::Listings(listings)) => {
                    // The tasks report a listing that fails, if they still need their input.
                    let mismatches = self
                        .job
                        .listing_checks
                        .mismatches(listings)
                        .unwrap_or_default();
                    self.send(Some(FollowerMessage::Mismatches(mismatches)))?;
                }
                Ok(message) => match message.into_command() {
                    Some(Command::Stop(ended)) => return Ok(ended),
                    Some(Command::Count(round)) => {
                        let reply = WorkerEvent::CountReply(round, self.pool.counts_if_idle());
                        self.send(FollowerMessage::from_worker_event(reply))?;
                    }
                    Some(command @ Command::Abort(_)) => {
                        self.pool.broadcast(command);
                        if let Some(stall) = self.pool.find_stall() {
                            self.send(Some(FollowerMessage::Stalled(stall.message_with_cause())))?;
                        }
                    }
                    Some(command) => self.pool.broadcast(command),
                    None => {}
                },
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => return Err(process_lost(0)),
            }
            match event_channel.recv_timeout(TICK) {
                Ok(WorkerEvent::Failed(error)) => return Err(error),
                Ok(WorkerEvent::Captured(capture)) => {
                    self.pool.send_to_writer(WriterCommand::Capture(capture));
                }
                Ok(other) => self.send(FollowerMessage::from_worker_event(other))?,
                Err(RecvTimeoutError::Timeout) if self.last_sent.elapsed() > HEARTBEAT_INTERVAL => {
                    self.send(Some(FollowerMessage::Heartbeat))?;
                }
                Err(_) => {}
            }
        }
        Ok(Ended::Stopped)
    }

    fn send(&mut self, message: Option<FollowerMessage>) -> Result<(), TaskError> {
        self.last_sent = Instant::now();
        message.map_or(Ok(()), |message| {
            self.sender.send(&message).map_err(connection_error)
        })
    }
}

/// Forwards commands and the news of the sources to another process, and asks it to compare its
/// listings from time to time.
fn forward_to_follower(
    job: &Job,
    process: usize,
    mut control: ControlLink,
    commands: &Receiver<Command>,
) {
    let mut listed_at = Instant::now();
    let mut sent_at = Instant::now();
    let mut told = Told::default();
    loop {
        let news = job.inputs.news(&mut told);
        if !news.is_empty() {
            // The next message finds a broken link.
            _ = control.send(&LeaderMessage::News(news));
        }
        if listed_at.elapsed() >= CHECK_INTERVAL {
            // The tasks report a listing that fails, and the next message finds a broken link.
            if let Ok(listings) = job.listing_checks.digests(process) {
                _ = control.send(&LeaderMessage::Listings(listings));
            }
            listed_at = Instant::now();
        }
        let message = match commands.recv_timeout(NEWS_INTERVAL) {
            Ok(command) => LeaderMessage::from_command(command),
            Err(RecvTimeoutError::Timeout) if sent_at.elapsed() < HEARTBEAT_INTERVAL => continue,
            Err(RecvTimeoutError::Timeout) => LeaderMessage::Heartbeat,
            // The run has failed.
            Err(RecvTimeoutError::Disconnected) => return control.shutdown(),
        };
        sent_at = Instant::now();
        // An error is not reported, because the thread that reads this connection detects it too.
        if control.send(&message).is_err() || matches!(message, LeaderMessage::Stop { .. }) {
            return;
        }
    }
}

/// Forwards messages from another process.
fn forward_events(
    job: &Job,
    process: usize,
    control: &mut ControlLink,
    event_channel: &Sender<WorkerEvent>,
) {
    loop {
        let received = match control.receive() {
            Ok(FollowerMessage::Close) => return,
            Ok(FollowerMessage::Mismatches(mismatches)) => {
                let checked = job
                    .listing_checks
                    .check(&mismatches, &format!("process {process}"));
                checked.err().map(WorkerEvent::Failed)
            }
            Ok(FollowerMessage::News(news)) => {
                job.inputs.receive(news);
                None
            }
            Ok(message) => message.into_event(),
            Err(_) => {
                // Sending fails only while the job shuts down.
                _ = event_channel.send(WorkerEvent::Failed(process_lost(process)));
                return;
            }
        };
        received
            .into_iter()
            .for_each(|received| _ = event_channel.send(received));
    }
}

/// Forwards messages from the first process, until the connection ends. News is applied here, so
/// that commands do not queue behind it.
fn forward_commands(job: &Job, mut control: ControlLink, commands: &Sender<LeaderMessage>) {
    while let Ok(message) = control.receive() {
        if let LeaderMessage::News(news) = message {
            job.inputs.receive(news);
        } else if commands.send(message).is_err() {
            return;
        }
    }
}

fn read_manifest(storage: &AnyStorage<'_>, id: SnapshotId) -> Result<Manifest, TaskError> {
    let read = storage.read(&Manifest::name(id));
    let bytes = read.map_err(|error| {
        TaskError::io("reading the snapshot")(io::Error::other(error.to_string()))
    })?;
    let manifest = bytes.and_then(|bytes| Manifest::from_bytes(&bytes).ok());
    manifest.ok_or(TaskError::Snapshot)
}

fn process_lost(process: usize) -> TaskError {
    let reason = io::Error::from(io::ErrorKind::ConnectionAborted);
    TaskError::io(format!("process {process} has failed or is gone"))(reason)
}

const TICK: Duration = Duration::from_millis(1);
/// A process that sends nothing for this long is considered lost.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(30);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two looks for news of the sources.
const NEWS_INTERVAL: Duration = Duration::from_millis(10);
