//! Kafka: topics as sources, and partitions as outputs.

mod output;
mod topic;

pub use output::KafkaOutput;
pub use topic::KafkaTopic;

use std::time::Duration;

use rdkafka::ClientConfig;

/// A consumer needs the name of a group, although it does not join one. A name in `config` is kept,
/// as the brokers' rules may permit no other.
fn use_group(config: &mut ClientConfig) {
    if config.get("group.id").is_none() {
        config.set("group.id", "dataflow");
    }
}

/// The time limit for a broker's answer.
const BROKER_TIMEOUT: Duration = Duration::from_secs(10);
