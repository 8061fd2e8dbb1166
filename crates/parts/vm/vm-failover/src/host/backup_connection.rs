//! The connection to a backup: it carries a copy of the guest first, then the log.

use std::io::{self, BufReader};
use std::net::Shutdown;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use live_migration::PageSet;
use live_migration::linux::GuestRam;
use machine::devices::disk_image::Disk;
use machine::replay::LogSegment;
use machine::vm_replay::Pos;
use tcp_mesh::Stream;

use super::Host;
use super::gate::{DivergenceReport, OutputGate};
use crate::checkpoint::{Checkpoint, Checkpointer};
use crate::disk::ReplicatedDisk;
use crate::event::Event;
use crate::guest::{Guest, ram_size};
use crate::link::{self, LogPart, Message};
use crate::memory::{self, DirtyLog, Pages};

pub(super) struct BackupConnection {
    jobs: mpsc::Sender<SendJob>,
    /// Set while the guest's memory is being copied.
    pre_copy: Option<PreCopy>,
    /// The checkpoint interval, if checkpoints are sent instead of the log.
    interval: Option<Duration>,
    checkpoints: Option<Checkpointer>,
    pub(super) is_paired: bool,
    host: Host,
}

struct PreCopy {
    dirty_log: DirtyLog,
    disk: Option<ReplicatedDisk>,
    /// Signals that all requested pages have been sent.
    copied: mpsc::Receiver<()>,
    rounds: u32,
    bytes: Arc<AtomicU64>,
}

/// A job for the sending thread.
enum SendJob {
    Send(Message),
    /// Read and send the given pages and blocks while the guest runs. `None` selects all of them.
    Copy(Option<DirtySet>),
}

/// Pages of memory and blocks of the disk that the guest has written.
struct DirtySet {
    pages: PageSet,
    blocks: Option<PageSet>,
}

/// The guest's data that a new backup needs a copy of.
struct CopySource {
    ram: GuestRam,
    disk: Option<ReplicatedDisk>,
}

impl BackupConnection {
    /// Starts to copy the guest to the backup at the other end of `stream`. The backup's replies
    /// are passed to `gate`.
    pub(super) fn new(
        host: &Host,
        stream: Stream,
        guest: &Guest,
        gate: &Arc<OutputGate>,
        interval: Option<Duration>,
    ) -> Result<Self> {
        host.report(Event::Joins);
        // Enable dirty tracking before the first page is read, so that no write is missed.
        let dirty_log = DirtyLog::start(guest.machine.ram())?;
        let backup_id = gate.register_backup();
        let (jobs, queue) = mpsc::channel();
        let (done, copied) = mpsc::channel();
        let bytes = Arc::new(AtomicU64::new(0));
        let sent = Arc::clone(&bytes);
        let begin = Message::Begin {
            memory: ram_size(guest.machine.ram()),
            processors: guest.processors,
        };
        let disk = guest.disk.clone();
        disk.iter().for_each(ReplicatedDisk::start_dirty_log);
        let source = CopySource {
            ram: dirty_log.ram(),
            disk: disk.clone(),
        };
        let ack_stream = stream.clone();
        thread::spawn(move || {
            // Ignore send errors, because the reading thread detects a broken connection.
            let _ = run_sender(stream, &begin, &source, &queue, &done, &sent);
        });
        let gate = Arc::clone(gate);
        thread::spawn(move || {
            let _ = receive_acks(&gate, backup_id, ack_stream);
            gate.mark_disconnected(backup_id);
        });
        let _ = jobs.send(SendJob::Copy(None));
        Ok(Self {
            jobs,
            pre_copy: Some(PreCopy {
                dirty_log,
                disk,
                copied,
                rounds: 0,
                bytes,
            }),
            interval,
            checkpoints: None,
            is_paired: false,
            host: host.clone(),
        })
    }

    pub(super) fn send_message(&self, message: Message) {
        // Ignore send errors: the failure detector handles a lost backup.
        let _ = self.jobs.send(SendJob::Send(message));
    }

    /// Sends a log segment, or a checkpoint in its place. Sends nothing while the guest is still
    /// being copied. `applied` is the backup's position.
    ///
    /// Returns the size of the checkpoint in bytes, or 0 if no checkpoint was sent.
    pub(super) fn send_segment(
        &mut self,
        guest: &mut Guest,
        segment: LogSegment,
        released_up_to: u64,
        applied: Pos,
    ) -> Result<u64> {
        // Send nothing during pre-copy. The state that is sent at its end will include this
        // segment's effects.
        if self.pre_copy.is_some() {
            return Ok(0);
        }
        let mut bytes = 0;
        let message = match &mut self.checkpoints {
            Some(checkpoints) => {
                let taken = checkpoints.take_if_due(guest, &segment, released_up_to, applied)?;
                bytes = taken.as_ref().map_or(0, Checkpoint::len);
                taken.map(Message::Checkpoint)
            }
            None => Some(Message::Log(LogPart {
                bytes: segment.bytes,
                log: segment.log,
                released_up_to,
            })),
        };
        if let Some(message) = message {
            self.send_message(message);
        }
        Ok(bytes)
    }

    /// In checkpoint mode, makes the next log segment trigger a checkpoint. In log mode, every
    /// segment is sent immediately anyway.
    pub(super) fn force_checkpoint(&mut self) {
        self.checkpoints
            .iter_mut()
            .for_each(Checkpointer::force_checkpoint);
    }

    /// Starts the next pre-copy round if the previous one is done. Returns `true` when the caller
    /// should flush the log and call [`stop_and_copy`](Self::stop_and_copy).
    pub(super) fn advance_pre_copy(&mut self) -> io::Result<bool> {
        let Some(pre_copy) = &mut self.pre_copy else {
            return Ok(false);
        };
        if pre_copy.copied.try_recv().is_err() {
            return Ok(false);
        }
        // Without dirty tracking, each further round would resend all memory.
        if !pre_copy.dirty_log.is_supported() || pre_copy.rounds == PRE_COPY_ROUNDS_MAX {
            return Ok(true);
        }
        let changed = pre_copy.take_dirty_set()?;
        // Make this the last round if the dirty set is small, because it will be sent quickly.
        let is_last = changed.len() <= FINAL_PAGES_MAX;
        pre_copy.rounds = if is_last {
            PRE_COPY_ROUNDS_MAX
        } else {
            pre_copy.rounds + 1
        };
        let _ = self.jobs.send(SendJob::Copy(Some(changed)));
        Ok(false)
    }

    /// Runs the stop-and-copy phase, which sends the remaining dirty data and the machine state
    /// while the guest is paused.
    pub(super) fn stop_and_copy(&mut self, guest: &mut Guest) -> Result<()> {
        let Some(mut pre_copy) = self.pre_copy.take() else {
            return Ok(());
        };
        let started_at = Instant::now();
        let state = guest.save_state()?;
        let changed = pre_copy.take_dirty_set()?;
        let mut bytes = pre_copy.bytes.load(Ordering::Relaxed) + state.bytes().len() as u64;
        let source = CopySource {
            ram: pre_copy.dirty_log.ram(),
            disk: pre_copy.disk.take(),
        };
        for (message, length) in source.read(&changed) {
            bytes += length;
            self.send_message(message);
        }
        self.send_message(Message::State(state));
        let dirty_log = pre_copy.dirty_log;
        let checkpoints = self
            .interval
            .map(|interval| Checkpointer::new(dirty_log, interval));
        self.checkpoints = checkpoints;
        let pause_us = u64::try_from(started_at.elapsed().as_micros())?;
        self.host.report(Event::Copied { pause_us, bytes });
        Ok(())
    }
}

impl PreCopy {
    /// Returns and clears the sets of dirty pages and blocks.
    fn take_dirty_set(&mut self) -> io::Result<DirtySet> {
        Ok(DirtySet {
            pages: self.dirty_log.take_dirty_pages()?,
            blocks: self.disk.as_ref().map(ReplicatedDisk::take_dirty_blocks),
        })
    }
}

impl DirtySet {
    fn len(&self) -> u64 {
        self.pages.len() + self.blocks.as_ref().map_or(0, PageSet::len)
    }
}

impl CopySource {
    /// Returns the messages that make up a full copy of memory and disk, each with its payload
    /// size.
    fn read_all(&self) -> impl Iterator<Item = (Message, u64)> {
        let blocks = self.disk.iter().flat_map(memory::read_all);
        memory::read_all(&self.ram)
            .map(pages_message)
            .chain(blocks.map(blocks_message))
    }

    /// Like [`read_all`](Self::read_all), but returns messages only for the pages and blocks in
    /// `changed`.
    fn read(&self, changed: &DirtySet) -> impl Iterator<Item = (Message, u64)> {
        let disks = self.disk.iter().zip(&changed.blocks);
        let blocks = disks.flat_map(|(disk, dirty)| memory::read(disk, dirty));
        let pages = memory::read(&self.ram, &changed.pages).map(pages_message);
        pages.chain(blocks.map(blocks_message))
    }
}

fn pages_message(pages: Pages) -> (Message, u64) {
    let length = pages.len();
    (Message::Pages(pages), length)
}

fn blocks_message(blocks: Pages) -> (Message, u64) {
    let length = blocks.len();
    (Message::Blocks(blocks), length)
}

fn run_sender(
    mut stream: Stream,
    begin: &Message,
    source: &CopySource,
    jobs: &mpsc::Receiver<SendJob>,
    copied: &mpsc::Sender<()>,
    bytes: &AtomicU64,
) -> io::Result<()> {
    link::send(begin, &mut stream)?;
    if let Some(disk) = &source.disk {
        let sectors = disk.sectors();
        link::send(&Message::Disk { sectors }, &mut stream)?;
    }
    while let Ok(job) = jobs.recv() {
        let mut copy = |(message, length)| {
            bytes.fetch_add(length, Ordering::Relaxed);
            link::send(&message, &mut stream)
        };
        match job {
            SendJob::Copy(None) => source.read_all().try_for_each(&mut copy)?,
            SendJob::Copy(Some(changed)) => source.read(&changed).try_for_each(&mut copy)?,
            SendJob::Send(message) => {
                link::send(&message, &mut stream)?;
                continue;
            }
        }
        let _ = copied.send(());
    }
    // The job queue was closed. Shut the socket down, so that the reader thread exits too.
    stream.socket().shutdown(Shutdown::Both)
}

fn receive_acks(gate: &OutputGate, backup_id: u64, stream: Stream) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    loop {
        match link::read(&mut stream)? {
            Message::Ack(ack) => gate.acknowledge(backup_id, ack),
            Message::Diverged { why, compared } => {
                gate.report_divergence(backup_id, DivergenceReport { why, compared });
            }
            _ => return Err(io::Error::other("unexpected message from a backup")),
        }
    }
}

/// Pre-copy ends after a round with at most this many dirty pages (2 MiB).
const FINAL_PAGES_MAX: u64 = 512;
/// Maximum number of rounds in which dirty memory is resent before the guest is paused.
const PRE_COPY_ROUNDS_MAX: u32 = 6;
