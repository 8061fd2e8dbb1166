//! Topics of Kafka as sources.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rdkafka::consumer::base_consumer::PartitionQueue;
use rdkafka::consumer::{BaseConsumer, Consumer, DefaultConsumerContext};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::message::{BorrowedMessage, Message};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use serde::{Deserialize, Serialize};

use super::{BROKER_TIMEOUT, use_group};
use crate::message::{from_bytes, to_bytes};
use crate::{Poll, Source, TaskError};

/// The messages of a topic, in order within each partition.
///
/// The job's snapshots store the position. Offsets committed by consumer groups are neither read
/// nor written, and no group is joined: each task reads its partitions as long as it runs.
pub struct KafkaTopic<F> {
    config: ClientConfig,
    topic: String,
    /// `(index, count)`: this task reads the partitions where `partition % count == index`.
    share: (u32, u32),
    until: Until,
    /// Messages that were deleted before they were read are not an error.
    skip_deleted: bool,
    decode: F,
    places: BTreeMap<i32, Place>,
    /// The offsets come from a release that did not count transaction markers.
    are_old: bool,
    reader: Option<Reader>,
    /// The partition that was read last.
    last: i32,
}

/// The point up to which a topic is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Until {
    /// Up to the topic's end offsets at the start of the job.
    End,
    /// Up to the topic's end offsets at the time when it is opened.
    Now,
    Stopped,
}

/// A connection to the brokers. Each partition has a queue of its own, so that a read returns
/// messages of one partition only.
struct Reader {
    consumer: Arc<BaseConsumer>,
    queues: Vec<(i32, PartitionQueue<DefaultConsumerContext>)>,
    /// The next queue to read.
    turn: usize,
    /// Partitions from which nothing has arrived yet, and whether they had messages.
    silent: BTreeMap<i32, bool>,
    /// Deadline for partitions from which nothing has arrived yet: an empty queue does not mean
    /// that a partition has no messages.
    until: Instant,
    /// Partitions that were read to their current ends, if the read stops there.
    done: BTreeSet<i32>,
}

/// The position in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Place {
    /// The next offset.
    next: i64,
    /// The offset at which to stop.
    end: Option<i64>,
}

impl<T, F: FnMut(&BorrowedMessage<'_>) -> T> KafkaTopic<F> {
    /// All messages of a topic up to its end at the first read. `config` must at least contain
    /// `bootstrap.servers`; the broker is contacted at the first read.
    pub fn of(config: &ClientConfig, topic: &str, decode: F) -> Self {
        Self {
            config: config.clone(),
            topic: topic.into(),
            share: (0, 1),
            until: Until::End,
            skip_deleted: false,
            decode,
            places: BTreeMap::new(),
            are_old: false,
            reader: None,
            last: 0,
        }
    }

    /// Like [`of`](Self::of), but also reads future messages. Partitions that are added are read
    /// from the next run on.
    pub fn follow(config: &ClientConfig, topic: &str, decode: F) -> Self {
        Self {
            until: Until::Stopped,
            ..Self::of(config, topic, decode)
        }
    }

    /// Like [`follow`](Self::follow), but only up to the current end of the topic: for a job that
    /// runs every hour, say, and continues at its last position.
    pub fn so_far(config: &ClientConfig, topic: &str, decode: F) -> Self {
        Self {
            until: Until::Now,
            ..Self::of(config, topic, decode)
        }
    }

    /// If messages were deleted before they were read, for example by retention, continues with the
    /// first existing one. Otherwise that is an error.
    #[must_use]
    pub fn skip_deleted(self) -> Self {
        Self {
            skip_deleted: true,
            ..self
        }
    }

    /// Reads only the partitions of task number `task` of `tasks`.
    #[must_use]
    pub fn share(self, task: u32, tasks: u32) -> Self {
        Self {
            share: (task, tasks.max(1)),
            ..self
        }
    }

    fn take(&mut self, records: &mut Vec<T>, max: usize) -> KafkaResult<()> {
        if self.reader.is_none() {
            self.reader = Some(self.open()?);
        }
        let Some(reader) = &mut self.reader else {
            return Ok(());
        };
        // Handles events that do not concern a partition.
        match reader.consumer.poll(Duration::ZERO) {
            Some(Err(error)) if is_temporary(&error) => return Ok(()),
            Some(Err(error)) => return Err(error),
            _ => {}
        }
        loop {
            for _ in 0..reader.queues.len() {
                let (partition, queue) = &reader.queues[reader.turn];
                reader.turn = (reader.turn + 1) % reader.queues.len();
                let Some(place) = self.places.get_mut(partition) else {
                    continue;
                };
                while records.len() < max && !place.has_ended() && !reader.done.contains(partition)
                {
                    let is_silent = reader.silent.contains_key(partition);
                    match queue.poll(if is_silent {
                        POLL_TIMEOUT
                    } else {
                        Duration::ZERO
                    }) {
                        None => break,
                        Some(Ok(message)) => match place.end {
                            // This message is past the end offset; the last offset in range was a
                            // transaction marker.
                            Some(end) if message.offset() >= end => place.next = end,
                            _ => {
                                place.next = message.offset() + 1;
                                records.push((self.decode)(&message));
                            }
                        },
                        // The last offsets may be transaction markers rather than messages.
                        Some(Err(KafkaError::PartitionEOF(_))) => {
                            let reached = position(&reader.consumer, &self.topic, *partition)?;
                            place.next = place.next.max(reached).max(place.end.unwrap_or(0));
                            if self.until == Until::Now {
                                reader.done.insert(*partition);
                            }
                        }
                        Some(Err(error)) if is_temporary(&error) => break,
                        Some(Err(error)) => return Err(error),
                    }
                    reader.silent.remove(partition);
                }
                if !records.is_empty() {
                    self.last = *partition;
                    return Ok(());
                }
            }
            if reader.silent.is_empty() || Instant::now() > reader.until {
                return Ok(());
            }
        }
    }

    /// Finds the partitions, and seeks to their positions.
    fn open(&mut self) -> KafkaResult<Reader> {
        let mut config = self.config.clone();
        for (name, value) in OWN_CONFIG {
            config.set(*name, *value);
        }
        use_group(&mut config);
        let consumer: BaseConsumer = config.create()?;
        let (mut list, mut silent) = (TopicPartitionList::new(), BTreeMap::new());
        for partition in self.partitions(&consumer)? {
            let (first, end) = consumer.fetch_watermarks(&self.topic, partition, BROKER_TIMEOUT)?;
            let beginning = || Place {
                next: first,
                end: (self.until == Until::End).then_some(end),
            };
            let place = self.places.entry(partition).or_insert_with(beginning);
            let is_end = self.are_old && place.next + 1 == first;
            if is_end || (place.next < first && self.skip_deleted) {
                place.next = first;
            }
            if !(first..=end).contains(&place.next) {
                return Err(KafkaError::Seek(format!(
                    "partition {partition} has offsets {first} to {end}, and was read to {}: messages were deleted before they were \
                     read, which KafkaTopic::skip_deleted passes over, or the topic was made anew",
                    place.next
                )));
            }
            if !place.has_ended() {
                let next = Offset::Offset(place.next);
                list.add_partition_offset(&self.topic, partition, next)?;
                silent.insert(partition, place.next < end);
            }
        }
        self.are_old = false;
        consumer.assign(&list)?;
        // Prevents messages before each partition has its queue.
        consumer.pause(&list)?;
        let consumer = Arc::new(consumer);
        let mut queues = Vec::new();
        for &partition in silent.keys() {
            let queue = consumer.split_partition_queue(&self.topic, partition);
            queues.extend(queue.map(|queue| (partition, queue)));
        }
        consumer.resume(&list)?;
        Ok(Reader {
            consumer,
            queues,
            turn: 0,
            silent,
            until: Instant::now() + BROKER_TIMEOUT,
            done: BTreeSet::new(),
        })
    }

    /// The partitions that this task reads.
    fn partitions(&self, consumer: &BaseConsumer) -> KafkaResult<Vec<i32>> {
        let metadata = consumer.fetch_metadata(Some(&self.topic), BROKER_TIMEOUT)?;
        let topics = metadata.topics().iter();
        let partitions = topics.flat_map(|topic| topic.partitions());
        let all: Vec<_> = partitions
            .map(rdkafka::metadata::MetadataPartition::id)
            .collect();
        if all.is_empty() || self.places.keys().any(|read| !all.contains(read)) {
            return Err(KafkaError::MetadataFetch(
                RDKafkaErrorCode::UnknownTopicOrPartition,
            ));
        }
        let (task, tasks) = self.share;
        let is_own = |id: &i32| u32::try_from(*id).is_ok_and(|id| id % tasks == task);
        Ok(all.into_iter().filter(is_own).collect())
    }
}

impl<T, F: FnMut(&BorrowedMessage<'_>) -> T + Send> Source for KafkaTopic<F> {
    type Item = T;

    fn read(&mut self, records: &mut Vec<T>, max: usize) -> Result<Poll, TaskError> {
        let taken = self.take(records, max);
        let what = || format!("reading topic {}", self.topic);
        taken.map_err(|error| TaskError::io(what())(io::Error::other(error)))?;
        let done = self.reader.as_ref().map(|reader| &reader.done);
        let is_done = |partition| done.is_some_and(|done| done.contains(partition));
        let mut places = self.places.iter();
        let ended = places.all(|(partition, place)| place.has_ended() || is_done(partition));
        Ok(match (records.is_empty(), ended) {
            (false, _) => Poll::Emitted,
            (true, false) => Poll::Idle,
            (true, true) => Poll::Ended,
        })
    }

    fn cursor(&self) -> Vec<u8> {
        let mut cursor = to_bytes(&self.places);
        if !self.are_old {
            cursor.push(COUNTS_ENDS);
        }
        cursor
    }

    fn cursor_format(&self) -> Option<&str> {
        Some("Kafka offsets")
    }

    fn seek(&mut self, cursor: &[u8]) -> Result<(), TaskError> {
        self.are_old = from_bytes::<BTreeMap<i32, Place>>(cursor).is_ok();
        let places = cursor.strip_suffix(&[COUNTS_ENDS]);
        self.places = from_bytes(places.filter(|_| !self.are_old).unwrap_or(cursor))?;
        if self.until != Until::End {
            // Discard the end offsets of the earlier run.
            self.places.values_mut().for_each(|place| place.end = None);
        }
        self.reader = None;
        Ok(())
    }

    fn splits(&self) -> Vec<u32> {
        let silent = self.reader.iter().flat_map(|reader| &reader.silent);
        let unread = silent.filter(|(_, has_messages)| **has_messages);
        let all = std::iter::once(&self.last).chain(unread.map(|(partition, _)| partition));
        all.filter_map(|partition| u32::try_from(*partition).ok())
            .collect()
    }
}

impl Place {
    fn has_ended(&self) -> bool {
        self.end.is_some_and(|end| self.next >= end)
    }
}

impl<F> fmt::Debug for KafkaTopic<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "topic {} at {:?}", self.topic, self.places)
    }
}

/// The next offset of a partition, after the messages and transaction markers that were taken from
/// its queue.
fn position(consumer: &BaseConsumer, topic: &str, partition: i32) -> KafkaResult<i64> {
    let positions = consumer.position()?;
    let own = positions.find_partition(topic, partition);
    Ok(match own.map(|own| own.offset()) {
        Some(Offset::Offset(next)) => next,
        _ => 0,
    })
}

/// Whether librdkafka retries by itself, or the error only concerns the group, which is not joined.
fn is_temporary(error: &KafkaError) -> bool {
    matches!(
        error,
        KafkaError::MessageConsumption(
            RDKafkaErrorCode::AllBrokersDown
                | RDKafkaErrorCode::BrokerTransportFailure
                | RDKafkaErrorCode::OperationTimedOut
                | RDKafkaErrorCode::Resolve
                | RDKafkaErrorCode::GroupAuthorizationFailed
        )
    )
}

/// Settings without which messages could be lost or skipped.
const OWN_CONFIG: &[(&str, &str)] = &[
    ("enable.auto.commit", "false"),
    ("enable.auto.offset.store", "false"),
    ("enable.partition.eof", "true"),
    // Missing offsets are an error; the consumer must not continue elsewhere.
    ("auto.offset.reset", "error"),
];

/// Marks a cursor whose offsets count transaction markers, too. Cursors of earlier releases lack
/// this byte.
const COUNTS_ENDS: u8 = 1;

/// How long a read waits for one partition before it tries the next.
const POLL_TIMEOUT: Duration = Duration::from_millis(5);
