//! The backup of a pair: it replays the primary's log, and takes over when the primary fails.

use std::io::{self, BufReader};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use live_migration::linux::GuestRam;
use machine::replay::{Divergence, Output};
use machine::snapshot::SavedState;
use machine::vm_replay::{Ack, Backup, BackupRole, Outbox, Primary, Progress};
use machine::{Board, kernel};
use parking_lot::Mutex;
use serde_bytes::ByteBuf;
use tcp_mesh::Stream;

use super::gate::{OutputGate, PendingOutput};
use super::mesh::DIAL_TIMEOUT;
use super::{Host, Pair};
use crate::arbiter::Arbiter;
use crate::checkpoint::Checkpoint;
use crate::disk::IncomingDisk;
use crate::event::Event;
use crate::guest::Guest;
use crate::link::{self, LogPart, Message};
use crate::memory;

pub(super) struct BackupHost {
    host: Host,
    arbiter: Arbiter,
    guest: Guest,
    /// The guest's memory, into which checkpoints are written. `state` holds the vCPU and device
    /// state of the latest checkpoint.
    pages: GuestRam,
    state: Option<ByteBuf>,
    link: Arc<Link>,
    jobs: mpsc::Receiver<ReplayJob>,
    /// Buffers the guest's output until the primary is known to have released it.
    outbox: Outbox<PendingOutput>,
    epoch: Option<u64>,
    flip: Option<Duration>,
    flip_at: Option<Instant>,
}

/// State shared between the VM's thread and the thread that reads the connection.
struct Link {
    backup: Mutex<Backup>,
    last_contact: Mutex<Instant>,
    ack_stream: Mutex<Stream>,
}

/// A job for the thread that replays the guest.
enum ReplayJob {
    Log(LogPart),
    Checkpoint(Checkpoint),
    Paired(u64),
    /// The connection has ended.
    End,
}

impl BackupHost {
    /// Receives a copy of the other host's guest.
    pub(super) fn join(host: &Host, pair: &Pair, other: &str) -> Result<Self> {
        let context = || format!("cannot connect to the host at {other}");
        let stream = host
            .security
            .dial(other, DIAL_TIMEOUT)
            .with_context(context)?;
        let ack_stream = stream.clone();
        // This heartbeat tells the primary that the connection is from a backup.
        link::send(&Message::Ack(Ack::default()), &ack_stream).with_context(context)?;
        let mut stream = BufReader::new(stream);
        let first = link::read(&mut stream);
        let first = first.context("the other host did not send its guest")?;
        let Message::Begin { memory, processors } = first else {
            bail!("{other} is not a host that can be joined");
        };
        ensure!(
            memory <= MEMORY_MAX,
            "the other host's guest has {memory} bytes of memory"
        );
        ensure!(
            (1..=Board::MAX_PROCESSORS).contains(&processors),
            "the other host's guest has {processors} processors"
        );
        let ram = kernel::allocate_ram(memory)?;
        let pages = GuestRam::new(&ram)
            .context("the size of guest memory is not a multiple of the page size")?;
        let mut disk = None;
        let mut last_heartbeat = Instant::now();
        let state = loop {
            match link::read(&mut stream)
                .context("the other host's guest was not received completely")?
            {
                Message::Pages(chunk) => memory::write(&pages, &[chunk])?,
                Message::Disk { sectors } => disk = Some(create_incoming_disk(host, sectors)?),
                Message::Blocks(chunk) => {
                    let disk = disk
                        .as_ref()
                        .context("the other host sent blocks before the disk's size")?;
                    memory::write(disk.as_disk(), &[chunk])?;
                }
                Message::State(state) => break state,
                _ => bail!("unexpected message from the other host before its guest"),
            }
            if last_heartbeat.elapsed() > HEARTBEAT_INTERVAL {
                // Receiving a large disk takes a while, so send the primary a heartbeat.
                last_heartbeat = Instant::now();
                link::send(&Message::Ack(Ack::default()), &ack_stream)?;
            }
        };
        ensure!(
            disk.is_some() || host.disk.is_none(),
            "the other host's guest has no disk"
        );
        let copy = disk.as_ref().map(IncomingDisk::as_disk);
        let joined = Guest::join(&ram, processors, &state, host.cable.clone(), copy.cloned());
        let (guest, at) = joined.context("the other host's guest")?;
        // Restoring the disk device has verified a sample of the copy, so the old file can now be
        // replaced.
        disk.map_or(Ok(()), IncomingDisk::finish)?;
        let ack_stream = Mutex::new(ack_stream);
        let link = Arc::new(Link {
            backup: Mutex::new(Backup::joining(at)),
            last_contact: Mutex::new(Instant::now()),
            ack_stream,
        });
        link.send_ack(Ack {
            events: at.events,
            ran_to: at.pos,
        });
        let (sender, jobs) = mpsc::channel();
        let reader = Arc::clone(&link);
        thread::spawn(move || {
            let _ = reader.receive_messages(stream, &sender);
            let _ = sender.send(ReplayJob::End);
        });
        Ok(Self {
            host: host.clone(),
            arbiter: pair.open_arbiter()?,
            pages,
            state: None,
            guest,
            link,
            jobs,
            outbox: Outbox::default(),
            epoch: None,
            flip: pair.faults.flip,
            flip_at: None,
        })
    }

    /// Runs as backup. Returns the guest at a failover, or `None` if this host has diverged or lost
    /// the arbitration.
    pub(super) fn run(mut self) -> Result<Option<(Guest, OutputGate)>> {
        let mut failed_at = None;
        loop {
            let role = self.link.backup.lock().role();
            match role {
                BackupRole::Live => break,
                BackupRole::Halted => {
                    self.host.report(Event::Halted);
                    return Ok(None);
                }
                BackupRole::Asking => self.query_arbiter(),
                _ => {}
            }
            let timeout = self
                .host
                .silence
                .saturating_sub(self.link.last_contact.lock().elapsed());
            let job = match self.jobs.recv_timeout(timeout.max(RETRY_DELAY)) {
                Ok(job) => job,
                Err(RecvTimeoutError::Timeout)
                    if self.link.last_contact.lock().elapsed() < self.host.silence =>
                {
                    continue;
                }
                Err(_) => ReplayJob::End,
            };
            match job {
                ReplayJob::Log(segment) => {
                    if let Err(divergence) = self.replay(&segment) {
                        return self.report_divergence(&divergence);
                    }
                    self.guest.check_disk()?;
                }
                ReplayJob::Checkpoint(mut checkpoint) => {
                    memory::write(&self.pages, &checkpoint.pages)?;
                    if let Some(disk) = &self.guest.disk {
                        memory::write(disk, &checkpoint.blocks)?;
                        disk.check_io_error()?;
                    }
                    let outputs = checkpoint.take_outputs();
                    // Only store the vCPU and device state. It is not restored until a failover.
                    self.state = Some(checkpoint.state);
                    self.record_progress(checkpoint.log, checkpoint.released_up_to, outputs);
                }
                ReplayJob::Paired(epoch) => {
                    ensure!(
                        self.arbiter.is_shared(epoch),
                        "{} is not the other host's arbiter folder: both hosts would continue the guest. Give both hosts the same shared folder as --arbiter",
                        self.arbiter.directory()
                    );
                    self.epoch = Some(epoch);
                    self.link.backup.lock().paired();
                    self.flip_at = self.flip.map(|after| Instant::now() + after);
                }
                ReplayJob::End if self.epoch.is_none() => {
                    // Do not take over before pairing, because the primary may have released output
                    // that this host cannot reproduce.
                    bail!("the other host was lost before this one could take over")
                }
                ReplayJob::End => {
                    if self.link.backup.lock().silence() {
                        self.host.report(Event::Silent);
                        failed_at = Some(Instant::now());
                    }
                }
            }
        }
        let replay_time =
            failed_at.map_or(Duration::ZERO, |failed_at: Instant| failed_at.elapsed());
        self.host.report(Event::Live {
            played_us: u64::try_from(replay_time.as_micros())?,
        });
        self.take_over().map(Some)
    }

    fn replay(&mut self, segment: &LogPart) -> Result<(), Divergence> {
        if self.flip_at.take_if(|at| *at <= Instant::now()).is_some() {
            let processor = self.guest.machine.processor();
            let mut state = processor.state();
            // Flip a bit of DR0. Linux ignores that register without a debugger, so only a state
            // comparison detects the change.
            state.debug[0] ^= 1;
            processor.set_state(&state);
            self.host.report(Event::Flipped);
        }
        let outputs = self.guest.replay(segment)?;
        self.record_progress(segment.log, segment.released_up_to, outputs);
        Ok(())
    }

    /// Buffers `outputs` and tells the primary that this VM has reached `log`. `outputs` is what
    /// the guest produced on the way there.
    fn record_progress(&mut self, log: Progress, released_up_to: u64, outputs: Vec<(u64, Output)>) {
        let now = Instant::now();
        for (events, output) in outputs {
            self.outbox.put(events, (now, output));
        }
        let mut backup = self.link.backup.lock();
        backup.left(released_up_to);
        self.outbox.forget(&backup);
        let ack = backup.ran(log);
        drop(backup);
        self.link.send_ack(ack);
    }

    fn query_arbiter(&self) {
        let Some(epoch) = self.epoch else { return };
        match self.arbiter.ask(epoch, &*self.host.observer) {
            Some(won) => {
                self.host.report(Event::Decided { won });
                self.link.backup.lock().decided(won);
            }
            // Retry: taking over without the arbiter could cause split brain.
            None => thread::sleep(RETRY_DELAY),
        }
    }

    /// Reports to the primary that this machine has diverged and will never take over.
    fn report_divergence(self, divergence: &Divergence) -> Result<Option<(Guest, OutputGate)>> {
        let why = divergence.to_string();
        let compared = match divergence {
            Divergence::State { check, parts, .. } => Some((*check, parts.clone())),
            _ => None,
        };
        self.host.report(Event::Diverged(why.clone()));
        let ack_stream = self.link.ack_stream.lock();
        link::send(&Message::Diverged { why, compared }, &*ack_stream)?;
        Ok(None)
    }

    fn take_over(mut self) -> Result<(Guest, OutputGate)> {
        if let Some(state) = &self.state {
            let state = SavedState::from_bytes(state)?;
            self.guest.machine.restore_state(&state)?;
        }
        self.guest.take_over()?;
        // Drop frames that the old primary has already delivered to the guest.
        self.host
            .cable
            .drop_frames_before(*self.link.last_contact.lock());
        let gate = OutputGate::new(Primary::alone(), self.outbox, self.host);
        Ok((self.guest, gate))
    }
}

impl Link {
    /// Reads messages from the primary, and forwards them to the replay thread. Each log segment is
    /// acknowledged on receipt, before it has been replayed.
    fn receive_messages(
        &self,
        mut stream: BufReader<Stream>,
        to: &mpsc::Sender<ReplayJob>,
    ) -> io::Result<()> {
        loop {
            let job = match link::read(&mut stream)? {
                Message::Log(segment) => {
                    *self.last_contact.lock() = Instant::now();
                    // Segments that arrive after the failure timeout are neither acknowledged nor
                    // replayed.
                    let Some(ack) = self.backup.lock().received(segment.log) else {
                        return Ok(());
                    };
                    self.send_ack(ack);
                    ReplayJob::Log(segment)
                }
                Message::Checkpoint(checkpoint) => {
                    *self.last_contact.lock() = Instant::now();
                    let Some(ack) = self.backup.lock().received(checkpoint.log) else {
                        return Ok(());
                    };
                    self.send_ack(ack);
                    ReplayJob::Checkpoint(checkpoint)
                }
                Message::Paired { epoch } => ReplayJob::Paired(epoch),
                _ => return Err(io::Error::other("unexpected message from a primary")),
            };
            to.send(job).map_err(io::Error::other)?;
        }
    }

    fn send_ack(&self, ack: Ack) {
        let ack_stream = self.ack_stream.lock();
        // Ignore send errors, because the reading thread detects a broken connection.
        let _ = link::send(&Message::Ack(ack), &*ack_stream);
    }
}

/// Creates the file that receives the copy of the primary's disk.
fn create_incoming_disk(host: &Host, sectors: u64) -> Result<IncomingDisk> {
    let file = host
        .disk
        .as_deref()
        .context("the other host's guest has a disk: give --disk a path for this host's copy")?;
    IncomingDisk::new(file, sectors)
}

/// Interval between the heartbeats that a new backup sends while it receives the guest.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum memory size of a guest.
const MEMORY_MAX: u64 = 2 << 30;
const RETRY_DELAY: Duration = Duration::from_millis(10);
