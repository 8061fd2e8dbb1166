//! Partitions as outputs: each write is a transaction.

use std::{fmt, io};

use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::message::{Header, Headers, Message, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::util::Timeout;
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use super::{BROKER_TIMEOUT, use_group};
use crate::Output;

/// A partition that receives each line of a sink as a message, exactly once for `read_committed`
/// consumers.
///
/// The header `end` of each message holds the offset of its line's end in the whole output of the
/// sink (8 bytes, little-endian), so that the last message shows how much was written. No other
/// producer may write to the partition. A later producer with the same `transactional.id`, which is
/// derived from topic and partition if `config` has none, fences off this one.
pub struct KafkaOutput {
    config: ClientConfig,
    topic: String,
    partition: i32,
    /// Created at the first write, with the length of the output before that, if it is known.
    producer: Option<(BaseProducer, Option<u64>)>,
}

impl KafkaOutput {
    /// Writes to this partition. `config` must at least contain `bootstrap.servers`.
    #[must_use]
    pub fn new(config: &ClientConfig, topic: &str, partition: i32) -> Self {
        Self {
            config: config.clone(),
            topic: topic.into(),
            partition,
            producer: None,
        }
    }

    fn take(&mut self) -> io::Result<(BaseProducer, Option<u64>)> {
        match self.producer.take() {
            Some(open) => Ok(open),
            None => self.open().map_err(io::Error::other),
        }
    }

    fn misplaced(&self, written: u64, length: u64) -> io::Error {
        let text = format!(
            "{self:?} has {length} bytes of lines, and this job has written {written}: somebody else writes there too, the topic \
             was made anew, or this is not the folder of snapshots that belongs to it"
        );
        io::Error::new(io::ErrorKind::InvalidData, text)
    }

    fn open(&self) -> KafkaResult<(BaseProducer, Option<u64>)> {
        let mut config = self.config.clone();
        if config.get("transactional.id").is_none() {
            config.set(
                "transactional.id",
                format!("{}-{}", self.topic, self.partition),
            );
        }
        let producer: BaseProducer = config.create()?;
        // From here on, writes of earlier producers are rejected.
        producer.init_transactions(BROKER_TIMEOUT)?;
        Ok((producer, self.length()?))
    }

    /// The end of the last committed line. Transaction markers and aborted messages may follow it.
    /// `None` if the broker has deleted all messages.
    fn length(&self) -> KafkaResult<Option<u64>> {
        let mut config = self.config.clone();
        use_group(&mut config);
        config.set("enable.auto.commit", "false");
        config.set("enable.partition.eof", "true");
        let consumer: BaseConsumer = config.create()?;
        let (first, end) =
            consumer.fetch_watermarks(&self.topic, self.partition, BROKER_TIMEOUT)?;
        let nothing = (first == 0).then_some(0);
        if first == end {
            return Ok(nothing);
        }
        let mut back = 2;
        loop {
            let begin = first.max(end.saturating_sub(back));
            match self.last_end(&consumer, begin)? {
                None if begin > first => back *= 2,
                found => return Ok(found.or(nothing)),
            }
        }
    }

    /// The `end` of the last message at this offset or later.
    fn last_end(&self, consumer: &BaseConsumer, begin: i64) -> KafkaResult<Option<u64>> {
        let mut list = TopicPartitionList::new();
        list.add_partition_offset(&self.topic, self.partition, Offset::Offset(begin))?;
        consumer.assign(&list)?;
        let mut last = None;
        loop {
            match consumer.poll(BROKER_TIMEOUT) {
                Some(Ok(message)) => {
                    let headers = message.headers().into_iter().flat_map(Headers::iter);
                    let end = headers.filter(|header| header.key == END);
                    let end = end
                        .filter_map(|header| header.value?.try_into().ok())
                        .next();
                    let foreign = || KafkaError::MessageConsumption(RDKafkaErrorCode::BadMessage);
                    last = Some(u64::from_le_bytes(end.ok_or_else(foreign)?));
                }
                Some(Err(KafkaError::PartitionEOF(_))) => return Ok(last),
                Some(Err(error)) => return Err(error),
                None => return Err(KafkaError::NoMessageReceived),
            }
        }
    }

    /// Sends lines that belong at `offset`.
    fn send(&self, producer: &BaseProducer, mut offset: u64, bytes: &[u8]) -> KafkaResult<()> {
        producer.begin_transaction()?;
        for line in bytes.split_inclusive(|byte| *byte == b'\n') {
            offset += u64::try_from(line.len()).unwrap_or(0);
            let end = offset.to_le_bytes();
            let headers = OwnedHeaders::new().insert(Header {
                key: END,
                value: Some(&end),
            });
            let mut record = BaseRecord::<(), _>::to(&self.topic)
                .partition(self.partition)
                .payload(line.strip_suffix(b"\n").unwrap_or(line))
                .headers(headers);
            while let Err((error, back)) = producer.send(record) {
                if error.rdkafka_error_code() != Some(RDKafkaErrorCode::QueueFull) {
                    return Err(error);
                }
                producer.poll(BROKER_TIMEOUT);
                record = back;
            }
        }
        // A time limit shorter than the rest of the transaction's own could end the call while the
        // commit continues in the background.
        while let Err(error) = producer.commit_transaction(Timeout::Never) {
            match &error {
                KafkaError::Transaction(why) if why.is_retriable() => {}
                _ => return Err(error),
            }
        }
        Ok(())
    }
}

impl Output for KafkaOutput {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let (producer, length) = self.take()?;
        let end = offset + u64::try_from(bytes.len()).unwrap_or(0);
        // If all messages were deleted, the length is taken from the job's snapshot.
        let length = length.unwrap_or(offset);
        if end > length {
            if offset != length {
                return Err(self.misplaced(offset, length));
            }
            // After an error, the next producer checks whether the transaction was committed.
            self.send(&producer, offset, bytes)
                .map_err(io::Error::other)?;
        }
        self.producer = Some((producer, Some(end.max(length))));
        Ok(())
    }

    /// Committed messages cannot be removed.
    fn truncate(&mut self, length: u64) -> io::Result<()> {
        let (producer, there) = self.take()?;
        let there = there.unwrap_or(length);
        self.producer = Some((producer, Some(there)));
        if there == length {
            Ok(())
        } else {
            Err(self.misplaced(length, there))
        }
    }
}

impl fmt::Debug for KafkaOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "partition {} of topic {}", self.partition, self.topic)
    }
}

const END: &str = "end";
