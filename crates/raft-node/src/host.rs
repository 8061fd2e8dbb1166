//! A node without threads, sockets or clocks, for other runtimes and for simulators.
//!
//! Pass packets, requests and finished jobs to a [`Host`]. Then call [`Host::poll`] and execute its
//! [`Output`]s; call it again by [`Host::next_deadline`]. The more inputs precede a call, the more
//! of them share a sync and a packet. Equal seeds, times and inputs give equal outputs.
//!
//! State machines and file accesses run in [`Job`]s. The host itself uses its [`Disk`] only to
//! start, and to ask for the free space.

mod download_windows;
mod group;
mod job;
mod lifecycle;
mod log_writer;
mod message;
mod metrics;
mod peers;
pub(crate) mod request;
mod snapshot_slots;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fmt, io, iter, mem, ptr};

use raft_log::{HardState, Time};
use rustc_hash::FxHashMap;

use crate::activity::Activity;
use crate::config::capped_micros;
use crate::disk::{Disk, list_group_files};
pub use crate::identity::Start;
use crate::identity::{ClusterId, IdSource};
use crate::release::{Release, count_variants};
use crate::replica::{Execute, Open, Replica, SnapshotStore, validate_command};
use crate::shared_log::{Change, GroupLog, GroupMeta, SharedLog};
use crate::{Config, Error, GroupId, Leadership, NodeError, NodeId, StateMachine, Status};
use download_windows::DownloadWindows;
use group::{EntryBuilder, Group, Origin, SAVE_TIMEOUTS, STUCK_TIMEOUTS};
use job::Finished;
pub use job::{Done, Job, JobKind};
use log_writer::LogWriter;
use message::Message;
use metrics::{NodeMetrics, PeerGauges};
use peers::{LinkEvent, Peers, Phase};
pub use request::{Request, Response};
use snapshot_slots::SnapshotSlots;

/// The interval, in microseconds, at which the peers' progress counters are persisted.
const PROGRESS_INTERVAL: Time = 10_000_000;
const TICK_MIN: Time = 10_000;

/// An action that the owner of a [`Host`] must perform.
#[derive(Debug)]
pub enum Output {
    /// Deliver a packet of at most 33 KiB to the [`Host::receive`] at this address. Loss and
    /// reordering are safe, but expensive.
    Send {
        /// The receiver's address.
        address: Arc<str>,
        /// The packet, which is one frame: its length, a checksum and the payload.
        packet: Vec<u8>,
    },
    /// Run the job on any thread, and pass its result to [`Host::finish`].
    Run(Job),
    /// The request with this token has ended.
    Response(u64, Result<Response, Error>),
    /// A group's term or leader has changed.
    Leadership(GroupId, Leadership),
}

/// The batch delay grows by its shortest value for each this many active groups.
const GROUPS_PER_BATCH_DELAY: u64 = 100;
const BATCH_DELAYS_MAX: u64 = 10;
const PREFETCH_GROUPS_MIN: u64 = 32;
const CACHE_LINE: usize = 64;

type NewReplica = Box<dyn Fn(SnapshotStore, &GroupMeta, Activity) -> Box<dyn Execute> + Send>;
/// Checks that the state machine can decode a command.
type Validate = fn(&[u8]) -> Result<(), Error>;

/// The application's state machine, without its type.
struct Application {
    release: Release,
    tick_interval: Option<Time>,
    new_replica: NewReplica,
    validate: Validate,
}

/// The state that all groups of a node share.
struct Shared {
    config: Config,
    start: Start,
    tick_interval: Option<Time>,
    release: Release,
    election_timeout: Time,
    request_timeout: Time,
    now: Time,
    /// Like `now`, but without the times for which the process was paused.
    running_time: Time,
    unix_millis: u64,
    rng: u64,
    disk: Arc<dyn Disk>,
    free_bytes: u64,
    new_replica: NewReplica,
    validate: Validate,
    peers: Peers,
    log: LogWriter,
    /// Whether a commit of the log has been running for longer than the request timeout.
    is_log_stuck: bool,
    /// When a state machine's job last ended. Queued jobs make progress as long as others end.
    job_ended_at: Time,
    snapshot_slots: SnapshotSlots,
    download_windows: DownloadWindows,
    /// The names of the files that were found at startup, for groups that have no replica yet.
    group_files: BTreeMap<GroupId, BTreeSet<String>>,
    metrics: NodeMetrics,
    entries: EntryBuilder,
    request_pool: group::RequestPool,
    /// The total size of all groups' log entries that no snapshot covers.
    log_bytes: u64,
    /// The part of the logs' memory that counts towards `Config::log_bytes`.
    charged_log_bytes: u64,
    /// The total size of all groups' cached replies.
    reply_bytes: u64,
    group_count: u64,
    /// The number of groups that had input during the last heartbeat interval.
    active_groups: u64,
    have_members_changed: bool,
    /// Set while the node passes on its leaderships, before it stops.
    handover_ends_at: Option<Time>,
    /// The groups that wait for a successor.
    handovers: BTreeSet<GroupId>,
    is_stopping: bool,
    failure: Option<NodeError>,
    /// The error from saving a group's state during shutdown, if any.
    stop_error: Option<String>,
    running_jobs: usize,
    outputs: Vec<Output>,
}

impl Shared {
    fn random(&mut self) -> u64 {
        seeded_rng::splitmix64(&mut self.rng)
    }

    fn cluster_id_or_new(&mut self, source: IdSource) -> ClusterId {
        self.peers.cluster_id().unwrap_or_else(|| {
            let random = self.random();
            let id = ClusterId { source, random };
            self.peers.set_cluster_id(id);
            id
        })
    }

    fn heartbeat_interval(&self) -> Time {
        self.election_timeout / 5
    }

    /// How long work that no request depends on may be delayed, so that it can be batched. Each
    /// group does such work once per delay, so the delay grows with the number of active groups.
    fn batch_delay(&self) -> Time {
        let shortest = (self.election_timeout / 20).min(50_000);
        let factor = (self.active_groups / GROUPS_PER_BATCH_DELAY).clamp(1, BATCH_DELAYS_MAX);
        (shortest * factor).min(self.election_timeout / 4)
    }

    fn is_disk_low(&self) -> bool {
        self.free_bytes < self.config.reserve_bytes
    }

    /// Whether less than half of the disk reserve is free. The remaining space is kept for votes,
    /// and for snapshots that free space.
    fn is_disk_full(&self) -> bool {
        self.free_bytes < self.config.reserve_bytes / 2
    }

    fn snapshot_store(&self, group: GroupId) -> SnapshotStore {
        SnapshotStore {
            disk: self.disk.clone(),
            group,
            reserve_bytes: self.config.reserve_bytes / 4,
        }
    }
}

/// The replicas of one node, with their shared log and links.
pub struct Host {
    shared: Shared,
    groups: FxHashMap<GroupId, Box<Group>>,
    tombstones: BTreeMap<GroupId, (GroupMeta, HardState)>,
    /// The groups that have had input since the last poll.
    dirty: Vec<GroupId>,
    /// The groups that have had input since their metrics were last updated.
    unmeasured: Vec<GroupId>,
    /// A heap of the groups' deadlines. An entry is stale unless it matches its group's `timer`.
    /// Idle groups have no timer.
    timers: BinaryHeap<Reverse<(Time, GroupId)>>,
    /// The members of all groups.
    members: BTreeSet<NodeId>,
    unreachable_peers: PeerGauges,
    heartbeat_at: Time,
    store_progress_at: Time,
    /// Whether the disk was low on space and whether it was full, at the previous poll.
    disk_state: [bool; 2],
    /// During a shutdown, a sum over the progress of all jobs, and when it last changed.
    stop_progress: (u64, Time),
    /// Whether a shutdown has given up waiting for jobs that hang.
    pub(crate) has_abandoned_jobs: bool,
}

impl Host {
    /// Recovers a node from `disk`, or creates it. `seed` must be random at each start. `open`
    /// creates the state machine of each group. The node's time starts at zero.
    ///
    /// # Errors
    ///
    /// If the settings are invalid, or the disk contradicts `start`, belongs to another node or
    /// cannot be used.
    pub fn open<M: StateMachine>(
        start: Start,
        config: Config,
        disk: Arc<dyn Disk>,
        seed: u64,
        open: impl Fn(GroupId) -> io::Result<M> + Send + Sync + 'static,
    ) -> Result<Self, NodeError> {
        let open: Open<M> = Arc::new(open);
        let application = Application {
            release: Release {
                version: M::VERSION,
                variants: count_variants::<M::Command>(),
            },
            tick_interval: M::TICK.map(capped_micros),
            new_replica: Box::new(move |store, meta, activity| {
                Box::new(Replica::new(open.clone(), store, meta, activity))
            }),
            validate: |bytes| validate_command::<M>(bytes).map(drop),
        };
        Self::recover(start, config, disk, seed, application)
    }

    fn recover(
        start: Start,
        config: Config,
        disk: Arc<dyn Disk>,
        mut rng: u64,
        application: Application,
    ) -> Result<Self, NodeError> {
        let Application {
            release,
            tick_interval,
            new_replica,
            validate,
        } = application;
        config.validate()?;
        if tick_interval.is_some_and(|it| it < TICK_MIN) {
            let rule = "`StateMachine::TICK` must be at least 10 ms";
            return Err(NodeError::Config(rule.to_owned()));
        }
        let [dir_id, incarnation] = [(); 2].map(|()| seeded_rng::splitmix64(&mut rng));
        let log = SharedLog::open(&*disk, &config, start, dir_id)?;
        let contents = &log.contents;
        if contents.is_damaged {
            log::warn!(
                "node {}: the log was corrupt; lost entries are fetched from the leaders",
                config.id
            );
        }
        let stored: Vec<_> = contents
            .groups
            .iter()
            .map(|(id, log)| (*id, log.meta, log.boot.clone()))
            .collect();
        let phase_of = |log: &GroupLog| match log.has_taken_part() {
            true => Phase::Member,
            false if log.last().index > 0 => Phase::Restored,
            false => Phase::Empty,
        };
        let phase = contents.groups.values().map(phase_of).max();
        let mut host = Self {
            unreachable_peers: PeerGauges::unreachable(config.id),
            shared: Shared {
                start,
                tick_interval,
                peers: Peers::new(
                    &config,
                    contents.node.clone(),
                    contents.progress,
                    release,
                    incarnation,
                    phase.unwrap_or(Phase::Empty),
                ),
                log: LogWriter::new(log),
                is_log_stuck: false,
                job_ended_at: 0,
                snapshot_slots: SnapshotSlots::new(config.background_workers),
                download_windows: DownloadWindows::default(),
                group_files: list_group_files(&*disk)?,
                metrics: NodeMetrics::new(config.id),
                entries: EntryBuilder::default(),
                release,
                election_timeout: capped_micros(config.election_timeout),
                request_timeout: capped_micros(config.request_timeout),
                config,
                now: 0,
                running_time: 0,
                unix_millis: 0,
                rng,
                free_bytes: disk.free_bytes(),
                disk,
                new_replica,
                validate,
                request_pool: group::RequestPool::default(),
                log_bytes: 0,
                charged_log_bytes: 0,
                reply_bytes: 0,
                group_count: 0,
                active_groups: 0,
                have_members_changed: true,
                handover_ends_at: None,
                handovers: BTreeSet::new(),
                is_stopping: false,
                failure: None,
                stop_error: None,
                running_jobs: 0,
                outputs: Vec::new(),
            },
            groups: FxHashMap::default(),
            tombstones: BTreeMap::new(),
            dirty: Vec::new(),
            unmeasured: Vec::new(),
            timers: BinaryHeap::new(),
            members: BTreeSet::new(),
            heartbeat_at: 0,
            store_progress_at: 0,
            disk_state: [false; 2],
            stop_progress: (0, 0),
            has_abandoned_jobs: false,
        };
        for (id, meta, boot) in stored {
            match meta.is_destroyed {
                true => drop(host.tombstones.insert(id, (meta, boot.hard_state))),
                false => host
                    .start_group(id, meta, &boot)
                    .map_err(|_| NodeError::LogDamaged)?,
            }
        }
        Ok(host)
    }

    /// Sets the current time. `now` is the time since the node started, by a monotonic clock, and
    /// `wall_clock` timestamps commands. Read the clock after the inputs that follow have arrived,
    /// or a lease would begin before it was requested.
    pub fn set_time(&mut self, now: Duration, wall_clock: SystemTime) {
        let step = capped_micros(now).saturating_sub(self.shared.now);
        self.shared.now += step;
        // A running node gets here for each heartbeat. After a longer gap it has not been leading.
        self.shared.running_time += step.min(self.shared.election_timeout);
        let unix_micros = wall_clock
            .duration_since(UNIX_EPOCH)
            .map_or(0, capped_micros);
        self.shared.unix_millis =
            self.shared.peers.limit_clock(self.shared.now, unix_micros) / 1_000;
    }

    /// Starts a request, which ends with an [`Output::Response`] that has this `token`.
    pub fn submit(&mut self, token: u64, id: GroupId, request: Request) {
        if let request::Operation::Propose(proposal) = &request.0
            && let Err(error) = (self.shared.validate)(&proposal.bytes)
        {
            return self
                .shared
                .outputs
                .push(Output::Response(token, Err(error)));
        }
        self.submit_from(token, id, request, false);
    }

    /// Submits a request whose command has been validated. A request from a remote client waits for
    /// only one election, because the client can try another node.
    pub(crate) fn submit_from(
        &mut self,
        token: u64,
        id: GroupId,
        Request(mut operation): Request,
        is_remote: bool,
    ) {
        if let request::Operation::Propose(proposal) = &mut operation {
            proposal.required.variants =
                proposal.required.variants.min(self.shared.release.variants);
        }
        match self.get_and_mark_dirty(id) {
            Some((group, shared)) => {
                group.submit(shared, Origin::Local { token, is_remote }, operation);
            }
            None => self
                .shared
                .outputs
                .push(Output::Response(token, Err(Error::NoGroup(id)))),
        }
    }

    /// Handles a packet. Invalid ones are logged and dropped.
    pub fn receive(&mut self, packet: &[u8]) {
        let Shared {
            peers,
            now,
            outputs,
            is_stopping,
            ..
        } = &mut self.shared;
        if !*is_stopping && let Err(error) = peers.receive(*now, packet, outputs) {
            self.shared.failure = Some(error);
        }
        self.handle_link_events();
    }

    /// Handles the result of a job.
    pub fn finish(&mut self, Done(finished): Done) {
        self.shared.running_jobs -= 1;
        self.stop_progress.1 = self.shared.now;
        match finished {
            Finished::Log(log, result, free_bytes) => self.finish_commit(log, result, free_bytes),
            Finished::Group(id, finished) => {
                let (group, shared) = self
                    .get_and_mark_dirty(id)
                    .expect("a group outlives its jobs");
                group.finish_job(shared, *finished);
            }
            Finished::Nothing => {}
        }
    }

    #[cfg(feature = "tokio")]
    pub(crate) fn finish_all(&mut self, jobs: impl Iterator<Item = Done>) {
        let group_of = |done: &Done| match done.0 {
            Finished::Group(id, _) => Some(id),
            _ => None,
        };
        self.handle_with_prefetch(jobs, group_of, Self::finish);
    }

    /// Handles expired timers, and appends the outputs that the inputs since the last call have
    /// produced.
    ///
    /// # Errors
    ///
    /// If the node cannot continue. Drop the host; its open requests have unknown outcomes.
    pub fn poll(&mut self, outputs: &mut Vec<Output>) -> Result<(), NodeError> {
        self.shared.failure.take().map_or(Ok(()), Err)?;
        let now = self.shared.now;
        if now >= self.heartbeat_at {
            self.tick();
        }
        let disk_state = [self.shared.is_disk_low(), self.shared.is_disk_full()];
        if mem::replace(&mut self.disk_state, disk_state) != disk_state {
            self.mark_dirty_where(|_, _| true);
        }
        while let Some(&Reverse((time, id))) = self.timers.peek().filter(|timer| timer.0.0 <= now) {
            self.timers.pop();
            if self
                .groups
                .get_mut(&id)
                .and_then(|group| group.timer.take_if(|at| *at == time))
                .is_some()
            {
                self.get_and_mark_dirty(id);
            }
        }
        self.step_groups();
        let is_over = |ends_at: &mut Time| now >= *ends_at || self.shared.handovers.is_empty();
        if self.shared.handover_ends_at.take_if(is_over).is_some() {
            self.disconnect();
            self.step_groups();
        }

        let shared = &mut self.shared;
        // Persist a peer's identity no later than any vote for that peer or entry from it.
        if shared.peers.has_changed || shared.peers.has_progressed && now >= self.store_progress_at
        {
            self.store_progress_at = now + PROGRESS_INTERVAL;
            shared.log.push(Change::Node(shared.peers.take_meta()));
        }
        shared.peers.flush(now, &mut shared.outputs);
        shared.start_commit();
        outputs.append(&mut shared.outputs);
        let error = shared.stop_error.take_if(|_| shared.running_jobs == 0);
        error.map_or(Ok(()), |error| Err(io::Error::other(error).into()))
    }

    /// The time since the start at which [`poll`](Self::poll) must be called again.
    pub fn next_deadline(&self) -> Duration {
        let timers = [
            self.timers.peek().map(|timer| timer.0.0),
            self.shared.log.deadline,
            self.shared.handover_ends_at,
        ];
        Duration::from_micros(
            timers
                .into_iter()
                .flatten()
                .fold(self.heartbeat_at, Time::min),
        )
    }

    /// The groups of which this node has a replica, in ascending order.
    pub fn groups(&self) -> Vec<GroupId> {
        let present = self
            .groups
            .iter()
            .filter(|(_, group)| group.meta.removal.is_none());
        present
            .map(|(id, _)| *id)
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect()
    }

    /// The state of this node's replica of a group.
    pub fn status(&self, id: GroupId) -> Option<Status> {
        let group = self
            .groups
            .get(&id)
            .filter(|group| group.meta.removal.is_none())?;
        Some(group.status(&self.shared))
    }

    /// Passes on each leadership, for at most an election timeout. Then ends all requests, and
    /// saves each group's state, so that the node does not have to replay commands after an
    /// upgrade. Keep polling until [`is_stopped`](Self::is_stopped) returns `true`, or polling
    /// fails because a job makes no progress.
    pub fn stop(&mut self) {
        let shared = &mut self.shared;
        if !shared.is_stopping && shared.handover_ends_at.is_none() {
            shared.handover_ends_at = Some(shared.now + shared.election_timeout);
            self.mark_dirty_where(|_, _| true);
        }
    }

    fn disconnect(&mut self) {
        // The last messages of Raft, such as a vote for the successor, must precede the farewell.
        self.shared
            .peers
            .flush(self.shared.now, &mut self.shared.outputs);
        self.stop_progress.1 = self.shared.now;
        (self.shared.is_stopping, self.store_progress_at) = (true, 0);
        self.shared.peers.disconnect();
        self.mark_dirty_where(|_, _| true);
    }

    /// After a poll, whether [`stop`](Self::stop) has finished.
    pub fn is_stopped(&self) -> bool {
        self.shared.is_stopping && self.shared.running_jobs == 0
    }

    fn tick(&mut self) {
        let shared = &mut self.shared;
        self.heartbeat_at = shared.now + shared.heartbeat_interval();
        shared.free_bytes = shared.disk.free_bytes();
        if mem::take(&mut shared.have_members_changed) {
            self.members = self
                .groups
                .values()
                .flat_map(|group| group.members())
                .collect();
        }
        shared.peers.tick(shared.now, &self.members);
        shared.peers.has_quorum = self.groups.values().any(|group| group.has_quorum(shared));
        shared.download_windows.remove_unused();
        let busy_since = shared.log.busy_since();
        let is_log_stuck = busy_since.is_some_and(|at| shared.now >= at + shared.request_timeout);
        if mem::replace(&mut shared.is_log_stuck, is_log_stuck) != is_log_stuck {
            self.mark_dirty_where(|_, _| true);
        } else if shared.charged_log_bytes > shared.config.log_bytes {
            self.mark_dirty_where(|group, shared| group.exceeds_budget(shared, 1));
        }
        self.handle_link_events();
        self.update_metrics();
        if self.shared.is_stopping {
            self.check_stop_progress();
        }
    }

    /// Fails a shutdown that waits for jobs which hang.
    fn check_stop_progress(&mut self) {
        let (shared, (steps, progressed_at)) = (&self.shared, &mut self.stop_progress);
        let groups = self.groups.values().map(|group| group.steps());
        let current = groups.fold(shared.snapshot_slots.all_steps(), u64::wrapping_add);
        if mem::replace(steps, current) != current {
            *progressed_at = shared.now;
        }
        let is_hashing = self.groups.values().any(|group| group.is_hashing());
        let timeouts = match shared.snapshot_slots.is_in_use() || is_hashing {
            true => SAVE_TIMEOUTS,
            false => STUCK_TIMEOUTS,
        };
        if shared.now >= *progressed_at + timeouts * shared.request_timeout {
            let cause = "a state machine or the disk does not return, so the node has stopped \
                without it: end the process before you start the node again, and raise \
                `request_timeout` if it is only slow";
            self.shared.failure = Some(io::Error::new(io::ErrorKind::TimedOut, cause).into());
            self.has_abandoned_jobs = true;
        }
    }

    fn update_metrics(&mut self) {
        let (shared, metrics) = (&self.shared, &self.shared.metrics);
        metrics.log_bytes.set(shared.log_bytes as f64);
        metrics.disk_free_bytes.set(shared.free_bytes as f64);
        let is_down = |id: &NodeId| (*id, u64::from(!shared.peers.is_up(*id)));
        let peers = self.members.iter().filter(|id| **id != shared.config.id);
        self.unreachable_peers.set(&peers.map(is_down).collect());
        self.shared.active_groups = self.unmeasured.len() as u64;
        for id in self.unmeasured.drain(..) {
            if let Some(group) = self.groups.get_mut(&id) {
                group.is_measured = true;
                group.update_metrics(&self.shared);
            }
        }
    }

    fn step_groups(&mut self) {
        self.step_waiting_groups();
        let mut dirty = mem::take(&mut self.dirty);
        self.handle_with_prefetch(dirty.drain(..), |id| Some(*id), Self::step);
        self.dirty = dirty;
        self.step_waiting_groups();
    }

    /// Continues the groups that wait for a slot to write a snapshot, or for a download window.
    fn step_waiting_groups(&mut self) {
        while let Some(id) = self.shared.snapshot_slots.dequeue(self.shared.is_stopping) {
            if let Some(group) = self.groups.get_mut(&id) {
                group.end_wait_for_snapshot_slot();
                self.step(id);
            }
        }
        while let Some(id) = self.shared.download_windows.dequeue() {
            if let Some(group) = self.groups.get_mut(&id) {
                group.take_download_turn(&mut self.shared);
                self.step(id);
            }
        }
    }

    fn step(&mut self, id: GroupId) {
        let Some(group) = self.groups.get_mut(&id) else {
            return;
        };
        group.is_dirty = false;
        if mem::take(&mut group.is_measured) {
            self.unmeasured.push(id);
        }
        let deadline = group.step(&mut self.shared);
        if group.meta.is_destroyed {
            group.record_reply_bytes(&mut self.shared, 0);
            self.tombstones
                .insert(id, (group.meta, group.hard_state_with_floor()));
            self.groups.remove(&id);
            self.shared.group_count -= 1;
            self.shared.have_members_changed = true;
        } else if let Some(deadline) =
            deadline.filter(|new| group.timer.is_none_or(|old| *new < old))
        {
            group.timer = Some(deadline);
            self.timers.push(Reverse((deadline, id)));
        }
    }

    /// Handles each item while the group of the next one is being loaded. Many groups do not fit
    /// into the cache, and each would otherwise wait for its cache lines one after another.
    fn handle_with_prefetch<T>(
        &mut self,
        items: impl Iterator<Item = T>,
        group_of: impl Fn(&T) -> Option<GroupId>,
        mut handle: impl FnMut(&mut Self, T),
    ) {
        let mut items = items.peekable();
        while let Some(item) = items.next() {
            if self.shared.active_groups >= PREFETCH_GROUPS_MIN
                && let Some(id) = items.peek().and_then(&group_of)
                && let Some(group) = self.groups.get(&id)
            {
                let start = ptr::from_ref::<Group>(group).cast::<u8>();
                for offset in (0..size_of::<Group>()).step_by(CACHE_LINE) {
                    branches::prefetch_read_data::<_, 0>(start.wrapping_add(offset));
                }
            }
            handle(self, item);
        }
    }

    /// Returns a group, and marks it dirty so that the next poll processes it.
    fn get_and_mark_dirty(&mut self, id: GroupId) -> Option<(&mut Group, &mut Shared)> {
        let group = self.groups.get_mut(&id)?;
        if !mem::replace(&mut group.is_dirty, true) {
            self.dirty.push(id);
        }
        Some((group, &mut self.shared))
    }

    fn mark_dirty_where(&mut self, mut needs_step: impl FnMut(&mut Group, &mut Shared) -> bool) {
        for (id, group) in &mut self.groups {
            if needs_step(group, &mut self.shared) && !mem::replace(&mut group.is_dirty, true) {
                self.dirty.push(*id);
            }
        }
    }

    fn handle_link_events(&mut self) {
        while let Some(event) = self.shared.peers.events.pop_front() {
            match event {
                LinkEvent::Down(peer) => {
                    self.mark_dirty_where(|group, shared| group.link_changed(shared, peer, false));
                }
                LinkEvent::Reset(peer) => self.handle_message(peer, Message::Reset),
                LinkEvent::Messages(from, batch) => {
                    let mut rest = &batch[..];
                    let messages = iter::from_fn(|| {
                        let message;
                        (message, rest) = postcard::take_from_bytes(rest).ok()?;
                        Some(message)
                    });
                    let group_of = |message: &Message| match message {
                        Message::Group(id, ..) => Some(*id),
                        _ => None,
                    };
                    self.handle_with_prefetch(messages, group_of, |host, message| {
                        host.handle_message(from, message);
                    });
                    if !rest.is_empty() {
                        self.shared
                            .peers
                            .warn(format!("node {from} has sent an invalid message"));
                    }
                }
            }
        }
    }

    fn handle_message(&mut self, from: NodeId, message: Message) {
        match message {
            Message::Reset => {
                self.shared.peers.introduce_to(from);
                self.mark_dirty_where(|group, shared| group.link_changed(shared, from, true));
            }
            Message::Address(node, address) => self.shared.peers.learn_address(node, address),
            Message::Group(id, origin, message) => match self.get_and_mark_dirty(id) {
                Some((group, shared))
                    if group.meta.origin == origin && group.meta.removal.is_none() =>
                {
                    group.receive(shared, from, message);
                }
                _ => self.receive_without_replica(from, id, origin, message),
            },
        }
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // The recorder outlives the node, and would keep reporting it as healthy.
        self.shared.metrics.running.set(0);
        self.unreachable_peers.set(&BTreeMap::new());
        self.groups.values_mut().for_each(|it| it.clear_metrics());
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host")
            .field("config", &self.shared.config)
            .finish_non_exhaustive()
    }
}
