//! Feeds a [`Host`] with time and inputs, and executes its outputs.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};
use std::{io, thread};

use tokio::runtime::{self, Runtime};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};

use super::batching::Batcher;
use super::clock::Clock;
use super::command_queue::CommandQueue;
use super::relay::Relay;
use super::runners::Runners;
use super::workers::Workers;
use super::{Inbox, Transport};
use crate::disk::Disk;
use crate::host::request::Operation;
use crate::host::{Host, Job, JobKind, Output, Request, Response};
use crate::{Config, Error, GroupId, Leadership, NodeError};

/// The run time after which a job counts as slow, so that other jobs no longer queue behind it.
const SLOW_JOB: Duration = Duration::from_millis(2);
/// Maximum number of inputs that are handled between two polls of the host.
const INPUTS_MAX: usize = 16_384;

pub(super) enum Input {
    Packet(Vec<u8>),
    Request(GroupId, Request, Responder),
    Call(Box<dyn FnOnce(&mut EventLoop) + Send>),
    /// Commands are queued, or jobs have ended.
    Wake,
    Abort(Option<NodeError>),
}

pub(crate) enum Responder {
    Local(oneshot::Sender<Result<Response, Error>>),
    /// A caller on the runtime that has started the node.
    Relayed(oneshot::Sender<Result<Response, Error>>),
    Remote(Box<dyn FnOnce(Result<Response, Error>) + Send>),
}

impl Responder {
    pub(super) fn respond(self, result: Result<Response, Error>) {
        match self {
            Self::Local(sender) | Self::Relayed(sender) => drop(sender.send(result)),
            Self::Remote(respond) => respond(result),
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Handle {
    inputs: mpsc::UnboundedSender<Input>,
    commands: Arc<CommandQueue>,
    failure: Arc<OnceLock<String>>,
    /// The runtime that has started the node.
    home: Option<runtime::Handle>,
    /// Limits the threads that copy backups.
    backups: Arc<Semaphore>,
}

impl Handle {
    pub(super) fn new(config: &Config) -> (Self, mpsc::UnboundedReceiver<Input>) {
        let (inputs, receiver) = mpsc::unbounded_channel();
        let threads = config.background_workers.min(Semaphore::MAX_PERMITS);
        let handle = Self {
            inputs,
            commands: Arc::default(),
            failure: Arc::default(),
            home: runtime::Handle::try_current().ok(),
            backups: Arc::new(Semaphore::new(threads)),
        };
        (handle, receiver)
    }

    /// Copies a backup on a thread of its own.
    pub(super) async fn run_in_background<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let permit = self.backups.clone().acquire_owned().await;
        let (sender, result) = oneshot::channel();
        let thread = thread::Builder::new().name("raft-backup".to_owned());
        let started = thread.spawn(move || {
            let _permit = permit;
            let _caller_has_gone = sender.send(work());
        });
        let result = match started {
            Ok(_) => result
                .await
                .unwrap_or_else(|panic| Err(io::Error::other(panic))),
            Err(error) => Err(error),
        };
        result.map_err(|error| Error::Failed(error.to_string()))
    }

    pub(super) fn send(&self, input: Input) -> Result<(), Error> {
        let input = match input {
            Input::Request(group, request @ Request(Operation::Propose(_)), responder) => {
                match self.commands.push((group, request, responder)) {
                    Some(true) => Input::Wake,
                    Some(false) => return Ok(()),
                    None => return Err(self.node_stopped_error()),
                }
            }
            input => input,
        };
        self.inputs
            .send(input)
            .map_err(|_| self.node_stopped_error())
    }

    pub(super) async fn request(
        &self,
        input: impl FnOnce(Responder) -> Input,
    ) -> Result<Response, Error> {
        let (sender, result) = oneshot::channel();
        let current = runtime::Handle::try_current().ok().map(|it| it.id());
        self.send(input(match &self.home {
            Some(home) if current == Some(home.id()) => Responder::Relayed(sender),
            _ => Responder::Local(sender),
        }))?;
        result
            .await
            .map_err(|_| self.node_stopped_error().into_unknown())?
    }

    pub(super) async fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut EventLoop) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let (sender, result) = oneshot::channel();
        self.send(Input::Call(Box::new(|it| drop(sender.send(call(it))))))?;
        result.await.map_err(|_| self.node_stopped_error())
    }

    fn node_stopped_error(&self) -> Error {
        let cause = self
            .failure
            .get()
            .map_or_else(String::new, |cause| format!(": {cause}"));
        Error::Unavailable(format!("the node has stopped{cause}"))
    }
}

pub(super) struct EventLoop {
    /// A thread pool for each kind of job. This field comes first, so that dropping the event loop
    /// waits for running jobs before it drops anything else.
    workers: [Workers; 5],
    runners: Runners,
    pub(super) config: Config,
    pub(super) host: Host,
    pub(super) disk: Arc<dyn Disk>,
    transport: Box<dyn Transport>,
    handle: Handle,
    /// The token, group and request of each command, and whether it is a remote client's.
    commands: Batcher<(u64, GroupId, Request, bool)>,
    /// The responder of each open request, indexed by token. A command also has its batch number.
    responders: Vec<Option<(Responder, Option<u64>)>>,
    free_tokens: Vec<usize>,
    relay: Option<Relay>,
    watchers: BTreeMap<GroupId, watch::Sender<Leadership>>,
}

impl EventLoop {
    pub(super) fn new(
        config: Config,
        host: Host,
        disk: Arc<dyn Disk>,
        mut transport: Box<dyn Transport>,
        inbox: Inbox,
        runtime: &Arc<Runtime>,
    ) -> Result<Self, NodeError> {
        let handle = inbox.handle.clone();
        runtime.block_on(async { transport.start(inbox) })?;
        let workers = [
            Workers::new("raft-log", 1, 0, &handle)?,
            Workers::new("raft-apply", config.workers, config.extra_workers, &handle)?,
            Workers::new("raft-snapshot", config.background_workers, 0, &handle)?,
            Workers::new("raft-digest", config.background_workers, 0, &handle)?,
            Workers::new("raft-transfer", config.background_workers, 0, &handle)?,
        ];
        let (responders, free_tokens, watchers) = Default::default();
        Ok(Self {
            workers,
            runners: Runners::start(runtime, &handle, config.election_timeout)?,
            commands: Batcher::new(config.commit_delay, Instant::now()),
            config,
            host,
            disk,
            transport,
            relay: handle.home.clone().map(Relay::new),
            handle,
            responders,
            free_tokens,
            watchers,
        })
    }

    pub(super) fn run(
        mut self,
        runtime: Arc<Runtime>,
        mut inputs: mpsc::UnboundedReceiver<Input>,
    ) -> Result<(), NodeError> {
        // Run the loop as a spawned task, so that it is scheduled after the socket readers that
        // became ready at the same time. A node that was paused then handles its peers' heartbeats
        // before its own expired timers.
        let task = async move {
            let result = self.serve(&mut inputs).await;
            if let Err(error) = &result {
                log::error!("node {}: {error}", self.config.id);
                self.handle.failure.get_or_init(|| error.to_string());
                if self.host.has_abandoned_jobs {
                    self.workers.iter_mut().for_each(Workers::detach);
                    self.runners.detach();
                }
            }
            self.watchers
                .values()
                .for_each(|watcher| watcher.send_modify(|it| it.leader = None));
            // Drop the pending requests, because a job may be blocked while it waits for a
            // response.
            self.handle.commands.close();
            drop(inputs);
            self.responders.clear();
            self.relay = None;
            tokio::task::yield_now().await;
            // Return `self`, so that it is dropped outside this runtime. A state machine may own
            // another runtime, which cannot be dropped in an async context.
            (result, self)
        };
        let task = runtime.spawn(task);
        let (result, mut stopped) = futures_executor::block_on(task).map_err(io::Error::from)?;
        stopped.runners.stop();
        if let Some(runtime) = Arc::into_inner(runtime) {
            // Do not wait for pending DNS lookups.
            runtime.shutdown_background();
        }
        result
    }

    async fn serve(
        &mut self,
        receiver: &mut mpsc::UnboundedReceiver<Input>,
    ) -> Result<(), NodeError> {
        let mut clock = Clock::new();
        let mut timer = pin!(sleep_until(Instant::now()));
        let mut inputs = Vec::new();
        let mut commands = Vec::new();
        let mut outputs = Vec::new();
        let mut jobs = Vec::new();
        while !self.host.is_stopped() {
            tokio::select! {
                biased;
                _ = receiver.recv_many(&mut inputs, INPUTS_MAX) => {}
                () = &mut timer => {}
            }
            self.handle.commands.take(&mut commands);
            if !commands.is_empty() {
                // A command must not overtake an input that was sent before it.
                inputs.extend((0..receiver.len()).map_while(|_| receiver.try_recv().ok()));
            }
            // No command may get a time before its arrival.
            let (now, uptime) = clock.now();
            self.host.set_time(uptime, SystemTime::now());
            if let Some(done) = self.runners.take_done(now.into_std()) {
                self.host.finish(done?);
            }
            let done = self.workers.iter_mut().flat_map(Workers::take_done);
            self.host.finish_all(done);
            for (group, request, responder) in commands.drain(..) {
                self.hold_command(now, group, request, responder);
            }
            for input in inputs.drain(..) {
                match input {
                    Input::Packet(packet) => self.host.receive(&packet),
                    Input::Request(group, request, responder) => {
                        if request.0.is_query() {
                            self.runners.record_read(now.into_std());
                        }
                        let is_remote = matches!(responder, Responder::Remote(_));
                        let token = self.register_responder(responder);
                        self.host.submit_from(token, group, request, is_remote);
                    }
                    Input::Call(call) => call(self),
                    Input::Wake => {}
                    Input::Abort(error) => return error.map_or(Ok(()), Err),
                }
            }
            for (token, group, request, is_remote) in self.commands.release(now) {
                self.host.submit_from(token, group, request, is_remote);
            }
            self.handle.commands.expect(self.commands.room());
            self.host.poll(&mut outputs)?;
            for output in outputs.drain(..) {
                self.execute(now, output, &mut jobs);
            }
            self.runners.take_one(now.into_std(), &mut jobs);
            jobs.drain(..).for_each(|job| self.queue_for_worker(job));

            let mut deadline = clock.instant_of(self.host.next_deadline());
            deadline = deadline.min(self.commands.deadline().unwrap_or(deadline));
            if let Some(relay) = &mut self.relay {
                relay.flush(now);
                deadline = deadline.min(relay.deadline.unwrap_or(deadline));
            }
            for workers in &mut self.workers {
                if workers.dispatch(now, SLOW_JOB) {
                    deadline = deadline.min(now + SLOW_JOB);
                }
            }
            // Reset the timer only if it has expired or the deadline has moved earlier. An
            // occasional early wakeup is cheaper than a reset in every iteration.
            if deadline < timer.deadline() || timer.deadline() <= now {
                timer.as_mut().reset(deadline);
            }
            if !receiver.is_empty() {
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    fn hold_command(&mut self, now: Instant, id: GroupId, request: Request, responder: Responder) {
        let (token, is_remote) = (self.new_token(), matches!(responder, Responder::Remote(_)));
        let command = (token as u64, id, request, is_remote);
        let batch = self.commands.add_to_batch(now, command);
        self.responders[token] = Some((responder, Some(batch)));
    }

    fn queue_for_worker(&mut self, job: Job) {
        let [log, state_machines, snapshots, digests, transfers] = &mut self.workers;
        match job.kind() {
            JobKind::Log => log.push(job),
            JobKind::StateMachine => state_machines.push(job),
            JobKind::Snapshot => snapshots.push(job),
            JobKind::Digest => digests.push(job),
            JobKind::Transfer => transfers.push(job),
        }
    }

    fn execute(&mut self, now: Instant, output: Output, jobs: &mut Vec<Job>) {
        match output {
            Output::Send { address, packet } => self.transport.send(&address, packet),
            Output::Run(job) => jobs.push(job),
            Output::Response(token, result) => {
                let token = usize::try_from(token).expect("tokens are indexes");
                self.free_tokens.push(token);
                let (responder, batch) =
                    self.responders[token].take().expect("a request ends once");
                if let Some(batch) = batch {
                    self.commands.record_reply(now, batch);
                }
                match (responder, &mut self.relay) {
                    (Responder::Relayed(sender), Some(relay)) => relay.push((sender, result)),
                    (responder, _) => responder.respond(result),
                }
            }
            Output::Leadership(group, leadership) => {
                if self
                    .watchers
                    .get(&group)
                    .is_some_and(|watcher| watcher.send(leadership).is_err())
                {
                    self.watchers.remove(&group);
                }
            }
        }
    }

    fn new_token(&mut self) -> usize {
        self.free_tokens.pop().unwrap_or_else(|| {
            self.responders.push(None);
            self.responders.len() - 1
        })
    }

    pub(super) fn register_responder(&mut self, responder: Responder) -> u64 {
        let token = self.new_token();
        self.responders[token] = Some((responder, None));
        token as u64
    }

    pub(super) fn watch(&mut self, group: GroupId) -> watch::Receiver<Leadership> {
        let current = self
            .host
            .status(group)
            .map(|status| status.leadership)
            .unwrap_or_default();
        self.watchers
            .entry(group)
            .or_insert_with(|| watch::Sender::new(current))
            .subscribe()
    }
}

impl Drop for EventLoop {
    fn drop(&mut self) {
        // After a panic, too, no caller may wait for a command that nobody takes.
        self.handle.commands.close();
    }
}
