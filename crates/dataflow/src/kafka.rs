//! Kafka connectors that read from topics and write to partitions.

mod identity;
mod output;
mod topic;

pub use output::KafkaOutput;
pub use topic::KafkaTopic;

use std::time::{Duration, Instant};

use rdkafka::ClientConfig;
use rdkafka::consumer::BaseConsumer;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};
use rdkafka::message::BorrowedMessage;

/// Sets a default `group.id`, which librdkafka requires although no group is joined. A configured
/// ID takes precedence, because the broker's ACLs may permit no other.
fn set_default_group_id(config: &mut ClientConfig) {
    if config.get("group.id").is_none() {
        config.set("group.id", "dataflow");
    }
}

/// Waits for a message or a non-transient error, such as the end of a partition.
fn next_message(consumer: &BaseConsumer) -> KafkaResult<BorrowedMessage<'_>> {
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

/// The time limit for a broker's answer.
const BROKER_TIMEOUT: Duration = Duration::from_secs(10);
