//! An output that writes to a Kafka partition, using one transaction per write.

use std::time::Duration;
use std::{fmt, io};

use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::message::{Header, Headers, Message, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::util::Timeout;
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use super::{BROKER_TIMEOUT, next_message, set_default_group_id};
use crate::{CommitPoint, Output};

/// An output that sends each line from a sink to a Kafka partition as one message. Consumers that
/// use `read_committed` see each line exactly once.
///
/// Each message has two headers. `end` holds the total length of the sink's output up to the end of
/// that line (8 bytes, little-endian), and `crc` holds the CRC-32 of that output. The last message
/// thus identifies everything written so far. Messages cannot be rolled back, so the job refuses a
/// snapshot that does not match the last message.
///
/// No other producer may write to the partition. A newer producer with the same `transactional.id`
/// fences off this producer. If `config` sets no ID, it is derived from the topic and partition.
pub struct KafkaOutput {
    config: ClientConfig,
    topic: String,
    partition: i32,
    allows_expired: bool,
    /// The producer and the end of the committed output, both initialized on first use. The [`End`]
    /// is `None` if the broker has deleted all messages.
    producer: Option<(BaseProducer, Option<End>)>,
}

/// The end of the committed output.
#[derive(Clone, Copy)]
struct End {
    length: u64,
    /// CRC-32 of the output so far; `None` for messages written by 0.1.0.
    checksum: Option<u32>,
}

impl End {
    fn from_length(length: u64) -> Self {
        Self {
            length,
            checksum: (length == 0).then_some(0),
        }
    }

    /// Parses a message's headers. Returns `None` if the message was written by another program.
    fn from_message(message: &impl Message) -> Option<Self> {
        let header = |key| {
            message
                .headers()?
                .iter()
                .find(|header| header.key == key)?
                .value
        };
        let checksum = header(CHECKSUM).and_then(|bytes| bytes.try_into().ok());
        Some(Self {
            length: u64::from_le_bytes(header(END)?.try_into().ok()?),
            checksum: checksum.map(u32::from_le_bytes),
        })
    }

    /// Adds `line` to the length and checksum, and returns the headers for its message.
    fn append_line(&mut self, line: &[u8]) -> OwnedHeaders {
        self.length += line.len() as u64;
        let headers = OwnedHeaders::new().insert(Header {
            key: END,
            value: Some(&self.length.to_le_bytes()),
        });
        let Some(checksum) = &mut self.checksum else {
            return headers;
        };
        let mut hasher = crc32fast::Hasher::new_with_initial(*checksum);
        hasher.update(line);
        *checksum = hasher.finalize();
        headers.insert(Header {
            key: CHECKSUM,
            value: Some(&checksum.to_le_bytes()),
        })
    }

    fn matches_commit_point(self, point: &CommitPoint) -> bool {
        self.length == point.length && self.checksum.is_none_or(|own| own == point.checksum)
    }
}

impl KafkaOutput {
    /// Creates an output for the given partition. `config` must at least contain
    /// `bootstrap.servers`.
    #[must_use]
    pub fn new(config: &ClientConfig, topic: &str, partition: i32) -> Self {
        Self {
            config: config.clone(),
            topic: topic.into(),
            partition,
            allows_expired: false,
            producer: None,
        }
    }

    /// Resumes from a savepoint even if the broker has deleted all messages. Lines that were
    /// written after the savepoint are then sent again. By default this is refused.
    #[must_use]
    pub fn allow_expired(self) -> Self {
        Self {
            allows_expired: true,
            ..self
        }
    }

    fn take_producer(&mut self) -> io::Result<(BaseProducer, Option<End>)> {
        match self.producer.take() {
            Some(open) => Ok(open),
            None => self.create_producer().map_err(io::Error::other),
        }
    }

    fn divergence_error(&self, written: u64, length: u64) -> io::Error {
        let text = format!(
            "{self:?} has {length} bytes of lines, which are not the {written} of this snapshot, \
             and Kafka cannot roll back: resume the latest snapshot, or write to a new topic with \
             Job::allow_new_outputs"
        );
        io::Error::new(io::ErrorKind::InvalidData, text)
    }

    fn create_producer(&self) -> KafkaResult<(BaseProducer, Option<End>)> {
        let mut config = self.config.clone();
        if config.get("transactional.id").is_none() {
            config.set(
                "transactional.id",
                format!("{}-{}", self.topic, self.partition),
            );
        }
        let producer: BaseProducer = config.create()?;
        // Initializing transactions fences earlier producers, so the broker rejects their writes
        // from now on.
        producer.init_transactions(BROKER_TIMEOUT)?;
        Ok((producer, self.committed_end()?))
    }

    /// Returns the end of the last committed line. Transaction markers and aborted messages may
    /// follow it. `None` if the broker has deleted all messages.
    fn committed_end(&self) -> KafkaResult<Option<End>> {
        let mut config = self.config.clone();
        set_default_group_id(&mut config);
        config.set("enable.auto.commit", "false");
        config.set("enable.partition.eof", "true");
        config.set("isolation.level", "read_committed");
        let consumer: BaseConsumer = config.create()?;
        let (first, end) =
            consumer.fetch_watermarks(&self.topic, self.partition, BROKER_TIMEOUT)?;
        let nothing = (first == 0).then(|| End::from_length(0));
        if first == end {
            return Ok(nothing);
        }
        let mut back = 2;
        // Scan a suffix of the partition, doubling its length until it contains a committed
        // message.
        loop {
            let begin = first.max(end.saturating_sub(back));
            match self.last_end(&consumer, begin)? {
                None if begin > first => back *= 2,
                found => return Ok(found.or(nothing)),
            }
        }
    }

    /// Reads the partition from offset `begin`, and returns the `End` recorded in its last message.
    fn last_end(&self, consumer: &BaseConsumer, begin: i64) -> KafkaResult<Option<End>> {
        let mut list = TopicPartitionList::new();
        list.add_partition_offset(&self.topic, self.partition, Offset::Offset(begin))?;
        consumer.assign(&list)?;
        let mut last = None;
        loop {
            match next_message(consumer) {
                Ok(message) => {
                    let foreign = KafkaError::MessageConsumption(RDKafkaErrorCode::BadMessage);
                    last = Some(End::from_message(&message).ok_or(foreign)?);
                }
                Err(KafkaError::PartitionEOF(_)) => return Ok(last),
                Err(error) => return Err(error),
            }
        }
    }

    /// Appends lines in one transaction.
    fn send(&self, producer: &BaseProducer, end: &mut End, bytes: &[u8]) -> KafkaResult<()> {
        producer.begin_transaction()?;
        for line in bytes.split_inclusive(|byte| *byte == b'\n') {
            let mut record = BaseRecord::<(), _>::to(&self.topic)
                .partition(self.partition)
                .payload(line.strip_suffix(b"\n").unwrap_or(line))
                .headers(end.append_line(line));
            while let Err((error, back)) = producer.send(record) {
                if error.rdkafka_error_code() != Some(RDKafkaErrorCode::QueueFull) {
                    return Err(error);
                }
                producer.poll(DELIVERY_POLL);
                record = back;
            }
        }
        // Wait for delivery here. The commit would also wait, but it polls only every 100 ms.
        while producer.in_flight_count() > 0 {
            producer.poll(DELIVERY_POLL);
        }
        // Use no timeout. With a timeout shorter than the transaction's remaining time, the call
        // could return while the commit continues in the background.
        while let Err(error) = producer.commit_transaction(Timeout::Never) {
            match &error {
                // Retry on retriable errors, except for requests that the broker does not support,
                // which librdkafka also reports as retriable.
                KafkaError::Transaction(reason)
                    if reason.is_retriable()
                        && reason.code() != RDKafkaErrorCode::UnsupportedFeature => {}
                _ => return Err(error),
            }
        }
        Ok(())
    }
}

impl Output for KafkaOutput {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let (producer, end) = self.take_producer()?;
        // If all messages were deleted, the length is taken from the job's snapshot.
        let mut end = end.unwrap_or_else(|| End::from_length(offset));
        // A transaction that was committed before a restart must not be sent again.
        if offset + bytes.len() as u64 > end.length {
            if offset != end.length {
                return Err(self.divergence_error(offset, end.length));
            }
            // After an error, the next producer checks whether the transaction was committed.
            self.send(&producer, &mut end, bytes)
                .map_err(io::Error::other)?;
        }
        self.producer = Some((producer, Some(end)));
        Ok(())
    }

    /// Only checks the length, because committed messages cannot be removed.
    fn truncate(&mut self, length: u64) -> io::Result<()> {
        let (producer, end) = self.take_producer()?;
        let end = end.unwrap_or_else(|| End::from_length(length));
        self.producer = Some((producer, Some(end)));
        if end.length == length {
            Ok(())
        } else {
            Err(self.divergence_error(length, end.length))
        }
    }

    fn output_location(&self) -> Option<String> {
        Some(format!("kafka:{}/{}", self.topic, self.partition))
    }

    fn length_at(&self, location: &str) -> io::Result<Option<u64>> {
        let other = location.strip_prefix("kafka:").and_then(|rest| {
            let (topic, partition) = rest.rsplit_once('/')?;
            Some(Self::new(&self.config, topic, partition.parse().ok()?))
        });
        // Read the length with a consumer only. Creating a producer would fence a job that still
        // writes to that partition.
        match other.ok_or(io::ErrorKind::Unsupported)?.committed_end() {
            Ok(end) => Ok(end.map(|end| end.length)),
            Err(KafkaError::MetadataFetch(
                RDKafkaErrorCode::UnknownPartition | RDKafkaErrorCode::UnknownTopicOrPartition,
            )) => Ok(None),
            Err(error) => Err(io::Error::other(error)),
        }
    }

    fn check_resumption(&mut self, points: &[CommitPoint], is_rollback: bool) -> io::Result<()> {
        let (producer, end) = self.take_producer()?;
        if end.is_none() && is_rollback && !self.allows_expired {
            return Err(io::Error::other(format!(
                "all messages of {self:?} were deleted, so lines after the savepoint may have \
                 been sent already: accept that with KafkaOutput::allow_expired"
            )));
        }
        let Some(point) = points
            .iter()
            .find(|point| end.is_none_or(|end| end.matches_commit_point(point)))
        else {
            let written = points.last().map_or(0, |point| point.length);
            return Err(self.divergence_error(written, end.map_or(0, |end| end.length)));
        };
        let end = End {
            length: point.length,
            checksum: Some(point.checksum),
        };
        self.producer = Some((producer, Some(end)));
        Ok(())
    }
}

impl fmt::Debug for KafkaOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "partition {} of topic {}", self.partition, self.topic)
    }
}

/// `BaseProducer::poll` always takes its whole timeout, even if all messages are delivered sooner.
const DELIVERY_POLL: Duration = Duration::from_millis(2);

const END: &str = "end";
const CHECKSUM: &str = "crc";
