//! openraft's log in raft-engine. As openraft's FAQ advises, `append` does not block: a thread
//! writes all queued changes with one `fdatasync`. As in TiKV, entries are read from a cache.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex, MutexGuard};
use std::{io, iter, thread};

use anyhow::Result;
use openraft::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use protobuf::well_known_types::BytesValue;
use raft_engine::{Command, Config, Engine, LogBatch, MessageExt, ReadableSize};
use tokio::sync::oneshot;

use super::Types;

const GROUP: u64 = 1;

#[derive(Clone)]
pub(super) struct Log {
    cache: Arc<Mutex<Cache>>,
    changes: Sender<Change>,
}

#[derive(Default)]
struct Cache {
    entries: VecDeque<EntryOf<Types>>,
    vote: Option<VoteOf<Types>>,
    purged: Option<LogIdOf<Types>>,
}

impl Cache {
    fn offset(&self, index: u64) -> usize {
        let first = self.entries.front().map_or(0, |entry| entry.log_id.index);
        (index.saturating_sub(first) as usize).min(self.entries.len())
    }
}

enum Change {
    Append(Vec<EntryOf<Types>>, IOFlushed<Types>),
    Vote(VoteOf<Types>, oneshot::Sender<()>),
    Purge(LogIdOf<Types>),
}

/// raft-engine stores protobuf messages. Each holds its index, from 1, and the entry in postcard.
struct Record;

impl MessageExt for Record {
    type Entry = BytesValue;

    fn index(record: &BytesValue) -> u64 {
        postcard::from_bytes(&record.value).expect("a record starts with its index")
    }
}

impl Log {
    pub(super) fn create(dir: &Path) -> Result<Self> {
        // Syncs are cheapest in recycled files, whose blocks are already written. Small, prefilled
        // files give a short run that steady state.
        let engine = Engine::open(Config {
            dir: dir.display().to_string(),
            target_file_size: ReadableSize::mb(8),
            purge_threshold: ReadableSize::mb(64),
            prefill_for_recycle: true,
            batch_compression_threshold: ReadableSize(0),
            ..Config::default()
        })?;
        let (changes, queue) = mpsc::channel();
        thread::spawn(move || write(&engine, &queue).expect("the log can be written"));
        Ok(Self {
            cache: Arc::default(),
            changes,
        })
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().expect("no thread has panicked")
    }

    fn submit(&self, change: Change) -> io::Result<()> {
        self.changes
            .send(change)
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

fn write(engine: &Engine, queue: &Receiver<Change>) -> Result<()> {
    let (mut batch, mut changes, mut records) = (LogBatch::default(), Vec::new(), Vec::new());
    for first in queue {
        changes.extend(iter::once(first).chain(queue.try_iter()));
        for change in &changes {
            match change {
                Change::Append(entries, _) => {
                    records.resize_with(records.len().max(entries.len()), BytesValue::new);
                    for (record, entry) in records.iter_mut().zip(entries) {
                        record.value.clear();
                        postcard::to_extend(&(entry.log_id.index + 1, entry), &mut record.value)?;
                    }
                    batch.add_entries::<Record>(GROUP, &records[..entries.len()])?;
                }
                Change::Vote(vote, _) => {
                    batch.put(GROUP, b"vote".into(), postcard::to_vec(vote)?)?
                }
                Change::Purge(last) => {
                    batch.put(GROUP, b"purged".into(), postcard::to_vec(last)?)?;
                    batch.add_command(
                        GROUP,
                        Command::Compact {
                            index: last.index + 2,
                        },
                    );
                }
            }
        }
        engine.write(&mut batch, true)?;
        for change in changes.drain(..) {
            match change {
                Change::Append(_, flushed) => flushed.io_completed(Ok(())),
                Change::Vote(_, flushed) => flushed.send(()).unwrap_or_default(),
                Change::Purge(_) => drop(engine.purge_expired_files()?),
            }
        }
    }
    Ok(())
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<Types>>> {
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        let cache = self.cache();
        Ok(cache
            .entries
            .range(cache.offset(start)..cache.offset(end))
            .cloned()
            .collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(self.cache().vote)
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let cache = self.cache();
        let last = cache.entries.back().map(|entry| entry.log_id);
        Ok(LogState {
            last_purged_log_id: cache.purged,
            last_log_id: last.or(cache.purged),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        self.cache().vote = Some(*vote);
        let (sender, flushed) = oneshot::channel();
        self.submit(Change::Vote(*vote, sender))?;
        flushed.await.map_err(io::Error::other)
    }

    async fn append<I: IntoIterator<Item = EntryOf<Types>> + Send>(
        &mut self,
        entries: I,
        flushed: IOFlushed<Types>,
    ) -> io::Result<()> {
        let entries = Vec::from_iter(entries);
        self.cache().entries.extend(entries.iter().cloned());
        self.submit(Change::Append(entries, flushed))
    }

    /// raft-engine drops the suffix when the next append overwrites its start.
    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        let mut cache = self.cache();
        let length = cache.offset(last.map_or(0, |last| last.index + 1));
        cache.entries.truncate(length);
        Ok(())
    }

    async fn purge(&mut self, last: LogIdOf<Types>) -> io::Result<()> {
        let mut cache = self.cache();
        let count = cache.offset(last.index + 1);
        cache.entries.drain(..count);
        cache.purged = Some(last);
        self.submit(Change::Purge(last))
    }
}
