//! Checks messages against the limits of a topic.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_executor::block_on;
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, ResourceSpecifier};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::metadata::MetadataBroker;

use super::probe::Probe;
use super::retry::{ask, io_error};
use super::{BROKER_TIMEOUT, KafkaMessage, message_max_bytes, number};

type Replace = Arc<dyn Fn(KafkaMessage) -> io::Result<KafkaMessage> + Send + Sync>;

/// A topic that a sink writes to.
#[derive(Clone)]
pub(super) struct Destination {
    pub(super) config: ClientConfig,
    pub(super) topic: String,
    /// Replaces a message that is in a snapshot although it breaks a limit.
    pub(super) replace: Option<Replace>,
    limits: Option<Limits>,
    is_found: bool,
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
            is_found: false,
        }
    }

    /// Fails if the topic is missing, or the client's settings are wrong. Later failures to reach
    /// the brokers count as an outage.
    pub(super) fn find(&mut self) -> io::Result<()> {
        if !self.is_found {
            let Self { config, topic, .. } = &*self;
            let probe = Probe::new(config, topic, None);
            let found = probe.and_then(|probe| ask(|| probe.partitions(BROKER_TIMEOUT)));
            found.map_err(io_error).map_err(|error| {
                io::Error::new(error.kind(), format!("looking up topic {topic}: {error}"))
            })?;
            self.is_found = true;
        }
        Ok(())
    }

    /// The time after which the brokers abort a transaction.
    pub(super) fn transaction_timeout(&self) -> Duration {
        Duration::from_millis(number(&self.config, "transaction.timeout.ms").unwrap_or(60_000))
    }

    /// The size of the largest batch of messages that the topic accepts.
    pub(super) fn batch_bytes(&mut self) -> io::Result<u64> {
        Ok(self.limits()?.batch_bytes)
    }

    fn limits(&mut self) -> io::Result<Limits> {
        let limits = match self.limits {
            Some(limits) if limits.read_at.elapsed() < LIMITS_LIFETIME => limits,
            // An outage must not end a job that only buffers records.
            Some(old) => self.read_limits().unwrap_or_else(|_| Limits {
                read_at: Instant::now(),
                ..old
            }),
            None => ask(|| self.read_limits()).map_err(io_error)?,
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
        let bytes = message.batch_bytes() + extra;
        let topic = &self.topic;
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
}

/// The time after which the settings of the topic are read again.
const LIMITS_LIFETIME: Duration = Duration::from_secs(60);
