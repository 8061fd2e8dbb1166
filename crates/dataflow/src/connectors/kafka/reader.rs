//! Reads the partitions of a topic that belong to one task.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rdkafka::consumer::Consumer;
use rdkafka::consumer::base_consumer::PartitionQueue;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::message::{BorrowedMessage, Message};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use super::cursor::{self, Position, Progress};
use super::events::{Events, Reader};
use super::identity::{self, History};
use super::lag::{Lag, Lags};
use super::probe::Probe;
use super::retry::{ask, io_error, is_caused_by_outage, is_temporary};
use super::{
    BROKER_TIMEOUT, configure_consumer, message_max_bytes, number, set_default, warn_if_unused,
};
use crate::{Poll, TaskError};

#[derive(Clone)]
pub(super) struct Settings {
    pub(super) config: ClientConfig,
    pub(super) topic: String,
    pub(super) until: ReadLimit,
    /// Whether to skip messages that were deleted before they were read, instead of failing.
    pub(super) skips_deleted: bool,
    /// The consumer group whose offsets the source uses, if it uses any.
    pub(super) group: Option<String>,
}

/// The point up to which a topic is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadLimit {
    /// Reads up to the end offsets that the topic had when the job first started. These offsets are
    /// kept across restarts.
    End,
    /// Reads up to the end offsets that the topic has when the current run opens it.
    Now,
    Stopped,
}

impl Settings {
    pub(super) fn new(config: &ClientConfig, topic: &str, until: ReadLimit) -> Self {
        warn_if_unused(
            config,
            "auto.offset.reset",
            &["earliest", "smallest", "beginning"],
            "Call KafkaSource::start_at or skip_deleted",
        );
        warn_if_unused(
            config,
            "enable.auto.commit",
            &["false"],
            "Call KafkaSource::group to commit the offsets of each snapshot",
        );
        Self {
            config: config.clone(),
            topic: topic.into(),
            until,
            skips_deleted: false,
            group: None,
        }
    }

    /// Returns the time between two searches for new partitions, if the source never ends.
    pub(super) fn listing_interval(&self) -> Option<Duration> {
        let interval = number(&self.config, "topic.metadata.refresh.interval.ms");
        let interval = interval.filter(|interval| *interval > 0).unwrap_or(5_000);
        (self.until == ReadLimit::Stopped).then_some(Duration::from_millis(interval))
    }

    pub(super) fn error(&self, cause: KafkaError) -> TaskError {
        TaskError::io(format!("reading topic {}", self.topic))(io_error(cause))
    }

    /// Returns the configuration of a consumer for some of the topic's `partitions` partitions.
    pub(super) fn consumer_config(&self, partitions: usize) -> ClientConfig {
        let mut config = self.config.clone();
        for (name, value) in REQUIRED_CONFIG {
            config.set(*name, *value);
        }
        configure_consumer(&mut config);
        // librdkafka applies its limits to each queue, and checks them before a fetch. So half of a
        // partition's share is for its queue, and half for the fetch.
        let budget = number(&config, QUEUE_KIB)
            .unwrap_or(64 << 10)
            .saturating_mul(1 << 10);
        let share = (budget / 2 / partitions.max(1) as u64).max(1 << 10);
        config.set(QUEUE_KIB, (share >> 10).to_string());
        let defaults = [
            (
                "queued.min.messages",
                (share / MESSAGE_OVERHEAD).min(100_000),
            ),
            ("max.partition.fetch.bytes", share.min(1 << 20)),
            // A queued message keeps the whole response in memory.
            (
                "fetch.max.bytes",
                (budget / 8).min(50 << 20).max(message_max_bytes(&config)),
            ),
            // A short queue must be refilled soon, even if a fetch for other partitions is held.
            ("fetch.queue.backoff.ms", 10),
            ("fetch.wait.max.ms", 50),
        ];
        for (name, value) in defaults {
            set_default(&mut config, name, value.to_string());
        }
        config
    }
}

/// The positions of a task in a topic, and its connections. It connects at the first read, and
/// again after partitions were added.
pub(super) struct TopicReader {
    pub(super) settings: Settings,
    partitions: BTreeMap<i32, Progress>,
    /// All partitions of the topic at the last listing.
    listed: Vec<i32>,
    /// Whether the last listing has failed, so that the ends of the partitions are unknown.
    is_cut_off: bool,
    /// When the topic was last known to be the one that is read, and the progress at that time.
    confirmed: Option<(Instant, BTreeMap<i32, Progress>)>,
    has_connected: bool,
    probe: Option<Arc<Probe>>,
    fetcher: Option<Fetcher>,
}

/// A consumer with a queue for each partition, so that a read returns messages of one partition.
struct Fetcher {
    consumer: Arc<Reader>,
    queues: BTreeMap<i32, Queue>,
    lags: Lags,
}

struct Queue {
    messages: PartitionQueue<Events>,
    /// The end of the partition at the last listing.
    end: i64,
    /// The deadline for the first answer, if the partition had unread offsets when it was opened.
    /// A read waits for it, because a micro-batch ends at the first read without records.
    awaited_until: Option<Instant>,
}

impl TopicReader {
    pub(super) fn new(settings: Settings) -> Self {
        Self {
            settings,
            partitions: BTreeMap::new(),
            listed: Vec::new(),
            is_cut_off: false,
            confirmed: None,
            has_connected: false,
            probe: None,
            fetcher: None,
        }
    }

    pub(super) fn partitions(&self) -> &BTreeMap<i32, Progress> {
        &self.partitions
    }

    /// Returns the partitions in `range` that may have messages which were not fetched yet.
    pub(super) fn delayed(&self, range: impl RangeBounds<i32>) -> Vec<u32> {
        let is_delayed = |(partition, progress): &(&i32, &Progress)| {
            let queue = self
                .fetcher
                .as_ref()
                .and_then(|it| it.queues.get(partition));
            let known = queue.zip(progress.position).filter(|_| !self.is_cut_off);
            !progress.has_ended() && known.is_none_or(|(queue, at)| at.next < queue.end)
        };
        let delayed = self.partitions.range(range).filter(is_delayed);
        Vec::from_iter(delayed.map(|(partition, _)| partition.unsigned_abs()))
    }

    /// Returns the cursor of the partitions in `range`.
    pub(super) fn cursor(&self, range: impl RangeBounds<i32>) -> Vec<u8> {
        let partitions = self.partitions.range(range);
        let stored = partitions.map(|(partition, progress)| (*partition, self.lasting(*progress)));
        cursor::encode(&self.settings.topic, stored)
    }

    /// Discards an end offset that is valid only for one run.
    fn lasting(&self, mut progress: Progress) -> Progress {
        if let Some(position) = &mut progress.position
            && self.settings.until != ReadLimit::End
        {
            position.end = None;
        }
        progress
    }

    pub(super) fn probe(&mut self) -> KafkaResult<&Arc<Probe>> {
        let Settings {
            config,
            topic,
            group,
            ..
        } = &self.settings;
        match &mut self.probe {
            Some(probe) => Ok(probe),
            none => {
                // Otherwise a partition would seem to end at an open transaction. It would then
                // count as idle or finished, although committed messages may wait behind that.
                let mut config = config.clone();
                config.set("isolation.level", "read_uncommitted");
                Ok(none.insert(Probe::new(&config, topic, group.as_deref())?.into()))
            }
        }
    }

    /// Returns the offsets at which a bounded read stops, for the partitions that have none yet.
    fn limits(&self, ranges: &BTreeMap<i32, (i64, i64)>) -> KafkaResult<BTreeMap<i32, i64>> {
        let Settings { config, topic, .. } = &self.settings;
        let has_limit = |progress: &Progress| progress.position.is_some_and(|it| it.end.is_some());
        if self.settings.until == ReadLimit::Stopped || self.partitions.values().all(has_limit) {
            return Ok(BTreeMap::new());
        }
        let partitions = Vec::from_iter(ranges.keys().copied());
        let readable = Probe::new(config, topic, None)?.ranges(&partitions)?;
        let limit = |(partition, (_, readable_end)): (i32, (i64, i64))| {
            let (_, end) = ranges[&partition];
            // The next run reads what an open transaction holds back.
            if self.settings.until == ReadLimit::Now {
                return (partition, readable_end);
            }
            if readable_end < end {
                log::warn!(
                    "partition {partition} of topic {topic} has an open transaction at offset \
                     {readable_end}. The read ends after its producer has committed or aborted it"
                );
            }
            (partition, end)
        };
        Ok(readable.into_iter().map(limit).collect())
    }

    /// Returns all partitions of the topic, and updates the ends from which the lag is computed.
    pub(super) fn list(&mut self) -> Result<Vec<i32>, TaskError> {
        ask(|| self.refresh()).map_err(|error| self.settings.error(error))?;
        Ok(self.listed.clone())
    }

    fn refresh(&mut self) -> KafkaResult<()> {
        let is_first = self.listed.is_empty();
        let timeout = if is_first {
            BROKER_TIMEOUT
        } else {
            REFRESH_TIMEOUT
        };
        match self.probe()?.partitions(timeout) {
            // A broker may lag behind the one that answered before.
            Ok(listed) if listed.len() < self.listed.len() => {}
            Ok(listed) => {
                if listed.len() > self.listed.len() {
                    // The memory budget is divided anew.
                    self.fetcher = None;
                }
                self.listed = listed;
            }
            // A running job outlasts an outage. A deleted topic is reported by its fetches.
            Err(_) if !is_first => {
                self.is_cut_off = true;
                return Ok(());
            }
            Err(error) => return Err(error),
        }
        if self
            .partitions
            .keys()
            .any(|read| !self.listed.contains(read))
        {
            return Err(KafkaError::MetadataFetch(
                RDKafkaErrorCode::UnknownTopicOrPartition,
            ));
        }
        self.is_cut_off = false;
        if let (Some(probe), Some(fetcher)) = (&self.probe, &mut self.fetcher) {
            let ends = probe.offsets_at(fetcher.queues.keys().copied(), Offset::End, timeout);
            self.is_cut_off = ends.is_err() && !fetcher.queues.is_empty();
            let ends = ends.unwrap_or_default();
            fetcher.lags.note_listing(&ends);
            for (partition, end) in ends {
                fetcher
                    .queues
                    .entry(partition)
                    .and_modify(|queue| queue.end = end);
            }
        }
        match self.verify_after_gap() {
            Ok(()) => self.confirmed = Some((Instant::now(), self.partitions.clone())),
            Err(error @ KafkaError::Seek(_)) => return Err(error),
            // The next listing tries again.
            Err(_) => {}
        }
        Ok(())
    }

    /// Checks the topic's identity if a listing was missed, for brokers whose topics have no IDs.
    /// During a stall, the topic can be recreated and filled beyond the positions.
    fn verify_after_gap(&mut self) -> KafkaResult<()> {
        let gap = self.settings.listing_interval().unwrap_or_default() * 3 / 2;
        let (Some((at, earlier)), Some(probe)) = (&self.confirmed, &self.probe) else {
            return Ok(());
        };
        if at.elapsed() < gap {
            return Ok(());
        }
        let partitions = self.partitions.keys().copied();
        let firsts = probe.offsets_at(partitions, Offset::Beginning, REFRESH_TIMEOUT)?;
        let resumed = firsts.into_iter().filter_map(|(partition, first)| {
            // Messages that were read after the gap may already be those of the new topic.
            let candidates = [earlier, &self.partitions].map(|all| all.get(&partition));
            let mut candidates = candidates.into_iter().flatten();
            candidates.find_map(|progress| progress.resumed(partition, first))
        });
        let config = self.settings.consumer_config(self.listed.len());
        identity::verify(&config, &self.settings.topic, resumed.collect())
    }

    /// Makes a partition one of this task's. One that is younger than the job is read from offset
    /// 0, so that deleted messages are noticed. Any other is read from its oldest message.
    pub(super) fn add(&mut self, partition: i32, is_younger_than_job: bool) {
        if !self.partitions.contains_key(&partition) {
            let progress = Progress {
                position: is_younger_than_job.then_some(Position { next: 0, end: None }),
                ..Progress::default()
            };
            self.seek(partition, progress);
        }
    }

    pub(super) fn seek(&mut self, partition: i32, progress: Progress) {
        self.partitions.insert(partition, self.lasting(progress));
        self.fetcher = None;
    }

    /// Passes up to `max` messages of one of the task's partitions to `take`.
    pub(super) fn read(
        &mut self,
        partition: i32,
        max: usize,
        mut take: impl FnMut(&BorrowedMessage<'_>),
    ) -> Result<Poll, TaskError> {
        let mut has_read = false;
        let result = self.poll_messages(partition, max, |message| {
            has_read = true;
            take(message);
        });
        match result {
            // The offset no longer exists. Connecting again skips the gap or explains it.
            Err(KafkaError::MessageConsumption(RDKafkaErrorCode::AutoOffsetReset)) => {
                self.fetcher = None;
                self.connect().map_err(|error| self.settings.error(error))?;
            }
            result => result.map_err(|error| self.settings.error(error))?,
        }
        Ok(match (has_read, self.partitions[&partition].has_ended()) {
            (true, _) => Poll::Emitted,
            (false, false) => Poll::Idle,
            (false, true) => Poll::Ended,
        })
    }

    fn poll_messages(
        &mut self,
        partition: i32,
        max: usize,
        mut take: impl FnMut(&BorrowedMessage<'_>),
    ) -> KafkaResult<()> {
        if self.fetcher.is_none() {
            self.connect()?;
        }
        let Some(Fetcher {
            consumer,
            queues,
            lags,
        }) = &mut self.fetcher
        else {
            return Ok(());
        };
        let (
            Some(queue),
            Some(Progress {
                position: Some(position),
                history,
                ..
            }),
        ) = (
            queues.get_mut(&partition),
            self.partitions.get_mut(&partition),
        )
        else {
            return Ok(());
        };
        Events::handle_all(consumer)?;
        let mut taken = 0;
        while taken < max && !position.has_ended() {
            let waits = queue
                .awaited_until
                .is_some_and(|until| Instant::now() < until);
            match queue
                .messages
                .poll(if waits { POLL_TIMEOUT } else { Duration::ZERO })
            {
                Some(Ok(message)) => {
                    // The offsets before the end may have been transaction markers.
                    position.advance_to(message.offset());
                    if !position.has_ended() {
                        position.next = message.offset() + 1;
                        let read = History::from_message(&message);
                        history.get_or_insert(read).extend(read);
                        take(&message);
                        taken += 1;
                    }
                }
                // The last offsets may hold no messages. A busy partition never reports its end.
                Some(Err(KafkaError::PartitionEOF(_))) => {
                    position.advance_to(consumer.context().last_end());
                }
                Some(Err(error)) if is_temporary(&error) => break,
                Some(Err(error)) => return Err(error),
                None => {
                    if position.end.is_some() {
                        position.advance_to(next_offset(
                            consumer,
                            &self.settings.topic,
                            partition,
                        )?);
                    }
                    if waits {
                        continue;
                    }
                    break;
                }
            }
            queue.awaited_until = None;
        }
        lags.note_read(partition, position.next);
        Events::handle_all(consumer)
    }

    /// Starts to fetch. A running source without an end outlasts an outage, and so may stay
    /// without a fetcher until a later read.
    fn connect(&mut self) -> KafkaResult<()> {
        let outlasts_outage = self.has_connected && self.settings.until == ReadLimit::Stopped;
        ask(|| match self.try_connect() {
            Err(error) if outlasts_outage && is_caused_by_outage(&error) => Ok(()),
            result => result,
        })?;
        self.has_connected = true;
        Ok(())
    }

    /// Checks the positions against the topic, and starts to fetch from them.
    fn try_connect(&mut self) -> KafkaResult<()> {
        let (mut list, mut ends, mut resumed) = (TopicPartitionList::new(), Vec::new(), Vec::new());
        let partitions = Vec::from_iter(self.partitions.keys().copied());
        let ranges = self.probe()?.ranges(&partitions)?;
        let limits = self.limits(&ranges)?;
        for (partition, (first, end)) in ranges {
            let progress = self.partitions.entry(partition).or_default();
            let position = progress.position.get_or_insert(Position {
                next: first,
                end: None,
            });
            position.end = position.end.or_else(|| limits.get(&partition).copied());
            let is_marker = progress.omits_markers && position.next + 1 == first;
            if is_marker {
                position.next = first;
            } else if position.next < first && self.settings.skips_deleted {
                let labels = partition_labels(&self.settings.topic, partition);
                let skipped = metrics::counter!("dataflow_source_skipped_records_total", &labels);
                skipped.increment(first.abs_diff(position.next));
                position.next = first;
            }
            let next = position.next;
            if !(first..=end).contains(&next) {
                return Err(KafkaError::Seek(format!(
                    "partition {partition} has offsets {first} to {end}, and was read to {next}: \
                     the topic was recreated, or unread messages were deleted, which \
                     KafkaTopic::skip_deleted and KafkaSource::skip_deleted permit"
                )));
            }
            let has_ended = position.has_ended();
            resumed.extend(progress.resumed(partition, first));
            if !has_ended {
                list.add_partition_offset(&self.settings.topic, partition, Offset::Offset(next))?;
                ends.push((partition, next, end));
            }
        }
        let (config, topic) = (
            self.settings.consumer_config(self.listed.len()),
            &self.settings.topic,
        );
        identity::verify(&config, topic, resumed)?;
        for progress in self.partitions.values_mut() {
            progress.omits_markers = false;
        }
        let consumer = Arc::new(Events::reader(&config)?);
        let mut queues = BTreeMap::new();
        let mut lags = BTreeMap::new();
        // The queues are split off before the assignment, so that no message reaches the consumer's
        // own queue.
        for (partition, next, end) in ends {
            let messages = consumer.split_partition_queue(topic, partition);
            let unknown = KafkaError::MessageConsumption(RDKafkaErrorCode::UnknownPartition);
            let labels = partition_labels(topic, partition);
            let queue = Queue {
                messages: messages.ok_or(unknown)?,
                end,
                awaited_until: (next < end).then(|| Instant::now() + BROKER_TIMEOUT),
            };
            let gauge = metrics::gauge!("dataflow_source_lag_records", &labels);
            lags.insert(partition, Lag { next, end, gauge });
            queues.insert(partition, queue);
        }
        consumer.assign(&list)?;
        let probe = Arc::downgrade(self.probe()?);
        let lags = Lags::new(lags, probe, self.settings.listing_interval());
        self.fetcher = Some(Fetcher {
            consumer,
            queues,
            lags,
        });
        Ok(())
    }
}

impl fmt::Debug for TopicReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "topic {} at {:?}", self.settings.topic, self.partitions)
    }
}

fn partition_labels(topic: &str, partition: i32) -> [(&'static str, String); 2] {
    [
        ("topic", topic.into()),
        ("partition", partition.to_string()),
    ]
}

/// Returns the next offset of a partition, after the messages and transaction markers that were
/// taken from its queue.
fn next_offset(consumer: &Reader, topic: &str, partition: i32) -> KafkaResult<i64> {
    let positions = consumer.position()?;
    let own = positions.find_partition(topic, partition);
    Ok(match own.map(|own| own.offset()) {
        Some(Offset::Offset(next)) => next,
        _ => 0,
    })
}

/// Settings without which messages could be lost or skipped.
const REQUIRED_CONFIG: &[(&str, &str)] = &[
    ("enable.auto.commit", "false"),
    ("enable.auto.offset.store", "false"),
    ("enable.partition.eof", "true"),
    // Missing offsets are an error; the consumer must not continue elsewhere.
    ("auto.offset.reset", "error"),
];

/// The setting that holds the memory budget of the whole source.
const QUEUE_KIB: &str = "queued.max.messages.kbytes";
/// An estimate of the bytes that librdkafka needs for a queued message, apart from its contents.
const MESSAGE_OVERHEAD: u64 = 512;
/// How long a read waits for a message before it looks at the consumer's position again.
const POLL_TIMEOUT: Duration = Duration::from_millis(5);
/// How long a search for new partitions may delay a running task.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
