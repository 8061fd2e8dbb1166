//! Syncs the WAL on a background thread, so that a slow disk does not block the event loop.
//!
//! There is no lock: the WAL is moved to the thread for each sync, and moved back with the result.
//! Writes that arrive meanwhile are queued and share the next sync (group commit).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result};
use mio::Waker;
use raft_log::wal::{Files, Wal, WalError};
use raft_log::{Ticket, Write};

type FileWal = Wal<Files>;
type SyncResult = Result<Option<Ticket>, WalError>;

#[derive(Clone, Copy, Debug)]
enum Task {
    Sync,
    /// Syncs the redundant record headers, which recovery uses to distinguish corruption from a
    /// torn write.
    SyncHeaders,
}

/// The event loop's handle to the WAL and its sync thread.
#[derive(Debug)]
pub(super) struct WalWriter {
    /// `None` while the sync thread owns the WAL.
    wal: Option<FileWal>,
    /// Writes that arrived during a sync.
    queued: Vec<Write>,
    /// Whether writes were appended since the last sync started.
    is_dirty: bool,
    /// Set when the event loop stops blocking on a sync. The sync thread must then wake it.
    needs_wakeup: Arc<AtomicBool>,
    tasks: Option<Sender<(FileWal, Task)>>,
    done: Receiver<(FileWal, SyncResult)>,
    thread: Option<JoinHandle<()>>,
}

impl WalWriter {
    pub(super) fn new(wal: FileWal, waker: Arc<Waker>) -> Result<Self> {
        let (tasks, task_receiver) = mpsc::channel::<(FileWal, Task)>();
        let (done_sender, done) = mpsc::channel();
        let needs_wakeup = Arc::new(AtomicBool::new(false));
        let wakeup_flag = needs_wakeup.clone();
        let work = move || {
            for (mut wal, task) in task_receiver {
                let synced = match task {
                    Task::Sync => wal.sync(),
                    Task::SyncHeaders => wal.sync_headers().map(|()| None),
                };
                // Send the result before checking the flag; `wait` does the reverse.
                let is_disconnected = done_sender.send((wal, synced)).is_err();
                if is_disconnected
                    || wakeup_flag.swap(false, Ordering::AcqRel) && waker.wake().is_err()
                {
                    return;
                }
            }
        };
        let thread = thread::Builder::new().name("log".to_owned()).spawn(work)?;
        Ok(Self {
            wal: Some(wal),
            queued: Vec::new(),
            is_dirty: false,
            needs_wakeup,
            tasks: Some(tasks),
            done,
            thread: Some(thread),
        })
    }

    /// Adds a write to the next sync.
    pub(super) fn append(&mut self, write: Write) -> Result<()> {
        self.is_dirty = true;
        match &mut self.wal {
            Some(wal) => wal.append(write).context("cannot write the WAL"),
            None => {
                self.queued.push(write);
                Ok(())
            }
        }
    }

    /// Starts a sync if needed and blocks for at most `timeout`. Returns the ticket of the last
    /// durable write if a sync has finished. After a timeout, the thread wakes the event loop,
    /// which calls this again.
    pub(super) fn sync(&mut self, timeout: Duration) -> Result<Option<Ticket>> {
        if self.wal.is_some() && self.is_dirty {
            self.submit(Task::Sync)?;
        }
        // Block at most once per sync; after that, only poll.
        let needs_wakeup = self.needs_wakeup.load(Ordering::Acquire);
        self.wait(if needs_wakeup {
            Duration::ZERO
        } else {
            timeout
        })
    }

    /// Syncs the redundant record headers, if any are unsynced.
    pub(super) fn sync_headers(&mut self, timeout: Duration) -> Result<()> {
        if self
            .wal
            .as_ref()
            .is_some_and(|wal| !wal.are_headers_synced())
        {
            self.submit(Task::SyncHeaders)?;
            self.wait(timeout)?;
        }
        Ok(())
    }

    /// Whether there are unsynced redundant record headers and the sync thread is idle.
    pub(super) fn needs_header_sync(&self) -> bool {
        self.wal
            .as_ref()
            .is_some_and(|wal| !wal.are_headers_synced())
    }

    /// Whether there are unsynced writes and the sync thread is idle.
    pub(super) fn needs_sync(&self) -> bool {
        self.is_dirty && self.wal.is_some()
    }

    /// Returns the WAL, unless a sync is in progress.
    pub(super) fn wal(&mut self) -> Option<&mut FileWal> {
        self.wal.as_mut()
    }

    /// Blocks until the sync thread is idle, and returns the WAL.
    pub(super) fn wait_for_wal(&mut self) -> Result<&mut FileWal> {
        while self.wal.is_none() {
            self.wait(Duration::MAX)?;
        }
        self.wal.as_mut().context("a WAL sync is in progress")
    }

    fn submit(&mut self, task: Task) -> Result<()> {
        let (wal, tasks) = (self.wal.take(), self.tasks.as_ref());
        let (wal, tasks) = wal.zip(tasks).context("a WAL sync is in progress")?;
        if matches!(task, Task::Sync) {
            self.is_dirty = false;
        }
        tasks
            .send((wal, task))
            .map_err(|_| anyhow::anyhow!("the WAL thread has exited"))
    }

    fn wait(&mut self, timeout: Duration) -> Result<Option<Ticket>> {
        if self.wal.is_some() {
            return Ok(None);
        }
        let mut done = match self.done.recv_timeout(timeout) {
            Err(RecvTimeoutError::Timeout) => {
                // Use `swap`, which synchronizes with the sync thread's `swap`. A plain store could
                // be reordered with the check below, and then neither thread would see the other's
                // update.
                self.needs_wakeup.swap(true, Ordering::AcqRel);
                // Check again to avoid a lost wakeup: the thread may have finished after the
                // timeout, but before the flag was set.
                match self.done.try_recv() {
                    Ok(done) => Some(done),
                    Err(_) => return Ok(None),
                }
            }
            done => done.ok(),
        };
        self.needs_wakeup.store(false, Ordering::Release);
        let (mut wal, synced) = done.take().context("the WAL thread has exited")?;
        for write in self.queued.drain(..) {
            wal.append(write).context("cannot write the WAL")?;
        }
        self.wal = Some(wal);
        synced.context("cannot write the WAL")
    }
}

impl Drop for WalWriter {
    /// Joins the thread, so that a restarted server is the WAL's only writer.
    fn drop(&mut self) {
        self.tasks = None;
        let joined = self.thread.take().map(JoinHandle::join);
        debug_assert!(!matches!(joined, Some(Err(_))), "the WAL thread panicked");
    }
}
