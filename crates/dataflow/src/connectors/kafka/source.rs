//! A source whose splits are the partitions of a Kafka topic.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::{fmt, io};

use parking_lot::Mutex;
use rdkafka::error::KafkaResult;
use rdkafka::message::BorrowedMessage;
use rdkafka::{ClientConfig, Offset};

use super::BROKER_TIMEOUT;
use super::cursor::{self, CURSOR_FORMAT, Position, Progress};
use super::identity::histories_before;
use super::reader::{ReadLimit, Settings, TopicReader};
use super::retry::ask;
use crate::{Poll, Source, SplitSource, TaskError, Time};

/// A source that reads a Kafka topic, in order within each partition. Add it to a job with
/// [`Program::split_source`](crate::Program::split_source), which assigns the partitions to tasks.
///
/// The offsets are stored in the job's snapshots, and no consumer group is joined. The source
/// continues from the snapshots of a [`KafkaTopic`](super::KafkaTopic) with the same name in the
/// job, and refuses the offsets of another topic.
pub struct KafkaSource<F> {
    /// The task's partitions share one connection. Only that task takes the lock.
    reader: Arc<Mutex<TopicReader>>,
    start: KafkaStart,
    decode: F,
    /// The offsets that were committed since the last listing.
    committed: BTreeMap<i32, i64>,
}

/// The position at which a job without a snapshot begins. A partition that is added later is always
/// read from its beginning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum KafkaStart {
    /// The oldest message of each partition.
    #[default]
    Earliest,
    /// The end of each partition.
    Latest,
    /// The first message with at least this timestamp, in milliseconds since 1970. A partition that
    /// has none yet is read from its end, whatever the timestamps of its next messages are.
    Timestamp(u64),
    /// The offsets of the source's [group](KafkaSource::group), or the oldest message of a
    /// partition for which it has none.
    Committed,
}

impl<T, F: FnMut(&BorrowedMessage<'_>) -> T> KafkaSource<F> {
    /// Creates a source that waits for new messages and new partitions, and never ends. `config`
    /// must at least contain `bootstrap.servers`. The source looks for partitions after each
    /// `topic.metadata.refresh.interval.ms`, or every five seconds.
    pub fn follow(config: &ClientConfig, topic: &str, decode: F) -> Self {
        Self::new(Settings::new(config, topic, ReadLimit::Stopped), decode)
    }

    /// Creates a source that reads each partition up to the end that it had when the job first
    /// opened it.
    pub fn of(config: &ClientConfig, topic: &str, decode: F) -> Self {
        Self::new(Settings::new(config, topic, ReadLimit::End), decode)
    }

    /// Creates a source that reads each partition up to the end that it has when a run starts. Use
    /// this for a periodic job that continues where its previous run stopped. `MicroBatch` refuses
    /// it, because each batch would find new ends.
    pub fn available_now(config: &ClientConfig, topic: &str, decode: F) -> Self {
        Self::new(Settings::new(config, topic, ReadLimit::Now), decode)
    }
}

impl<F> KafkaSource<F> {
    fn new(settings: Settings, decode: F) -> Self {
        Self {
            reader: Arc::new(Mutex::new(TopicReader::new(settings))),
            start: KafkaStart::default(),
            decode,
            committed: BTreeMap::new(),
        }
    }

    /// Sets the position at which a job without a snapshot begins.
    #[must_use]
    pub fn start_at(self, start: KafkaStart) -> Self {
        Self { start, ..self }
    }

    /// Commits the offsets of each completed snapshot to a consumer group, so that monitors can
    /// show the job's lag. A failed commit is only logged, because a restart uses the snapshot.
    #[must_use]
    pub fn group(self, name: &str) -> Self {
        let mut reader = self.reader.lock();
        reader.settings.config.set("group.id", name);
        reader.settings.group = Some(name.into());
        drop(reader);
        self
    }

    /// Skips ahead to the oldest available message if unread messages have been deleted, for
    /// example by retention. By default, this situation is an error.
    #[must_use]
    pub fn skip_deleted(self) -> Self {
        self.reader.lock().settings.skips_deleted = true;
        self
    }
}

/// Returns the offset at which each partition begins.
fn first_offsets(reader: &mut TopicReader, start: KafkaStart) -> KafkaResult<BTreeMap<i32, i64>> {
    let probe = reader.probe()?;
    let partitions = probe.partitions(BROKER_TIMEOUT)?;
    if matches!(start, KafkaStart::Earliest | KafkaStart::Committed) {
        let ranges = probe.ranges(&partitions)?.into_iter();
        let firsts = ranges.map(|(partition, (first, _))| (partition, first));
        let mut offsets = BTreeMap::from_iter(firsts);
        if start == KafkaStart::Committed {
            offsets.extend(probe.committed(&partitions)?);
        }
        return Ok(offsets);
    }
    // The ends are looked up first, so that no message falls between the two questions.
    let ranges = probe.ranges(&partitions)?.into_iter();
    let mut offsets = BTreeMap::from_iter(ranges.map(|(partition, (_, end))| (partition, end)));
    if let KafkaStart::Timestamp(time) = start {
        let offset = Offset::Offset(time.try_into().unwrap_or(i64::MAX));
        let found = probe.offsets_at(partitions.into_iter(), offset, BROKER_TIMEOUT)?;
        if found.len() < offsets.len() {
            log::warn!(
                "some partitions of topic {} have no message with a timestamp of at least {time} \
                 yet, and are read from their ends. Filter the messages if older ones may follow",
                reader.settings.topic
            );
        }
        offsets.extend(found);
    }
    Ok(offsets)
}

/// Returns the progress with which each partition begins.
fn first_progress(
    reader: &mut TopicReader,
    start: KafkaStart,
) -> KafkaResult<BTreeMap<i32, Progress>> {
    let offsets = first_offsets(reader, start)?;
    let mut skipped = BTreeMap::new();
    if start != KafkaStart::Earliest {
        let partitions = Vec::from_iter(offsets.keys().copied());
        for (partition, (first, end)) in reader.probe()?.ranges(&partitions)? {
            // The first read explains an offset beyond the end.
            let next = Some(offsets[&partition]).filter(|next| *next <= end);
            skipped.extend(next.map(|next| (partition, first..next)));
        }
    }
    let config = reader.settings.consumer_config(offsets.len());
    let histories = histories_before(&config, &reader.settings.topic, skipped)?;
    let progress = |(partition, next)| {
        let progress = Progress {
            position: Some(Position { next, end: None }),
            history: histories.get(&partition).copied(),
            omits_markers: false,
        };
        (partition, progress)
    };
    Ok(offsets.into_iter().map(progress).collect())
}

impl<T, F: FnMut(&BorrowedMessage<'_>) -> T + Clone + Send> SplitSource for KafkaSource<F> {
    type Reader = KafkaPartition<F>;

    fn list(&mut self) -> Result<BTreeMap<String, String>, TaskError> {
        // Unchanged offsets are committed again from time to time, because brokers let them expire.
        self.committed.clear();
        let partitions = self.reader.lock().list()?.into_iter();
        Ok(partitions
            .map(|partition| (partition.to_string(), String::new()))
            .collect())
    }

    fn open(&mut self, name: &str) -> Result<Self::Reader, TaskError> {
        let partition = name.parse().map_err(|_| TaskError::Snapshot)?;
        // The partitions that the job has found at its start have cursors.
        self.reader.lock().add(partition, true);
        Ok(KafkaPartition {
            reader: self.reader.clone(),
            partition,
            decode: self.decode.clone(),
        })
    }

    fn listing_interval(&self) -> Option<Time> {
        let interval = self.reader.lock().settings.listing_interval()?;
        Some(interval.as_millis().try_into().unwrap_or(Time::MAX))
    }

    fn has_growing_splits(&self) -> bool {
        true
    }

    fn has_moving_ends(&self) -> bool {
        self.reader.lock().settings.until == ReadLimit::Now
    }

    fn first_cursors(&mut self) -> Result<BTreeMap<String, Vec<u8>>, TaskError> {
        let mut reader = self.reader.lock();
        let partitions = match self.start {
            KafkaStart::Committed if reader.settings.group.is_none() => {
                let text = "KafkaStart::Committed needs a group. Call KafkaSource::group";
                let what = format!("reading topic {}", reader.settings.topic);
                return Err(TaskError::io(what)(io::Error::new(
                    io::ErrorKind::InvalidInput,
                    text,
                )));
            }
            start => ask(|| first_progress(&mut reader, start))
                .map_err(|error| reader.settings.error(error))?,
        };
        Ok(split_cursors(&reader.settings.topic, partitions))
    }

    fn divide_cursor(
        &mut self,
        format: Option<&str>,
        cursor: &[u8],
    ) -> Result<Option<BTreeMap<String, Vec<u8>>>, TaskError> {
        // Early releases stored no name of the format.
        if format.is_some_and(|format| format != CURSOR_FORMAT) {
            return Ok(None);
        }
        let topic = &self.reader.lock().settings.topic;
        Ok(Some(split_cursors(topic, cursor::decode(topic, cursor)?)))
    }

    fn snapshot_completed(&mut self, cursors: &BTreeMap<String, Vec<u8>>) {
        let mut reader = self.reader.lock();
        if reader.settings.group.is_none() {
            return;
        }
        let partitions = cursors
            .values()
            .flat_map(|cursor| cursor::decode(&reader.settings.topic, cursor));
        let offsets: BTreeMap<_, _> = partitions
            .flatten()
            .filter_map(|(partition, progress)| Some((partition, progress.position?.next)))
            .collect();
        if offsets != self.committed
            && reader
                .probe()
                .and_then(|probe| probe.commit(&offsets))
                .is_ok()
        {
            self.committed = offsets;
        }
    }
}

fn split_cursors(
    topic: &str,
    partitions: impl IntoIterator<Item = (i32, Progress)>,
) -> BTreeMap<String, Vec<u8>> {
    let split = |(partition, progress): (i32, Progress)| {
        (
            partition.to_string(),
            cursor::encode(topic, [(partition, progress)]),
        )
    };
    partitions.into_iter().map(split).collect()
}

/// A clone has its own connection and positions.
impl<F: Clone> Clone for KafkaSource<F> {
    fn clone(&self) -> Self {
        let settings = self.reader.lock().settings.clone();
        Self::new(settings, self.decode.clone()).start_at(self.start)
    }
}

impl<F> fmt::Debug for KafkaSource<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.reader.lock().fmt(f)
    }
}

/// The reader of one partition of a [`KafkaSource`].
pub struct KafkaPartition<F> {
    reader: Arc<Mutex<TopicReader>>,
    partition: i32,
    decode: F,
}

impl<T, F: FnMut(&BorrowedMessage<'_>) -> T + Send> Source for KafkaPartition<F> {
    type Item = T;

    fn read(&mut self, records: &mut Vec<T>, max: usize) -> Result<Poll, TaskError> {
        self.reader.lock().read(self.partition, max, |message| {
            records.push((self.decode)(message));
        })
    }

    fn cursor(&self) -> Vec<u8> {
        self.reader.lock().cursor(self.partition..=self.partition)
    }

    fn delayed_splits(&self) -> Vec<u32> {
        self.reader.lock().delayed(self.partition..=self.partition)
    }

    fn cursor_format(&self) -> Option<&str> {
        Some(CURSOR_FORMAT)
    }

    fn seek(&mut self, cursor: &[u8]) -> Result<(), TaskError> {
        let mut reader = self.reader.lock();
        let progress = cursor::decode(&reader.settings.topic, cursor)?.remove(&self.partition);
        reader.seek(self.partition, progress.unwrap_or_default());
        Ok(())
    }
}

impl<F> fmt::Debug for KafkaPartition<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "partition {} of {:?}",
            self.partition,
            self.reader.lock()
        )
    }
}
