//! A host of a cluster: all start with the same machine and follow one Raft log.

use std::collections::BTreeMap;
use std::mem;
use std::net::TcpListener;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use machine::RunOutcome;
use machine::vm_replay::{Ack, Backup, Outbox, Primary, Progress};
use raft_log::NodeId;

use super::consensus::{Consensus, Input, MachineReport, Order};
use super::gate::{Held, OutputGate};
use super::leading::LOG_INTERVAL;
use super::mesh::{Hello, Mesh};
use super::meter::Meter;
use super::{Cluster, Host, millis, nanos};
use crate::disk::DiskCopy;
use crate::event::Event;
use crate::guest::Guest;
use crate::link::LogPart;

pub(super) struct Member {
    host: Host,
    guest: Guest,
    /// How often the machine was halted.
    incarnation: u64,
    backup: Backup,
    kept: Outbox<Held>,
    /// Commands from the Raft thread, with their timestamps.
    orders: mpsc::Receiver<(Instant, Order)>,
    events: mpsc::Sender<Input>,
    /// Number of log bytes after which a VM snapshot replaces them, and the bytes since the last
    /// snapshot.
    copy_after: u64,
    uncopied: u64,
    /// The gate for output once this host leads.
    gate: Arc<Mutex<Option<Arc<OutputGate>>>>,
    /// When the last part of the log arrived.
    heard: Instant,
}

impl Member {
    pub(super) fn new(host: &Host, cluster: &Cluster) -> Result<Self> {
        let address = cluster
            .members
            .get(cluster.member)
            .context("--member is not an index into --members, which counts from 0")?;
        let named = || format!("cannot listen at {address}");
        let listener = TcpListener::bind(address).with_context(named)?;
        let disk = host.disk.as_deref().map(DiskCopy::of_member);
        let guest = first_guest(host, disk.transpose()?)?;
        let (own, others) = numbered(&cluster.members, cluster.member);
        let (events, queue) = mpsc::channel();
        let (machine, orders) = mpsc::channel();
        let gate = Arc::new(Mutex::new(None));
        let heard = events.clone();
        let seed = getrandom::u64().context("the host provides no random numbers")?;
        let hello = Hello {
            node: own,
            life: seed,
            machine: guest.digest()?,
        };
        let mesh = Mesh::new(host, hello, listener, &others, move |from, word| {
            heard.send(Input::Heard(from, word)).is_ok()
        });
        let members: Vec<_> = others.into_keys().chain([own]).collect();
        let log = Log {
            consensus: Consensus::new(
                own,
                members,
                millis(host.silence),
                nanos(host.lag),
                KEPT,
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
            kept: Outbox::default(),
            orders,
            events,
            copy_after: cluster.log_bytes,
            uncopied: 0,
            gate,
            heard: Instant::now(),
        })
    }

    /// Follows while another host leads the log, and leads the guest when this one does.
    pub(super) fn run(mut self) -> Result<()> {
        loop {
            let (at, order) = self
                .orders
                .recv()
                .context("the thread of the log has ended")?;
            match order {
                Order::Play(part) => {
                    self.heard = at;
                    if let Err(divergence) = self.replay_part(&part) {
                        self.host.report(Event::Diverged(divergence.to_string()));
                        bail!("{divergence}");
                    }
                    self.guest.check_disk()?;
                    self.copy_if_due(part.log, part.bytes.len())?;
                }
                Order::Become(copy) => self.restore_copy(&copy)?,
                Order::Lead => {
                    self.lead()?;
                    self.reset_to_start()?;
                }
                Order::Halt => self.reset_to_start()?,
                Order::Send(..) | Order::Acknowledge(_) => {}
            }
        }
    }

    /// Replaces the machine, which has executed something that is not in the log, by a new one that
    /// replays the log.
    fn reset_to_start(&mut self) -> Result<()> {
        self.host.report(Event::Halted);
        self.incarnation += 1;
        let disk = self.guest.disk.take();
        disk.as_ref().map_or(Ok(()), DiskCopy::reset_to_start)?;
        self.guest = first_guest(&self.host, disk)?;
        self.backup = Backup::new();
        self.kept = Outbox::default();
        self.uncopied = 0;
        Ok(())
    }

    fn send_report(&self, told: MachineReport) {
        // If the Raft thread has exited, the command channel closes too, and this thread ends.
        let _ = self.events.send(Input::Machine(self.incarnation, told));
    }

    fn replay_part(&mut self, part: &LogPart) -> Result<(), machine::Divergence> {
        // A majority has this log segment: nothing else needs acknowledgement.
        let _ = self.backup.received(part.log);
        let given = self.guest.follow(part)?;
        let now = Instant::now();
        for (events, output) in given {
            self.kept.put(events, (now, output));
        }
        self.backup.left(part.left);
        self.kept.forget(&self.backup);
        let ack = self.backup.ran(part.log);
        self.send_report(MachineReport::Ran(ack));
        Ok(())
    }

    /// Snapshots the VM when the log since the last snapshot is longer than `copy_after`. The log's
    /// memory use stays bounded that way.
    fn copy_if_due(&mut self, log: Progress, bytes: usize) -> Result<()> {
        self.uncopied += ENTRY + bytes as u64;
        if self.uncopied < self.copy_after {
            return Ok(());
        }
        self.uncopied = 0;
        let copy = self.guest.copy()?;
        let (events, incarnation) = (self.events.clone(), self.incarnation);
        // The guest continues while the snapshot is serialized.
        thread::spawn(move || {
            if let Ok(bytes) = copy() {
                let told = MachineReport::Copy(log, bytes.into());
                let _ = events.send(Input::Machine(incarnation, told));
            }
        });
        Ok(())
    }

    /// Continues from a snapshot, as the log before it no longer exists.
    fn restore_copy(&mut self, copy: &[u8]) -> Result<()> {
        let became = self.guest.restore_copy(copy);
        let at = became.context("the other hosts' guest")?;
        self.backup = Backup::joining(at);
        self.backup.paired();
        // All earlier output has been released.
        self.kept = Outbox::default();
        self.host.report(Event::Restored);
        Ok(())
    }

    /// Leads until another host does.
    fn lead(&mut self) -> Result<()> {
        let Progress { events, pos } = self.guest.take_over()?;
        self.host.report(Event::Live { played_us: 0 });
        self.host.cable.drop_frames_before(self.heard);
        // A majority has the log up to the kept output, so it is released. New output waits for the
        // same.
        let kept = mem::take(&mut self.kept);
        let gate = OutputGate::new(Primary::alone(), kept, self.host.clone());
        let gate = Arc::new(gate);
        let ran_to = pos;
        let ack = Ack { events, ran_to };
        assert_eq!(gate.expect_backup(), BACKUPS, "it is the only one");
        gate.begin(ack, self.host.lag);
        *lock(&self.gate) = Some(Arc::clone(&gate));
        self.send_report(MachineReport::Leads(ack));
        let mut meter = Meter::new(self.host.clone());
        let mut last_part_at = Instant::now();
        loop {
            if !gate.wait(LOG_INTERVAL)
                && let RunOutcome::Ended(stop) = self.guest.run()
            {
                bail!("the guest has ended: {stop:?}");
            }
            if self.guest.twin.has_output() || last_part_at.elapsed() >= LOG_INTERVAL {
                last_part_at = Instant::now();
                let part = self.guest.part()?;
                let left = gate.put(&part);
                meter.count(&part);
                let (log, length) = (part.log, part.bytes.len());
                self.send_report(MachineReport::Part(LogPart {
                    bytes: part.bytes,
                    log,
                    left,
                }));
                self.copy_if_due(log, length)?;
            }
            // The only command that a primary receives is to halt.
            if self.orders.try_recv().is_ok() {
                gate.decide(|primary| {
                    let _ = primary.silence();
                    primary.decided(false);
                });
                return Ok(());
            }
            meter.report_if_due(&self.guest, &gate);
        }
    }
}

/// The log's thread: it passes events to the log, and the log's orders to the machine, the other
/// hosts and the gate.
struct Log {
    consensus: Consensus,
    mesh: Mesh,
    events: mpsc::Receiver<Input>,
    machine: mpsc::Sender<(Instant, Order)>,
    gate: Arc<Mutex<Option<Arc<OutputGate>>>>,
}

impl Log {
    /// Runs until the machine's thread ends.
    fn run(mut self) -> Result<()> {
        let began = Instant::now();
        loop {
            let deadline = Duration::from_millis(self.consensus.next_deadline());
            let wait = deadline.saturating_sub(began.elapsed());
            let event = match self.events.recv_timeout(wait) {
                Ok(event) => event,
                Err(RecvTimeoutError::Timeout) => Input::Tick,
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };
            let now = u64::try_from(began.elapsed().as_millis())?;
            for order in self.consensus.step(now, event)? {
                match order {
                    Order::Send(to, word) => self.mesh.send(to, word),
                    Order::Acknowledge(ack) => {
                        if let Some(gate) = &*lock(&self.gate) {
                            gate.acknowledge(BACKUPS, ack);
                        }
                    }
                    order => self.machine.send((Instant::now(), order))?,
                }
            }
        }
    }
}

/// Creates the machine that all hosts start with.
fn first_guest(host: &Host, disk: Option<DiskCopy>) -> Result<Guest> {
    let mut guest = host.boot(disk)?;
    // Drops the log of the VM's construction, which is the same on each host.
    guest.part()?;
    guest.twin.stand_by();
    Ok(guest)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns this host's number and the other hosts of a cluster: hosts are numbered in list order.
fn numbered(addresses: &[String], own: usize) -> (NodeId, BTreeMap<NodeId, String>) {
    let all = (1..).zip(addresses.iter().cloned());
    let own = own as NodeId + 1;
    (own, all.filter(|(node, _)| *node != own).collect())
}

/// Log entries retained before a snapshot: ten seconds' worth.
const KEPT: u64 = 1_000;
/// Memory overhead of a log entry in bytes.
const ENTRY: u64 = 150;
/// The backup ID under which the output gate tracks all other hosts.
const BACKUPS: u64 = 1;
