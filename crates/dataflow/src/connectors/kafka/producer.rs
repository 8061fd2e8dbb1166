//! Checks messages against the limits of a topic, and sends them in transactions.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_executor::block_on;
use rdkafka::admin::{AdminClient, AdminOptions, ResourceSpecifier};
use rdkafka::consumer::ConsumerGroupMetadata;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::message::Header;
use rdkafka::metadata::MetadataBroker;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::{ClientConfig, TopicPartitionList};

use super::{
    BROKER_TIMEOUT, KafkaMessage, call_within, io_error, message_max_bytes, number, set_default,
};

type Replace = Arc<dyn Fn(KafkaMessage) -> io::Result<KafkaMessage> + Send + Sync>;

/// A topic that a sink writes to.
#[derive(Clone)]
pub(super) struct Destination {
    pub(super) config: ClientConfig,
    pub(super) topic: String,
    /// Replaces a message that is in a snapshot although it breaks a limit.
    pub(super) replace: Option<Replace>,
    limits: Option<Limits>,
}

#[derive(Clone, Copy)]
struct Limits {
    /// The size of the largest record batch that both the client and the topic accept.
    batch_bytes: u64,
    /// Whether the topic is compacted, and so refuses messages without keys.
    needs_keys: bool,
    read_at: Instant,
}

impl Destination {
    pub(super) fn new(config: &ClientConfig, topic: &str) -> Self {
        Self {
            config: config.clone(),
            topic: topic.into(),
            replace: None,
            limits: None,
        }
    }

    fn limits(&mut self) -> io::Result<Limits> {
        let limits = match self.limits {
            Some(limits) if limits.read_at.elapsed() < LIMITS_LIFETIME => limits,
            // An outage must not end a job that only buffers records.
            Some(old) => self.read_limits().unwrap_or_else(|_| Limits {
                read_at: Instant::now(),
                ..old
            }),
            None => self.read_limits().map_err(io_error)?,
        };
        Ok(*self.limits.insert(limits))
    }

    fn read_limits(&self) -> KafkaResult<Limits> {
        let mut config = self.config.clone();
        config.remove("transactional.id");
        let admin: AdminClient<_> = config.create()?;
        // Any broker can answer. By default the client waits for a controller, which may not exist.
        let metadata = admin
            .inner()
            .fetch_metadata(Some(&self.topic), BROKER_TIMEOUT)?;
        let options = AdminOptions::new()
            .broker_id(metadata.brokers().first().map(MetadataBroker::id))
            .request_timeout(Some(BROKER_TIMEOUT));
        let topic = ResourceSpecifier::Topic(&self.topic);
        let settings = match block_on(admin.describe_configs([&topic], &options)) {
            Ok(results) => results.into_iter().find_map(Result::ok),
            Err(KafkaError::AdminOp(
                code @ (RDKafkaErrorCode::OperationTimedOut
                | RDKafkaErrorCode::BrokerTransportFailure),
            )) => {
                return Err(KafkaError::MetadataFetch(code));
            }
            // If the broker denies or lacks this request, only the client's limit is known.
            Err(_) => None,
        };
        let setting = |name| settings.as_ref()?.get(name)?.value.as_deref();
        let topic_bytes = setting("max.message.bytes").and_then(|bytes| bytes.parse().ok());
        Ok(Limits {
            batch_bytes: message_max_bytes(&config).min(topic_bytes.unwrap_or(u64::MAX)),
            needs_keys: setting("cleanup.policy").is_some_and(|policy| policy.contains("compact")),
            read_at: Instant::now(),
        })
    }

    /// Returns why the topic would refuse `message` once `extra` bytes have been added to it.
    fn violation(&mut self, message: &KafkaMessage, extra: u64) -> io::Result<Option<String>> {
        let Limits {
            batch_bytes,
            needs_keys,
            ..
        } = self.limits()?;
        let (bytes, topic) = (message.batch_bytes() + extra, &self.topic);
        Ok(if bytes > batch_bytes {
            Some(format!(
                "a message needs {bytes} bytes, and the limit for topic {topic} is {batch_bytes}. \
                 Raise the client's message.max.bytes and the topic's max.message.bytes"
            ))
        } else if needs_keys && message.key.is_none() {
            Some(format!(
                "a message has no key, and topic {topic} is compacted. Change its cleanup.policy"
            ))
        } else {
            None
        })
    }

    /// Checks a message that is not in a snapshot yet.
    pub(super) fn check(&mut self, message: &KafkaMessage, extra: u64) -> io::Result<()> {
        self.violation(message, extra)?.map_or(Ok(()), |text| {
            let text = format!("{text}, or change or filter the record before the sink");
            Err(io::Error::new(io::ErrorKind::InvalidInput, text))
        })
    }

    /// Returns what to send for a message of a snapshot.
    pub(super) fn admit(&mut self, message: KafkaMessage, extra: u64) -> io::Result<KafkaMessage> {
        let Some(text) = self.violation(&message, extra)? else {
            return Ok(message);
        };
        let Some(replace) = &self.replace else {
            let text = format!(
                "{text}, or call replace_rejected on the sink, because the snapshot holds the \
                 message"
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        };
        let message = replace(message)?;
        self.check(&message, extra).map(|()| message)
    }

    /// Creates a producer with the `transactional.id` of `config`. This fences earlier producers
    /// with that ID, and aborts their open transaction.
    pub(super) fn connect(
        &mut self,
        mut config: ClientConfig,
    ) -> io::Result<TransactionalProducer> {
        // The topic's limit applies to a whole batch of messages.
        let batch_bytes = number(&config, "batch.size").unwrap_or(1_000_000);
        config.set(
            "batch.size",
            batch_bytes.min(self.limits()?.batch_bytes).to_string(),
        );
        // After librdkafka 2.16 has bootstrapped again, it never sends a transaction's offsets.
        set_default(&mut config, "metadata.recovery.strategy", "none");
        let timeout = number(&config, "transaction.timeout.ms").unwrap_or(60_000);
        let producer: BaseProducer = config.create().map_err(io_error)?;
        producer
            .init_transactions(BROKER_TIMEOUT)
            .map_err(io_error)?;
        Ok(TransactionalProducer {
            producer: Arc::new(producer),
            topic: self.topic.clone(),
            timeout: Duration::from_millis(timeout),
        })
    }
}

pub(super) struct TransactionalProducer {
    producer: Arc<BaseProducer>,
    topic: String,
    /// The time after which the broker aborts a transaction.
    timeout: Duration,
}

/// Offsets of a consumer group that are committed together with messages.
pub(super) type GroupOffsets = (TopicPartitionList, Arc<ConsumerGroupMetadata>);

impl TransactionalProducer {
    /// Sends messages in one transaction. After an error, only a new producer can find out whether
    /// the transaction was committed.
    pub(super) fn commit(
        &self,
        mut messages: impl Iterator<Item = io::Result<KafkaMessage>>,
        partition: Option<i32>,
        offsets: Option<GroupOffsets>,
    ) -> io::Result<()> {
        self.producer
            .begin_transaction()
            .map_err(|error| self.explain(error))?;
        let result = messages
            .try_for_each(|message| {
                self.send(&message?, partition)
                    .map_err(|error| self.explain(error))
            })
            .and_then(|()| self.finish(offsets).map_err(|error| self.explain(error)));
        if result.is_err() {
            // An open transaction blocks the topic's readers until it times out. If the abort fails
            // too, the next producer makes up for it.
            self.producer
                .purge(rdkafka::producer::PurgeConfig::default().queue());
            self.await_deliveries();
            _ = self.producer.abort_transaction(BROKER_TIMEOUT);
        }
        result
    }

    fn send(&self, message: &KafkaMessage, partition: Option<i32>) -> KafkaResult<()> {
        let mut record = BaseRecord::<[u8], [u8]>::to(&self.topic);
        (record.key, record.payload) = (message.key.as_deref(), message.value.as_deref());
        record.partition = partition;
        for (key, value) in &message.headers {
            let headers = record.headers.take().unwrap_or_default();
            record.headers = Some(headers.insert(Header {
                key,
                value: value.as_deref(),
            }));
        }
        while let Err((error, back)) = self.producer.send(record) {
            if error.rdkafka_error_code() != Some(RDKafkaErrorCode::QueueFull) {
                return Err(error);
            }
            self.producer.poll(DELIVERY_POLL);
            record = back;
        }
        Ok(())
    }

    fn finish(&self, offsets: Option<GroupOffsets>) -> KafkaResult<()> {
        // The commit would also wait, but it polls only every 100 ms.
        self.await_deliveries();
        // A request may continue after its timeout, but the next producer fences this one first.
        let deadline = Instant::now() + self.timeout;
        let producer = self.producer.clone();
        let commit = move || {
            if let Some((offsets, group)) = offsets {
                retry(deadline, |timeout| {
                    producer.send_offsets_to_transaction(&offsets, &group, timeout)
                })?;
            }
            retry(deadline, |timeout| producer.commit_transaction(timeout))
        };
        // The client ignores the timeout if the group's coordinator has left the cluster's metadata
        // (librdkafka issues 5456 and 5511).
        let timed_out = KafkaError::Global(RDKafkaErrorCode::OperationTimedOut);
        call_within(self.timeout + BROKER_TIMEOUT, commit).unwrap_or(Err(timed_out))
    }

    fn await_deliveries(&self) {
        while self.producer.in_flight_count() > 0 {
            self.producer.poll(DELIVERY_POLL);
        }
    }

    fn explain(&self, error: KafkaError) -> io::Error {
        match self.producer.client().fatal_error() {
            Some((RDKafkaErrorCode::Fenced | RDKafkaErrorCode::ProducerFenced, _)) => {
                io::Error::other(format!(
                    "a newer producer has fenced this one off from topic {}. Run the job only \
                 once, and give each sink its own name or transactional.id",
                    self.topic
                ))
            }
            _ => io_error(error),
        }
    }
}

fn retry(deadline: Instant, request: impl Fn(Duration) -> KafkaResult<()>) -> KafkaResult<()> {
    loop {
        match request(deadline.saturating_duration_since(Instant::now())) {
            // librdkafka also reports a request that the broker does not support as retriable.
            Err(KafkaError::Transaction(reason))
                if reason.is_retriable()
                    && reason.code() != RDKafkaErrorCode::UnsupportedFeature
                    && Instant::now() < deadline => {}
            result => return result,
        }
    }
}

/// `BaseProducer::poll` always takes its whole timeout, even if all messages are delivered sooner.
const DELIVERY_POLL: Duration = Duration::from_millis(2);
/// The time after which the settings of the topic are read again.
const LIMITS_LIFETIME: Duration = Duration::from_secs(60);
