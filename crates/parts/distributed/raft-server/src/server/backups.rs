//! Streams a view of the state to clients that take a backup.
//!
//! A thread serializes each view, one chunk ahead of the client's requests. Nothing is staged on
//! the server's disk.

use std::io::{self, BufWriter, ErrorKind, Write};
use std::mem;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender, TryRecvError};
use std::time::{Duration, Instant};

use anyhow::Result;
use mio::Waker;
use raft_log::ReadMode;

use super::Server;
use super::clients::{PendingRead, Query, ReplyHandle};
use super::task::Task;
use crate::program::Program;
use crate::protocol::{BackupHeader, Reply};
use crate::store::StateView;

const CHUNK_BYTES: usize = 1 << 20;
const BACKUPS_MAX: usize = 4;
/// The time after which the backup of an idle client is dropped. A backup holds a read view of the
/// database, which prevents the database from reusing pages.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A backup in progress.
#[derive(Debug)]
pub(super) struct Backup {
    /// The client's latest request.
    request: ReplyHandle,
    /// When the latest request was answered, or `None` while it waits for its chunk.
    answered_at: Option<Instant>,
    /// The serialized chunks. This is dropped before `task`, which may be blocked on sending one.
    chunks: Receiver<Vec<u8>>,
    task: Task<()>,
}

impl Backup {
    fn start(
        request: ReplyHandle,
        header: &BackupHeader,
        view: StateView,
        waker: &Arc<Waker>,
    ) -> Result<Self> {
        let (sender, chunks) = mpsc::sync_channel(1);
        sender.send(postcard::to_vec(header)?)?;
        let mut output = BufWriter::with_capacity(CHUNK_BYTES, ChunkSender(sender, waker.clone()));
        let task = Task::spawn(waker, move |_| {
            view.write(&mut output)?;
            Ok(output.flush()?)
        })?;
        Ok(Self {
            request,
            answered_at: None,
            chunks,
            task,
        })
    }

    fn is_continued_by(&self, request: ReplyHandle) -> bool {
        let request_id = self.request.request_id + 1;
        self.answered_at.is_some()
            && request
                == ReplyHandle {
                    request_id,
                    ..self.request
                }
    }

    /// Returns the reply to the waiting request, once it is ready.
    fn poll(&mut self) -> Option<Reply> {
        if self.answered_at.is_some() {
            return None;
        }
        let reply = match self.chunks.try_recv() {
            Ok(chunk) => Reply::Value(Some(chunk)),
            Err(TryRecvError::Empty) => return None,
            Err(TryRecvError::Disconnected) => match self.task.poll()? {
                Ok(()) => Reply::Value(None),
                Err(error) => Reply::Refused(format!(
                    "the server cannot read its state ({error:#}): use another server"
                )),
            },
        };
        self.answered_at = Some(Instant::now());
        Some(reply)
    }
}

impl<P: Program> Server<P> {
    pub(super) fn handle_backup(&mut self, reply_to: ReplyHandle, chunk: u64) {
        if chunk == 0 {
            let query = Query::View;
            return self
                .log
                .driver
                .read(PendingRead { reply_to, query }, ReadMode::Quorum);
        }
        match self
            .backups
            .iter_mut()
            .find(|backup| backup.is_continued_by(reply_to))
        {
            Some(backup) => (backup.request, backup.answered_at) = (reply_to, None),
            None => {
                let reason = "the backup was interrupted: start it again";
                self.reply(reply_to, Reply::Refused(reason.to_owned()));
            }
        }
    }

    pub(super) fn start_backup(&mut self, reply_to: ReplyHandle, view: StateView) {
        if self.backups.len() >= BACKUPS_MAX {
            return self.reply(
                reply_to,
                Reply::Busy(format!("{BACKUPS_MAX} backups are in progress")),
            );
        }
        let header = BackupHeader {
            cluster: self.settings.cluster.clone(),
            server: self.settings.id,
            last: self.state.store.applied(),
        };
        match Backup::start(reply_to, &header, view, &self.waker) {
            Ok(backup) => self.backups.push(backup),
            Err(error) => self.reply(reply_to, Reply::Busy(format!("{error:#}"))),
        }
    }

    /// Sends the requested chunks, and drops finished and abandoned backups.
    pub(super) fn poll_backups(&mut self) {
        let mut backups = mem::take(&mut self.backups);
        backups.retain_mut(|backup| {
            let Some(reply) = backup.poll() else {
                return self.is_connected(backup.request)
                    && backup
                        .answered_at
                        .is_none_or(|at| at.elapsed() < IDLE_TIMEOUT);
            };
            let continues = matches!(reply, Reply::Value(Some(_)));
            self.reply(backup.request, reply);
            continues
        });
        self.backups = backups;
    }
}

struct ChunkSender(SyncSender<Vec<u8>>, Arc<Waker>);

impl Write for ChunkSender {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
        self.0
            .send(chunk.to_vec())
            .map_err(|_| ErrorKind::BrokenPipe)?;
        self.1.wake()?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
