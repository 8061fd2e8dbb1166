//! An output that writes to a Kafka partition, using one transaction per write.

use std::{fmt, io};

use rdkafka::consumer::Consumer;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::message::{Headers, Message};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use super::producer::{Destination, TransactionalProducer};
use super::{
    BROKER_TIMEOUT, EndContext, KafkaMessage, Reader, io_error, next_message, set_default,
    set_default_group_id,
};
use crate::{CommitPoint, Output};

/// An output that sends each line from a sink to a Kafka partition as one message. Consumers that
/// use `read_committed` see each line exactly once. A record may have any number of lines, but
/// only the last record may end without a newline. [`KafkaSink`](super::KafkaSink) writes keys,
/// headers and binary values.
///
/// Each message has two headers. `end` holds the total length of the sink's output up to the end of
/// that line (8 bytes, little-endian), and `crc` holds the CRC-32 of that output. The last message
/// thus identifies everything written so far. Messages cannot be rolled back, so the job refuses a
/// snapshot that does not match the last message.
///
/// No other producer may write to the partition. A newer producer with the same `transactional.id`
/// fences off this producer. If `config` sets no ID, it is derived from the topic and partition.
pub struct KafkaOutput {
    destination: Destination,
    partition: i32,
    allows_expired: bool,
    /// Whether the latest record ended without a newline.
    has_unterminated_line: bool,
    /// The producer and the end of the committed output, both initialized on first use. The [`End`]
    /// is `None` if the broker has deleted all messages.
    producer: Option<(TransactionalProducer, Option<End>)>,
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
    fn append_line(&mut self, line: &[u8]) -> Vec<(&'static str, Vec<u8>)> {
        self.length += line.len() as u64;
        let mut headers = vec![(END, self.length.to_le_bytes().to_vec())];
        if let Some(checksum) = &mut self.checksum {
            let mut hasher = crc32fast::Hasher::new_with_initial(*checksum);
            hasher.update(line);
            *checksum = hasher.finalize();
            headers.push((CHECKSUM, checksum.to_le_bytes().to_vec()));
        }
        headers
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
            destination: Destination::new(config, topic),
            partition,
            allows_expired: false,
            has_unterminated_line: false,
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

    /// Has no effect, because records of several lines are always accepted.
    #[deprecated(since = "0.1.3", note = "records of several lines are always accepted")]
    #[must_use]
    pub fn allow_several_lines(self) -> Self {
        self
    }

    /// Like [`KafkaSink::replace_rejected`](super::KafkaSink::replace_rejected). Release 0.1.1 did
    /// not check lines, so its snapshots may hold one that is too large.
    #[must_use]
    pub fn replace_rejected(
        mut self,
        replace: impl Fn(KafkaMessage) -> io::Result<KafkaMessage> + Send + Sync + 'static,
    ) -> Self {
        self.destination.replace = Some(std::sync::Arc::new(replace));
        self
    }

    fn take_producer(&mut self) -> io::Result<(TransactionalProducer, Option<End>)> {
        match self.producer.take() {
            Some(open) => Ok(open),
            None => self.create_producer(),
        }
    }

    /// Fails if more than `length` bytes are committed. This is checked before a producer is
    /// created, because that would fence a job that is running.
    fn check_not_ahead(&self, length: u64) -> io::Result<()> {
        if self.producer.is_some() {
            return Ok(());
        }
        // Other errors are reported when the end is read again, after the fencing.
        match self.committed_end() {
            Ok(Some(end)) if end.length > length => Err(self.divergence_error(length, end.length)),
            _ => Ok(()),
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

    fn create_producer(&mut self) -> io::Result<(TransactionalProducer, Option<End>)> {
        let mut config = self.destination.config.clone();
        let id = format!("{}-{}", self.destination.topic, self.partition);
        set_default(&mut config, "transactional.id", id);
        let producer = self.destination.connect(config)?;
        Ok((producer, self.committed_end().map_err(io_error)?))
    }

    /// Returns the end of the last committed line. Transaction markers and aborted messages may
    /// follow it. `None` if the broker has deleted all messages.
    fn committed_end(&self) -> KafkaResult<Option<End>> {
        let mut config = self.destination.config.clone();
        set_default_group_id(&mut config);
        config.set("enable.auto.commit", "false");
        config.set("enable.partition.eof", "true");
        config.set("isolation.level", "read_committed");
        let consumer: Reader = config.create_with_context(EndContext)?;
        let (first, end) =
            consumer.fetch_watermarks(&self.destination.topic, self.partition, BROKER_TIMEOUT)?;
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
    fn last_end(&self, consumer: &Reader, begin: i64) -> KafkaResult<Option<End>> {
        let mut list = TopicPartitionList::new();
        list.add_partition_offset(
            &self.destination.topic,
            self.partition,
            Offset::Offset(begin),
        )?;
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
    fn send(
        &mut self,
        producer: &TransactionalProducer,
        end: &mut End,
        bytes: &[u8],
    ) -> io::Result<()> {
        let messages = lines(bytes).map(|line| {
            // The headers describe the original line, because snapshots do.
            let mut message = self.destination.admit(line_message(line), HEADER_BYTES)?;
            let headers = end.append_line(line).into_iter();
            message
                .headers
                .splice(..0, headers.map(|(name, value)| (name.into(), Some(value))));
            Ok(message)
        });
        producer.commit(messages, Some(self.partition), None)
    }
}

fn lines(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    bytes.split_inclusive(|byte| *byte == b'\n')
}

fn line_message(line: &[u8]) -> KafkaMessage {
    KafkaMessage::new(line.strip_suffix(b"\n").unwrap_or(line))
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
            self.send(&producer, &mut end, bytes)?;
        }
        self.producer = Some((producer, Some(end)));
        Ok(())
    }

    /// Only checks the length, because committed messages cannot be removed.
    fn truncate(&mut self, length: u64) -> io::Result<()> {
        self.check_not_ahead(length)?;
        let (producer, end) = self.take_producer()?;
        let end = end.unwrap_or_else(|| End::from_length(length));
        self.producer = Some((producer, Some(end)));
        if end.length == length {
            Ok(())
        } else {
            Err(self.divergence_error(length, end.length))
        }
    }

    fn check_record(&mut self, record: &[u8]) -> io::Result<()> {
        for line in lines(record) {
            // The two parts would be one message or two, depending on when a snapshot is taken.
            if self.has_unterminated_line {
                let text = "the previous record did not end with a newline, so it could share a \
                            message with this one. End each record with a newline, or use \
                            KafkaSink";
                return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
            }
            self.destination.check(&line_message(line), HEADER_BYTES)?;
            self.has_unterminated_line = !line.ends_with(b"\n");
        }
        Ok(())
    }

    fn output_location(&self) -> Option<String> {
        Some(format!(
            "kafka:{}/{}",
            self.destination.topic, self.partition
        ))
    }

    fn length_at(&self, location: &str) -> io::Result<Option<u64>> {
        let other = location.strip_prefix("kafka:").and_then(|rest| {
            let (topic, partition) = rest.rsplit_once('/')?;
            Some(Self::new(
                &self.destination.config,
                topic,
                partition.parse().ok()?,
            ))
        });
        // Read the length with a consumer only. Creating a producer would fence a job that still
        // writes to that partition.
        match other.ok_or(io::ErrorKind::Unsupported)?.committed_end() {
            Ok(end) => Ok(end.map(|end| end.length)),
            Err(KafkaError::MetadataFetch(
                RDKafkaErrorCode::UnknownPartition | RDKafkaErrorCode::UnknownTopicOrPartition,
            )) => Ok(None),
            Err(error) => Err(io_error(error)),
        }
    }

    fn check_resumption(&mut self, points: &[CommitPoint], is_rollback: bool) -> io::Result<()> {
        let written = points.last().map_or(0, |point| point.length);
        self.check_not_ahead(written)?;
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
        write!(
            f,
            "partition {} of topic {}",
            self.partition, self.destination.topic
        )
    }
}

/// The most that the two headers add to the size of a message.
const HEADER_BYTES: u64 = 40;
const END: &str = "end";
const CHECKSUM: &str = "crc";
