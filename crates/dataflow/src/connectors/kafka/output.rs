//! An output that writes to a Kafka partition, in transactions.

use std::time::Instant;
use std::{fmt, io};

use rdkafka::consumer::Consumer;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::message::{Headers, Message};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use super::destination::Destination;
use super::events::{Events, Reader};
use super::message::Outgoing;
use super::output_end::{End, WriteStarts};
use super::probe::Probe;
use super::producer::TransactionalProducer;
use super::retry::{ask, io_error, persist};
use super::{BROKER_TIMEOUT, KafkaMessage, configure_consumer, next_message, set_default};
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
    /// `None` before the first use, and after a failed transaction.
    session: Option<Session>,
    starts: WriteStarts,
    /// The end of this output's last transaction, or the one that it has resumed.
    known_end: Option<End>,
}

struct Session {
    producer: TransactionalProducer,
    /// The end of the committed output. `None` if the broker has deleted all messages.
    end: Option<End>,
}

/// Parses a message's headers. Returns `None` if the message was written by another program.
fn end_of(message: &impl Message) -> Option<End> {
    let header = |key| {
        message
            .headers()?
            .iter()
            .find(|header| header.key == key)?
            .value
    };
    let checksum = header(CHECKSUM).and_then(|bytes| bytes.try_into().ok());
    Some(End {
        length: u64::from_le_bytes(header(END)?.try_into().ok()?),
        checksum: checksum.map(u32::from_le_bytes),
    })
}

/// Returns the headers of the message at which the output has reached `end`.
fn headers_of(end: End) -> Vec<(String, Option<Vec<u8>>)> {
    let mut headers = vec![(END.into(), Some(end.length.to_le_bytes().to_vec()))];
    if let Some(checksum) = end.checksum {
        headers.push((CHECKSUM.into(), Some(checksum.to_le_bytes().to_vec())));
    }
    headers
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
            session: None,
            starts: WriteStarts::default(),
            known_end: None,
        }
    }

    /// Resumes from a savepoint, or from a snapshot that holds lines, even if the broker has
    /// deleted all messages. Lines may then be sent again. By default this is refused.
    #[must_use]
    pub fn allow_expired(self) -> Self {
        Self {
            allows_expired: true,
            ..self
        }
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

    /// Repeats `step` with new sessions while it fails because of an outage. The output must end at
    /// `length` or earlier.
    fn with_session<T>(
        &mut self,
        length: u64,
        mut step: impl FnMut(&mut Self, &mut Session) -> io::Result<T>,
    ) -> io::Result<T> {
        // Wrong settings fail here without a long wait. Brokers may create the topic on this call.
        self.destination.limits(Instant::now())?;
        persist(self.destination.transaction_timeout(), || {
            let mut session = match self.session.take() {
                Some(session) => session,
                None => self.open_session(length)?,
            };
            let result = step(self, &mut session)?;
            self.known_end = session.end;
            self.session = Some(session);
            Ok(result)
        })
    }

    /// Fails if more than `length` bytes are committed. This is checked before a producer is
    /// created, because that would fence a job that is running.
    fn check_not_ahead(&self, length: u64) -> io::Result<()> {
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

    fn open_session(&mut self, length: u64) -> io::Result<Session> {
        self.check_not_ahead(length)?;
        let mut config = self.destination.config.clone();
        let id = format!("{}-{}", self.destination.topic, self.partition);
        set_default(&mut config, "transactional.id", id);
        Ok(Session {
            producer: TransactionalProducer::connect(&mut self.destination, config)?,
            end: self.committed_end().map_err(io_error)?.or(self.known_end),
        })
    }

    /// Returns the end of the last committed line. Transaction markers and aborted messages may
    /// follow it. `None` if the broker has deleted all messages.
    fn committed_end(&self) -> KafkaResult<Option<End>> {
        let mut config = self.destination.config.clone();
        configure_consumer(&mut config);
        config.set("enable.auto.commit", "false");
        config.set("enable.partition.eof", "true");
        config.set("isolation.level", "read_committed");
        // A follower's answer would only have to be repeated.
        config.remove("client.rack");
        let probe = Probe::new(&config, &self.destination.topic, None)?;
        if !probe.partitions(BROKER_TIMEOUT)?.contains(&self.partition) {
            return Err(KafkaError::MetadataFetch(
                RDKafkaErrorCode::UnknownPartition,
            ));
        }
        let (first, end) = probe.ranges(&[self.partition])?[&self.partition];
        let consumer = Events::reader(&config)?;
        let nothing = (first == 0).then(|| End::from_length(0));
        if first == end {
            return Ok(nothing);
        }
        let mut back = 2;
        // Scan a suffix of the partition, doubling its length until it contains a committed
        // message.
        loop {
            let begin = first.max(end.saturating_sub(back));
            match self.last_end(&consumer, begin, end)? {
                None if begin > first => back *= 2,
                found => return Ok(found.or(nothing)),
            }
        }
    }

    /// Reads the partition from `begin` to at least `end`, and returns the `End` recorded in its
    /// last message.
    fn last_end(&self, consumer: &Reader, begin: i64, end: i64) -> KafkaResult<Option<End>> {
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
                    last = Some(end_of(&message).ok_or(foreign)?);
                }
                // A new leader reports the end before it knows that all messages are committed.
                Err(KafkaError::PartitionEOF(_)) if consumer.context().last_end() < end => {}
                Err(KafkaError::PartitionEOF(_)) => return Ok(last),
                Err(error) => return Err(error),
            }
        }
    }

    /// Appends the first of the lines that follow `end`, in one transaction.
    fn send(&mut self, session: &mut Session, mut end: End, bytes: &[u8]) -> io::Result<()> {
        let limits = self.destination.limits(Instant::now())?;
        let messages = lines(bytes).map(|line| {
            // The headers describe the original line, because snapshots do.
            let mut message = self
                .destination
                .admit(limits, line_message(line), HEADER_BYTES)?;
            end = end.after(line);
            message.headers.splice(..0, headers_of(end));
            Ok(message)
        });
        session.producer.begin(messages, Some(self.partition))?;
        session.producer.commit()?;
        session.end = Some(end);
        Ok(())
    }
}

fn lines(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    bytes.split_inclusive(|byte| *byte == b'\n')
}

fn line_message(line: &[u8]) -> Outgoing<'_> {
    Outgoing {
        value: Some(line.strip_suffix(b"\n").unwrap_or(line).into()),
        ..Outgoing::default()
    }
}

impl Output for KafkaOutput {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let length = offset + bytes.len() as u64;
        // A restart repeats the writes of its snapshot, of which later ones may be committed too.
        let limit = length.max(self.starts.last_length());
        let send_next = |this: &mut Self, session: &mut Session| {
            // If all messages were deleted, the length is taken from the job's snapshot.
            let end = *session.end.get_or_insert_with(|| End::from_length(offset));
            match this.starts.unsent(offset, bytes, end) {
                None => Err(this.divergence_error(offset, end.length)),
                Some([]) => Ok(true),
                Some(unsent) => this.send(session, end, unsent).map(|()| false),
            }
        };
        while !self.with_session(limit, send_next)? {}
        Ok(())
    }

    /// Only checks the length, because committed messages cannot be removed.
    fn truncate(&mut self, length: u64) -> io::Result<()> {
        let end = self.with_session(length, |_, session| {
            Ok(*session.end.get_or_insert_with(|| End::from_length(length)))
        })?;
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
            let limits = self.destination.limits(Instant::now())?;
            self.destination
                .check(limits, &line_message(line), HEADER_BYTES)?;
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
        let other = other.ok_or(io::ErrorKind::Unsupported)?;
        match ask(|| other.committed_end()) {
            Ok(end) => Ok(end.map(|end| end.length)),
            Err(KafkaError::MetadataFetch(
                RDKafkaErrorCode::UnknownPartition | RDKafkaErrorCode::UnknownTopicOrPartition,
            )) => Ok(None),
            Err(error) => Err(io_error(error)),
        }
    }

    fn check_resumption(&mut self, points: &[CommitPoint], is_rollback: bool) -> io::Result<()> {
        let written = points.last().map_or(0, |point| point.length);
        self.with_session(written, |this, session| {
            // The lines after the first point may or may not be committed.
            let has_lines = points.first().is_some_and(|first| first.length < written);
            let may_repeat = is_rollback || has_lines;
            if session.end.is_none() && may_repeat && !this.allows_expired {
                return Err(io::Error::other(format!(
                    "all messages of {this:?} were deleted, so lines of this snapshot or after it \
                     may have been sent already: accept that with KafkaOutput::allow_expired"
                )));
            }
            let first = points.first().copied().map(End::from);
            let found = session.end.or(first).unwrap_or_else(|| End::from_length(0));
            let end = this.starts.resume(points, found);
            session.end = Some(end.ok_or_else(|| this.divergence_error(written, found.length))?);
            Ok(())
        })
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
