//! A source that reads a Kafka topic.

use std::fmt;
use std::time::Instant;

use rdkafka::ClientConfig;
use rdkafka::message::BorrowedMessage;

use super::cursor::{self, CURSOR_FORMAT};
use super::reader::{ReadLimit, Settings, TopicReader};
use crate::{InputShare, Poll, Source, TaskError};

/// A source that reads the messages of a Kafka topic, in order within each partition. The program
/// divides the partitions among its tasks. [`KafkaSource`](super::KafkaSource) leaves that to the
/// runtime, and can continue from this source's snapshots.
///
/// The read position is stored in the job's snapshots. The source joins no consumer group, and
/// neither reads nor commits group offsets.
///
/// The source refuses a stored position that belongs to a different topic, including an earlier
/// topic with the same name.
pub struct KafkaTopic<F> {
    reader: TopicReader,
    /// `(index, count)`: this task reads the partitions where `partition % count == index`.
    share: (u32, u32),
    decode: F,
    listed_at: Option<Instant>,
    /// The partition that was read last.
    last: Option<i32>,
}

impl<T, F: FnMut(&BorrowedMessage<'_>) -> T> KafkaTopic<F> {
    /// Creates a source that reads a topic up to the end offsets found at the first read. The
    /// broker is not contacted before that read. `config` must at least contain
    /// `bootstrap.servers`.
    pub fn of(config: &ClientConfig, topic: &str, decode: F) -> Self {
        Self::new(config, topic, ReadLimit::End, decode)
    }

    /// Like [`of`](Self::of), but keeps waiting for new messages and new partitions. It looks for
    /// partitions after each `topic.metadata.refresh.interval.ms`, or every five seconds.
    pub fn follow(config: &ClientConfig, topic: &str, decode: F) -> Self {
        Self::new(config, topic, ReadLimit::Stopped, decode)
    }

    /// Like [`follow`](Self::follow), but stops at the current end of the topic. Use this for a
    /// periodic job that continues where its previous run stopped.
    pub fn available_now(config: &ClientConfig, topic: &str, decode: F) -> Self {
        Self::new(config, topic, ReadLimit::Now, decode)
    }

    fn new(config: &ClientConfig, topic: &str, until: ReadLimit, decode: F) -> Self {
        Self {
            reader: TopicReader::new(Settings::new(config, topic, until)),
            share: (0, 1),
            decode,
            listed_at: None,
            last: None,
        }
    }

    /// Skips ahead to the oldest available message if unread messages have been deleted, for
    /// example by retention. By default, this situation is an error.
    #[must_use]
    pub fn skip_deleted(mut self) -> Self {
        self.reader.settings.skips_deleted = true;
        self
    }

    /// Divides the partitions among `tasks` tasks, and reads only the share of the task with index
    /// `task`. A job is refused if its shares overlap or leave out a partition. To read only some
    /// partitions on purpose, wrap this source in a [`Source`] of your own that declares no
    /// [`input_share`](Source::input_share).
    #[must_use]
    pub fn share(self, task: u32, tasks: u32) -> Self {
        Self {
            share: (task, tasks.max(1)),
            ..self
        }
    }

    /// Adds the task's new partitions, if it is time to look for them.
    fn list(&mut self) -> Result<(), TaskError> {
        let interval = self.reader.settings.listing_interval();
        let is_due = |at: Instant| interval.is_some_and(|interval| at.elapsed() >= interval);
        if self.listed_at.is_none_or(is_due) {
            let (task, tasks) = self.share;
            let has_begun = self.listed_at.is_some() || !self.reader.partitions().is_empty();
            for partition in self.reader.list()? {
                if u32::try_from(partition).is_ok_and(|id| id % tasks == task) {
                    self.reader.add(partition, has_begun);
                }
            }
            self.listed_at = Some(Instant::now());
        }
        Ok(())
    }
}

impl<T, F: FnMut(&BorrowedMessage<'_>) -> T + Send> Source for KafkaTopic<F> {
    type Item = T;

    fn read(&mut self, records: &mut Vec<T>, max: usize) -> Result<Poll, TaskError> {
        self.list()?;
        let mut order = Vec::from_iter(self.reader.partitions().keys().copied());
        let read_before = order.partition_point(|partition| Some(*partition) <= self.last);
        order.rotate_left(read_before);
        let mut has_ended = !self.is_unbounded();
        for partition in order {
            match self.reader.read(partition, max, |message| {
                records.push((self.decode)(message));
            })? {
                Poll::Emitted => {
                    self.last = Some(partition);
                    return Ok(Poll::Emitted);
                }
                Poll::Idle => has_ended = false,
                Poll::Ended => {}
            }
        }
        Ok(if has_ended { Poll::Ended } else { Poll::Idle })
    }

    fn cursor(&self) -> Vec<u8> {
        self.reader.cursor(..)
    }

    fn cursor_format(&self) -> Option<&str> {
        Some(CURSOR_FORMAT)
    }

    fn seek(&mut self, cursor: &[u8]) -> Result<(), TaskError> {
        let partitions = cursor::decode(&self.reader.settings.topic, cursor)?;
        self.reader = TopicReader::new(self.reader.settings.clone());
        self.listed_at = None;
        for (partition, progress) in partitions {
            self.reader.seek(partition, progress);
        }
        Ok(())
    }

    fn splits(&self) -> Vec<u32> {
        // Only a partition that has ended for good cannot yield another record.
        let is_final = self.reader.settings.until == ReadLimit::End;
        let partitions = self.reader.partitions().iter();
        let open = partitions.filter(|(_, progress)| !(is_final && progress.has_ended()));
        let all = self.last.iter().chain(open.map(|(partition, _)| partition));
        all.filter_map(|partition| u32::try_from(*partition).ok())
            .collect()
    }

    fn delayed_splits(&self) -> Vec<u32> {
        self.reader.delayed(..)
    }

    fn awaits_splits(&self) -> bool {
        self.is_unbounded() && self.reader.partitions().is_empty()
    }

    fn is_unbounded(&self) -> bool {
        self.reader.settings.until == ReadLimit::Stopped
    }

    fn input_share(&self) -> Option<InputShare> {
        let Settings { config, topic, .. } = &self.reader.settings;
        let brokers = config.get("bootstrap.servers").unwrap_or_default();
        let input = format!("topic {topic} at {brokers}");
        Some(InputShare::new(input, self.share.0, self.share.1))
    }
}

impl<F> fmt::Debug for KafkaTopic<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.reader.fmt(f)
    }
}
