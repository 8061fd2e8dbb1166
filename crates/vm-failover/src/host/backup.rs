//! The connection to a backup: it carries a copy of the guest first, then the log.

use std::io::{self, BufReader};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use live_migration::PageSet;
use live_migration::linux::GuestRam;
use machine::LogSegment;
use machine::disk_image::Disk;
use machine::vm_replay::Pos;

use super::Host;
use super::gate::{OutputGate, Resigned};
use crate::checkpoint::{Checkpoint, Checkpoints};
use crate::disk::DiskCopy;
use crate::event::Event;
use crate::guest::{Guest, length};
use crate::link::{self, LogPart, Message};
use crate::memory::{self, Pages, Written};

pub(super) struct ToBackup {
    jobs: mpsc::Sender<Job>,
    /// Set while the guest's memory is being copied.
    copying: Option<Copying>,
    /// Set if checkpoints are sent instead of the log: their interval, and their state.
    every: Option<Duration>,
    checkpoints: Option<Checkpoints>,
    pub(super) is_paired: bool,
    host: Host,
}

struct Copying {
    written: Written,
    disk: Option<DiskCopy>,
    /// Signals that all requested pages have been sent.
    copied: mpsc::Receiver<()>,
    rounds: u32,
    bytes: Arc<AtomicU64>,
}

/// A job for the sending thread.
enum Job {
    Send(Message),
    /// Read and send these pages and blocks, while the guest runs; `None` means everything.
    Copy(Option<Changed>),
}

/// Pages of memory and blocks of the disk that the guest has written.
struct Changed {
    pages: PageSet,
    blocks: Option<PageSet>,
}

/// The guest's data that a new backup needs a copy of.
struct Source {
    ram: GuestRam,
    disk: Option<DiskCopy>,
}

impl ToBackup {
    /// Starts to copy the guest to the host at the other end of `stream`. Its answers go to `gate`.
    pub(super) fn new(
        host: &Host,
        stream: TcpStream,
        guest: &Guest,
        gate: &Arc<OutputGate>,
        every: Option<Duration>,
    ) -> Result<Self> {
        host.report(Event::Joins);
        let written = Written::start(guest.machine.ram())?;
        let number = gate.expect_backup();
        let (jobs, queue) = mpsc::channel();
        let (done, copied) = mpsc::channel();
        let bytes = Arc::new(AtomicU64::new(0));
        let sent = Arc::clone(&bytes);
        let begin = Message::Begin {
            memory: length(guest.machine.ram()),
            processors: guest.processors,
        };
        let disk = guest.disk.clone();
        disk.iter().for_each(DiskCopy::watch);
        let source = Source {
            ram: written.ram(),
            disk: disk.clone(),
        };
        let answers = stream.try_clone()?;
        thread::spawn(move || {
            // The reading thread notices if the connection ends.
            let _ = send(stream, &begin, &source, &queue, &done, &sent);
        });
        let gate = Arc::clone(gate);
        thread::spawn(move || {
            let _ = receive_acks(&gate, number, answers);
            gate.mark_disconnected(number);
        });
        let _ = jobs.send(Job::Copy(None));
        Ok(Self {
            jobs,
            copying: Some(Copying {
                written,
                disk,
                copied,
                rounds: 0,
                bytes,
            }),
            every,
            checkpoints: None,
            is_paired: false,
            host: host.clone(),
        })
    }

    pub(super) fn send_message(&self, message: Message) {
        // A backup that no longer receives is noticed by its silence.
        let _ = self.jobs.send(Job::Send(message));
    }

    /// Sends a part of the log, once the backup has the guest. Returns the number of bytes if a
    /// checkpoint was sent. The backup's guest is at `applied`.
    pub(super) fn send_segment(
        &mut self,
        guest: &mut Guest,
        part: LogSegment,
        left: u64,
        applied: Pos,
    ) -> Result<u64> {
        if self.copying.is_some() {
            return Ok(0);
        }
        let mut bytes = 0;
        let message = match &mut self.checkpoints {
            Some(checkpoints) => {
                let taken = checkpoints.take(guest, &part, left, applied)?;
                bytes = taken.as_ref().map_or(0, Checkpoint::len);
                taken.map(Message::Checkpoint)
            }
            None => Some(Message::Log(LogPart {
                bytes: part.bytes,
                log: part.log,
                left,
            })),
        };
        if let Some(message) = message {
            self.send_message(message);
        }
        Ok(bytes)
    }

    /// Makes the next part of the log reach the backup at once, also if checkpoints are sent.
    pub(super) fn expedite(&mut self) {
        self.checkpoints.iter_mut().for_each(Checkpoints::expedite);
    }

    /// Continues copying. Returns whether so little is left that the guest should be paused for it:
    /// take a part of the log then, and [finish](Self::finish).
    pub(super) fn copy(&mut self) -> io::Result<bool> {
        let Some(copying) = &mut self.copying else {
            return Ok(false);
        };
        if copying.copied.try_recv().is_err() {
            return Ok(false);
        }
        if !copying.written.is_known() || copying.rounds == ROUNDS {
            return Ok(true);
        }
        let changed = copying.take()?;
        // If little was written this time, even less will be written while that is sent.
        let is_last = changed.len() <= FINAL_PAGES_MAX;
        copying.rounds = if is_last { ROUNDS } else { copying.rounds + 1 };
        let _ = self.jobs.send(Job::Copy(Some(changed)));
        Ok(false)
    }

    /// Copies the rest of a paused guest.
    pub(super) fn finish(&mut self, guest: &mut Guest) -> Result<()> {
        let Some(mut copying) = self.copying.take() else {
            return Ok(());
        };
        let began = Instant::now();
        let state = guest.state()?;
        let changed = copying.take()?;
        let mut bytes = copying.bytes.load(Ordering::Relaxed) + state.bytes().len() as u64;
        let source = Source {
            ram: copying.written.ram(),
            disk: copying.disk.take(),
        };
        for (message, length) in source.read(&changed) {
            bytes += length;
            self.send_message(message);
        }
        self.send_message(Message::State(state));
        let written = copying.written;
        let checkpoints = self.every.map(|every| Checkpoints::new(written, every));
        self.checkpoints = checkpoints;
        let pause_us = u64::try_from(began.elapsed().as_micros())?;
        self.host.report(Event::Copied { pause_us, bytes });
        Ok(())
    }
}

impl Copying {
    /// Returns what was written since the last call.
    fn take(&mut self) -> io::Result<Changed> {
        Ok(Changed {
            pages: self.written.take()?,
            blocks: self.disk.as_ref().map(DiskCopy::take_changed),
        })
    }
}

impl Changed {
    fn len(&self) -> u64 {
        self.pages.len() + self.blocks.as_ref().map_or(0, PageSet::len)
    }
}

impl Source {
    /// Returns all messages for a host that has no data yet, each with its number of bytes.
    fn read_all(&self) -> impl Iterator<Item = (Message, u64)> {
        let blocks = self.disk.iter().flat_map(memory::read_all);
        memory::read_all(&self.ram)
            .map(pages)
            .chain(blocks.map(self::blocks))
    }

    /// Like [`read_all`](Self::read_all), for changed data.
    fn read(&self, changed: &Changed) -> impl Iterator<Item = (Message, u64)> {
        let written = self.disk.iter().zip(&changed.blocks);
        let blocks = written.flat_map(|(disk, written)| memory::read(disk, written));
        let pages = memory::read(&self.ram, &changed.pages).map(pages);
        pages.chain(blocks.map(self::blocks))
    }
}

fn pages(pages: Pages) -> (Message, u64) {
    let length = pages.len();
    (Message::Pages(pages), length)
}

fn blocks(blocks: Pages) -> (Message, u64) {
    let length = blocks.len();
    (Message::Blocks(blocks), length)
}

fn send(
    mut stream: TcpStream,
    begin: &Message,
    source: &Source,
    jobs: &mpsc::Receiver<Job>,
    copied: &mpsc::Sender<()>,
    bytes: &AtomicU64,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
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
            Job::Copy(None) => source.read_all().try_for_each(&mut copy)?,
            Job::Copy(Some(changed)) => source.read(&changed).try_for_each(&mut copy)?,
            Job::Send(message) => {
                link::send(&message, &mut stream)?;
                continue;
            }
        }
        let _ = copied.send(());
    }
    // Ends the connection when this end is dropped.
    stream.shutdown(Shutdown::Both)
}

fn receive_acks(gate: &OutputGate, number: u64, stream: TcpStream) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    loop {
        match link::read(&mut stream)? {
            Message::Ack(ack) => gate.acknowledge(number, ack),
            Message::Diverged { why, compared } => {
                gate.resign(number, Resigned { why, compared });
            }
            _ => return Err(io::Error::other("unexpected message from a backup")),
        }
    }
}

/// Number of pages that are sent before the guest can write as many again: 2 MiB.
const FINAL_PAGES_MAX: u64 = 512;
/// Maximum number of rounds of resending written memory before the guest is paused.
const ROUNDS: u32 = 6;
