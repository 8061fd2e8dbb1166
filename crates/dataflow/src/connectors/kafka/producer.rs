//! Sends messages in transactions that end before the brokers abort them.

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use rdkafka::consumer::ConsumerGroupMetadata;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::message::Header;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer, PurgeConfig};
use rdkafka::{ClientConfig, TopicPartitionList};

use super::destination::Destination;
use super::message::Outgoing;
use super::retry::io_error;
use super::{BROKER_TIMEOUT, Closer, call_within, number, set_default};

/// After an error, only a new producer can find out whether the transaction was committed. Errors
/// of the kind `NotConnected` are those that a new producer may overcome.
pub(super) struct TransactionalProducer {
    producer: Arc<BaseProducer>,
    topic: String,
    /// The time after which the broker aborts a transaction.
    timeout: Duration,
    begun_at: Instant,
    /// How many bytes are sent before their delivery is awaited. The brokers may be slow or have a
    /// quota, so this follows the measured rate.
    window: u64,
    /// Dropped after `producer`, so that it has the last reference.
    _closer: Closer<BaseProducer>,
}

impl TransactionalProducer {
    /// Creates a producer with the `transactional.id` of `config`. This fences earlier producers
    /// with that ID, and aborts their open transaction.
    pub(super) fn connect(
        destination: &mut Destination,
        mut config: ClientConfig,
    ) -> io::Result<Self> {
        // The topic's limit applies to a whole batch of messages.
        let batch_bytes = number(&config, "batch.size").unwrap_or(1_000_000);
        let limits = destination.limits(Instant::now())?;
        config.set(
            "batch.size",
            batch_bytes.min(limits.batch_bytes).to_string(),
        );
        // After librdkafka 2.16 has bootstrapped again, it never sends a transaction's offsets.
        set_default(&mut config, "metadata.recovery.strategy", "none");
        let producer: Arc<BaseProducer> = Arc::new(config.create().map_err(io_error)?);
        let this = Self {
            _closer: Closer(Some(producer.clone())),
            producer,
            topic: destination.topic.clone(),
            timeout: destination.transaction_timeout(),
            begun_at: Instant::now(),
            window: WINDOW_MIN,
        };
        let result = this.producer.init_transactions(BROKER_TIMEOUT);
        result.map_err(io_error).map(|()| this)
    }

    /// Begins a transaction, and delivers as many of `messages` as it has time for, but at least
    /// one. The others are not taken from the iterator.
    pub(super) fn begin<'a>(
        &mut self,
        messages: impl Iterator<Item = io::Result<Outgoing<'a>>>,
        partition: Option<i32>,
    ) -> io::Result<()> {
        self.begun_at = Instant::now();
        let result = self.producer.begin_transaction();
        result.map_err(|error| self.explain(error))?;
        let result = self.deliver(messages, partition);
        result.map_err(|error| self.abort(error))
    }

    fn deliver<'a>(
        &mut self,
        messages: impl Iterator<Item = io::Result<Outgoing<'a>>>,
        partition: Option<i32>,
    ) -> io::Result<()> {
        let mut window_began_at = self.begun_at;
        let mut bytes = 0;
        for message in messages {
            let message = message?;
            if let Err(error) = self.send(&message, partition) {
                return Err(self.explain(self.cause_of_refusal(error)));
            }
            bytes += message.batch_bytes();
            if bytes < self.window {
                continue;
            }
            self.await_deliveries();
            self.adapt_window(window_began_at.elapsed());
            if self.begun_at.elapsed() >= self.timeout / SENDING_TIMES_PER_TIMEOUT {
                break;
            }
            (window_began_at, bytes) = (Instant::now(), 0);
        }
        // The commit would also wait, but it polls only every 100 ms.
        self.await_deliveries();
        Ok(())
    }

    fn adapt_window(&mut self, took: Duration) {
        let aim = self.timeout / WINDOWS_PER_TIMEOUT;
        if took < aim / 2 {
            self.window = WINDOW_MAX.min(self.window * 2);
        } else if took > aim {
            self.window = WINDOW_MIN.max(self.window / 2);
        }
    }

    fn send(&self, message: &Outgoing<'_>, partition: Option<i32>) -> KafkaResult<()> {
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
            if error.rdkafka_error_code() != Some(Code::QueueFull) {
                return Err(error);
            }
            self.poll();
            record = back;
        }
        Ok(())
    }

    /// Once a message has failed, the client refuses others without a cause. An attempt to commit
    /// then fails too, and names it.
    fn cause_of_refusal(&self, error: KafkaError) -> KafkaError {
        if error.rdkafka_error_code() != Some(Code::State) {
            return error;
        }
        self.await_deliveries();
        let result = self.producer.commit_transaction(BROKER_TIMEOUT);
        result.err().unwrap_or(error)
    }

    /// Makes offsets of a consumer group a part of the transaction.
    pub(super) fn add_offsets(
        &self,
        offsets: TopicPartitionList,
        group: Arc<ConsumerGroupMetadata>,
    ) -> io::Result<()> {
        self.request(move |producer, timeout| {
            producer.send_offsets_to_transaction(&offsets, &group, timeout)
        })
    }

    pub(super) fn commit(&self) -> io::Result<()> {
        self.request(|producer, timeout| producer.commit_transaction(timeout))
    }

    /// The request may continue after its timeout, but the next producer fences this one first.
    fn request(
        &self,
        request: impl FnOnce(&BaseProducer, Duration) -> KafkaResult<()> + Send + 'static,
    ) -> io::Result<()> {
        let producer = self.producer.clone();
        let timeout = self.timeout.min(BROKER_TIMEOUT);
        // The client ignores the timeout if the group's coordinator has left the cluster's metadata
        // (librdkafka issues 5456 and 5511).
        let result = call_within(timeout + TIMEOUT_MARGIN, move || {
            request(&producer, timeout)
        });
        let result = result.unwrap_or(Err(KafkaError::Global(Code::OperationTimedOut)));
        result.map_err(|error| self.abort(self.explain(error)))
    }

    /// Ends the open transaction, which blocks the topic's readers until it times out. During an
    /// outage, or if the abort fails, the next producer does that.
    fn abort(&self, cause: io::Error) -> io::Error {
        self.producer.purge(PurgeConfig::default().queue());
        if cause.kind() != io::ErrorKind::NotConnected {
            self.await_deliveries();
            _ = self.producer.abort_transaction(BROKER_TIMEOUT);
        }
        cause
    }

    fn await_deliveries(&self) {
        while self.producer.in_flight_count() > 0 {
            self.poll();
        }
    }

    /// Takes a report of deliveries, or else pauses. With a timeout, `BaseProducer::poll` would
    /// spin through its last millisecond.
    fn poll(&self) {
        let before = self.producer.in_flight_count();
        self.producer.poll(Duration::ZERO);
        if self.producer.in_flight_count() >= before {
            thread::sleep(DELIVERY_PAUSE);
        }
    }

    fn explain(&self, error: KafkaError) -> io::Error {
        let fatal = self.producer.client().fatal_error().map(|(code, _)| code);
        // The coordinator ends a transaction that has timed out by fencing its producer.
        let has_timed_out = self.begun_at.elapsed() >= self.timeout;
        match fatal.or_else(|| error.rdkafka_error_code()) {
            Some(Code::Fenced | Code::ProducerFenced) if !has_timed_out => {
                io::Error::other(format!(
                    "a newer producer has fenced this one off from topic {}. Run the job only \
                     once, and give each sink its own name or transactional.id",
                    self.topic
                ))
            }
            // The brokers have forgotten the producer, or the transaction must be repeated.
            Some(
                Code::Fenced
                | Code::ProducerFenced
                | Code::InvalidProducerIdMapping
                | Code::UnknownProducerId
                | Code::OutOfOrderSequenceNumber
                | Code::TransactionAbortable,
            ) => io::Error::new(io::ErrorKind::NotConnected, error),
            Some(Code::MessageSizeTooLarge | Code::MessageBatchTooLarge) => {
                io::Error::other(format!(
                    "topic {} refuses the size of a message or batch ({error}). Restart the job, \
                     and if that fails too, raise the topic's max.message.bytes and segment.bytes",
                    self.topic
                ))
            }
            _ => io_error(error),
        }
    }
}

const DELIVERY_PAUSE: Duration = Duration::from_millis(1);
const TIMEOUT_MARGIN: Duration = Duration::from_secs(1);
const WINDOW_MIN: u64 = 64 << 10;
const WINDOW_MAX: u64 = 8 << 20;
const WINDOWS_PER_TIMEOUT: u32 = 20;
/// A transaction sends for a quarter of its timeout. The rest is for the last window, the commit
/// and an election.
const SENDING_TIMES_PER_TIMEOUT: u32 = 4;
