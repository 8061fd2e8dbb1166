//! Kafka connectors.

mod cursor;
mod identity;
mod message;
mod output;
mod probe;
mod producer;
mod reader;
mod sink;
mod source;
mod topic;

pub use message::KafkaMessage;
pub use output::KafkaOutput;
pub use sink::KafkaSink;
pub use source::{KafkaPartition, KafkaSource, KafkaStart};
pub use topic::KafkaTopic;

use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{io, thread};

use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, ConsumerContext};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::message::BorrowedMessage;
use rdkafka::{ClientConfig, ClientContext};

/// A consumer that is told of the ends of partitions.
type Reader = BaseConsumer<EndContext>;

/// Keeps the client from logging the end of a partition as an error.
struct EndContext;

impl ClientContext for EndContext {
    fn error(&self, error: KafkaError, reason: &str) {
        if error.rdkafka_error_code() != Some(RDKafkaErrorCode::PartitionEOF) {
            DefaultClientContext.error(error, reason);
        }
    }
}

impl ConsumerContext for EndContext {}

/// Sets a default `group.id`, which librdkafka requires although no group is joined. A configured
/// ID takes precedence, because the broker's ACLs may permit no other.
fn set_default_group_id(config: &mut ClientConfig) {
    set_default(config, "group.id", "dataflow");
}

fn set_default(config: &mut ClientConfig, name: &str, value: impl Into<String>) {
    if config.get(name).is_none() {
        config.set(name, value);
    }
}

/// Returns a numeric setting. librdkafka itself refuses one that is not a number.
fn number(config: &ClientConfig, name: &str) -> Option<u64> {
    config.get(name)?.parse().ok()
}

/// Returns the client's limit for a message, or librdkafka's default.
fn message_max_bytes(config: &ClientConfig) -> u64 {
    number(config, "message.max.bytes").unwrap_or(1_000_000)
}

/// Waits for a message or a non-transient error, such as the end of a partition.
fn next_message(consumer: &Reader) -> KafkaResult<BorrowedMessage<'_>> {
    let deadline = Instant::now() + BROKER_TIMEOUT;
    loop {
        match consumer.poll(BROKER_TIMEOUT) {
            Some(Err(error)) if is_temporary(&error) && Instant::now() < deadline => {}
            result => return result.unwrap_or(Err(KafkaError::NoMessageReceived)),
        }
    }
}

/// Returns whether an error can be ignored. This holds if librdkafka retries automatically, or if
/// the error concerns only the consumer group, which we never join.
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

/// Converts an error, and gives it the kind `NotConnected` if it may end when the brokers are back.
fn io_error(error: KafkaError) -> io::Error {
    let is_outage = matches!(error, KafkaError::NoMessageReceived)
        || matches!(
            error.rdkafka_error_code(),
            Some(
                RDKafkaErrorCode::AllBrokersDown
                    | RDKafkaErrorCode::BrokerTransportFailure
                    | RDKafkaErrorCode::CoordinatorLoadInProgress
                    | RDKafkaErrorCode::CoordinatorNotAvailable
                    | RDKafkaErrorCode::DestroyBroker
                    | RDKafkaErrorCode::LeaderNotAvailable
                    | RDKafkaErrorCode::MessageTimedOut
                    | RDKafkaErrorCode::NotCoordinator
                    | RDKafkaErrorCode::NotLeaderForPartition
                    | RDKafkaErrorCode::OperationTimedOut
                    | RDKafkaErrorCode::RequestTimedOut
                    | RDKafkaErrorCode::Resolve
                    | RDKafkaErrorCode::TimedOutQueue
                    | RDKafkaErrorCode::WaitingForCoordinator
            )
        );
    if is_outage {
        io::Error::new(io::ErrorKind::NotConnected, error)
    } else {
        io::Error::other(error)
    }
}

/// Makes a call of the client that may never return. After `timeout`, it continues on its own
/// thread, and the result is `None`.
fn call_within<T: Send + 'static>(
    timeout: Duration,
    call: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (sender, result) = mpsc::channel();
    let thread = thread::Builder::new().name("kafka-call".into());
    thread.spawn(move || _ = sender.send(call())).ok()?;
    result.recv_timeout(timeout).ok()
}

/// The time limit for a broker's answer.
const BROKER_TIMEOUT: Duration = Duration::from_secs(10);
