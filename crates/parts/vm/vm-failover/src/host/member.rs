//! A member of a cluster. All members start with identical VMs and follow the same Raft log.

use std::collections::BTreeMap;
use std::fs;
use std::mem;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use machine::replay::RunOutcome;
use machine::vm_replay::{Ack, Backup, Outbox, Primary, Progress};
use parking_lot::Mutex;
use raft_log::NodeId;

use super::consensus::{Command, Consensus, Input, MachineReport};
use super::gate::{OutputGate, PendingOutput};
use super::mesh::{Hello, Mesh};
use super::meter::TrafficMeter;
use super::primary::LOG_INTERVAL;
use super::{Cluster, Host, millis, nanos};
use crate::disk::ReplicatedDisk;
use crate::event::Event;
use crate::guest::Guest;
use crate::link::LogPart;

pub(super) struct Member {
    host: Host,
    guest: Guest,
    /// The number of times that the VM has been halted and reset.
    incarnation: u64,
    backup: Backup,
    outbox: Outbox<PendingOutput>,
    /// Commands from the Raft thread, with their timestamps.
    commands: mpsc::Receiver<(Instant, Command)>,
    events: mpsc::Sender<Input>,
    /// The log size in bytes at which a VM snapshot is taken to compact the log.
    snapshot_threshold: u64,
    bytes_since_snapshot: u64,
    /// The output gate, which is set when this host becomes primary.
    gate: Arc<Mutex<Option<Arc<OutputGate>>>>,
    /// When the last log segment arrived.
    last_contact: Instant,
}

impl Member {
    pub(super) fn new(host: &Host, cluster: &Cluster) -> Result<Self> {
        let address = cluster
            .members
            .get(cluster.member)
            .context("--member is not an index into --members, which counts from 0")?;
        let port = host.listen(address)?;
        let disk = host.disk.as_deref().map(ReplicatedDisk::open_with_undo_log);
        let guest = boot_as_backup(host, disk.transpose()?)?;
        // No other host has heard of this one yet, so an earlier failure does not use up the file.
        use_up_first_start(&cluster.first_start)?;
        let (own_id, others) = assign_node_ids(&cluster.members, cluster.member);
        let (events, queue) = mpsc::channel();
        let (machine, commands) = mpsc::channel();
        let gate = Arc::new(Mutex::new(None));
        let inputs = events.clone();
        let seed = getrandom::u64().context("the host provides no random numbers")?;
        let hello = Hello {
            node: own_id,
            incarnation: seed,
            machine: guest.digest()?,
        };
        let mesh = Mesh::new(host, hello, port, &others, move |from, message| {
            inputs.send(Input::Peer(from, message)).is_ok()
        });
        let members: Vec<_> = others.into_keys().chain([own_id]).collect();
        let log = RaftThread {
            consensus: Consensus::new(
                own_id,
                members,
                millis(host.silence),
                nanos(host.lag),
                RETAINED_ENTRIES,
                guest.size(),
                seed,
            )?,
            mesh,
            events: queue,
            machine,
            gate: Arc::clone(&gate),
        };
        let observer = Arc::clone(&host.observer);
        thread::spawn(move || {
            if let Err(error) = log.run() {
                observer.problem(&format!("{error:#}"));
            }
        });
        host.report(Event::Listens(address.clone()));
        Ok(Self {
            host: host.clone(),
            guest,
            incarnation: 0,
            backup: Backup::new(),
            outbox: Outbox::default(),
            commands,
            events,
            snapshot_threshold: cluster.log_bytes,
            bytes_since_snapshot: 0,
            gate,
            last_contact: Instant::now(),
        })
    }

    /// Alternates between backup and primary, following this host's Raft role.
    pub(super) fn run(mut self) -> Result<()> {
        loop {
            let (at, command) = self
                .commands
                .recv()
                .context("the thread of the log has ended")?;
            match command {
                Command::Replay(segment) => {
                    self.last_contact = at;
                    if let Err(divergence) = self.replay_segment(&segment) {
                        self.host.report(Event::Diverged(divergence.to_string()));
                        bail!("{divergence}");
                    }
                    self.guest.check_disk()?;
                    self.snapshot_if_due(segment.log, segment.bytes.len())?;
                }
                Command::RestoreSnapshot(snapshot) => self.restore_snapshot(&snapshot)?,
                Command::Promote => {
                    self.run_as_primary()?;
                    self.reset_to_start()?;
                }
                Command::Halt => self.reset_to_start()?,
                Command::Send(..) | Command::Acknowledge(_) => {}
            }
        }
    }

    /// Replaces the VM with a fresh VM that will replay the log. The old VM may have executed input
    /// that is not in the log.
    fn reset_to_start(&mut self) -> Result<()> {
        self.host.report(Event::Halted);
        self.incarnation += 1;
        let disk = self.guest.disk.take();
        disk.as_ref()
            .map_or(Ok(()), ReplicatedDisk::reset_to_start)?;
        self.guest = boot_as_backup(&self.host, disk)?;
        self.backup = Backup::new();
        self.outbox = Outbox::default();
        self.bytes_since_snapshot = 0;
        Ok(())
    }

    fn send_report(&self, report: MachineReport) {
        // If the Raft thread has exited, the command channel closes too, and this thread ends.
        let _ = self.events.send(Input::Machine(self.incarnation, report));
    }

    fn replay_segment(&mut self, segment: &LogPart) -> Result<(), machine::replay::Divergence> {
        // The segment is already committed, so its receipt needs no acknowledgement.
        let _ = self.backup.received(segment.log);
        let outputs = self.guest.replay(segment)?;
        let now = Instant::now();
        for (events, output) in outputs {
            self.outbox.put(events, (now, output));
        }
        self.backup.left(segment.released_up_to);
        self.outbox.forget(&self.backup);
        let ack = self.backup.ran(segment.log);
        self.send_report(MachineReport::Replayed(ack));
        Ok(())
    }

    /// Snapshots the VM when the log since the last snapshot is longer than `snapshot_threshold`.
    /// The log's memory use stays bounded that way.
    fn snapshot_if_due(&mut self, log: Progress, bytes: usize) -> Result<()> {
        self.bytes_since_snapshot += ENTRY_OVERHEAD + bytes as u64;
        if self.bytes_since_snapshot < self.snapshot_threshold {
            return Ok(());
        }
        self.bytes_since_snapshot = 0;
        let snapshot = self.guest.snapshot()?;
        let (events, incarnation) = (self.events.clone(), self.incarnation);
        // The guest continues while the snapshot is serialized.
        thread::spawn(move || {
            if let Ok(bytes) = snapshot() {
                let report = MachineReport::Snapshot(log, bytes.into());
                let _ = events.send(Input::Machine(incarnation, report));
            }
        });
        Ok(())
    }

    /// Restores a snapshot that stands in for the compacted part of the log.
    fn restore_snapshot(&mut self, snapshot: &[u8]) -> Result<()> {
        let restored = self.guest.restore_snapshot(snapshot);
        let at = restored.context("the other hosts' guest")?;
        self.backup = Backup::joining(at);
        self.backup.paired();
        // Clear the buffered output, because all output before the snapshot has already been
        // released.
        self.outbox = Outbox::default();
        self.host.report(Event::Restored);
        Ok(())
    }

    /// Runs the guest as primary until this host loses leadership.
    fn run_as_primary(&mut self) -> Result<()> {
        let Progress { events, pos } = self.guest.take_over()?;
        self.host.report(Event::Live { played_us: 0 });
        self.host.cable.drop_frames_before(self.last_contact);
        // The buffered output comes from committed segments, so it is safe to release.
        let outbox = mem::take(&mut self.outbox);
        let gate = OutputGate::new(Primary::alone(), outbox, self.host.clone());
        let gate = Arc::new(gate);
        let ran_to = pos;
        let ack = Ack { events, ran_to };
        assert_eq!(
            gate.register_backup(),
            QUORUM_BACKUP_ID,
            "it is the only one"
        );
        gate.pair_at(ack, self.host.lag);
        *self.gate.lock() = Some(Arc::clone(&gate));
        self.send_report(MachineReport::Promoted(ack));
        let mut meter = TrafficMeter::new(self.host.clone());
        let mut last_segment_at = Instant::now();
        loop {
            if !gate.wait_for_backup(LOG_INTERVAL)
                && let RunOutcome::Ended(stop) = self.guest.run()
            {
                bail!("the guest has ended: {stop:?}");
            }
            if self.guest.replication.has_output() || last_segment_at.elapsed() >= LOG_INTERVAL {
                last_segment_at = Instant::now();
                let segment = self.guest.take_segment()?;
                let released_up_to = gate.enqueue(&segment);
                meter.count_segment(&segment);
                let (log, length) = (segment.log, segment.bytes.len());
                self.send_report(MachineReport::Segment(LogPart {
                    bytes: segment.bytes,
                    log,
                    released_up_to,
                }));
                self.snapshot_if_due(log, length)?;
            }
            // Treat any command as `Halt`, which is the only command that a primary receives.
            if self.commands.try_recv().is_ok() {
                gate.with_primary(|primary| {
                    let _ = primary.silence();
                    primary.decided(false);
                });
                return Ok(());
            }
            meter.report_if_due(&self.guest, &gate);
        }
    }
}

/// The Raft thread: feeds inputs to [`Consensus`], and routes its commands to the VM, the peers and
/// the output gate.
struct RaftThread {
    consensus: Consensus,
    mesh: Mesh,
    events: mpsc::Receiver<Input>,
    machine: mpsc::Sender<(Instant, Command)>,
    gate: Arc<Mutex<Option<Arc<OutputGate>>>>,
}

impl RaftThread {
    /// Runs until the machine's thread ends.
    fn run(mut self) -> Result<()> {
        let started_at = Instant::now();
        loop {
            let deadline = Duration::from_millis(self.consensus.next_deadline());
            let wait = deadline.saturating_sub(started_at.elapsed());
            let event = match self.events.recv_timeout(wait) {
                Ok(event) => event,
                Err(RecvTimeoutError::Timeout) => Input::Tick,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };
            let now = u64::try_from(started_at.elapsed().as_millis())?;
            for command in self.consensus.step(now, event)? {
                match command {
                    Command::Send(to, message) => self.mesh.send(to, message),
                    Command::Acknowledge(ack) => {
                        if let Some(gate) = &*self.gate.lock() {
                            gate.acknowledge(QUORUM_BACKUP_ID, ack);
                        }
                    }
                    command => self.machine.send((Instant::now(), command))?,
                }
            }
        }
    }
}

/// Deletes the operator's permission durably, so that no restart finds it.
fn use_up_first_start(file: &Path) -> Result<()> {
    let deleted = fs::remove_file(file).and_then(|()| durable_files::sync_parent(file));
    deleted.with_context(|| {
        format!(
            "cannot delete {}, so this is no first start, and a host that has restarted cannot \
             return: to boot a new guest, stop all hosts, and create that file on each",
            file.display()
        )
    })
}

/// Creates the machine that all hosts start with.
fn boot_as_backup(host: &Host, disk: Option<ReplicatedDisk>) -> Result<Guest> {
    let mut guest = host.boot(disk)?;
    // Discard the log that creating the VM produced, because it is identical on all hosts.
    guest.take_segment()?;
    guest.replication.stand_by();
    Ok(guest)
}

/// Numbers the hosts in list order, starting at 1. Returns this host's node ID, and the address of
/// each peer by node ID.
fn assign_node_ids(addresses: &[String], own_id: usize) -> (NodeId, BTreeMap<NodeId, String>) {
    let all = (1..).zip(addresses.iter().cloned());
    let own_id = own_id as NodeId + 1;
    (own_id, all.filter(|(node, _)| *node != own_id).collect())
}

/// Number of log entries that compaction keeps before a snapshot. This is about ten seconds' worth.
const RETAINED_ENTRIES: u64 = 1_000;
/// Memory overhead of a log entry in bytes.
const ENTRY_OVERHEAD: u64 = 150;
/// The backup ID under which the output gate tracks all other hosts.
const QUORUM_BACKUP_ID: u64 = 1;
