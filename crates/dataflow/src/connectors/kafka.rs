//! Kafka connectors.

mod cursor;
mod destination;
mod events;
mod identity;
mod lag;
mod message;
mod output;
mod output_end;
mod probe;
mod producer;
mod reader;
mod retry;
mod sink;
mod source;
mod topic;

pub use message::KafkaMessage;
pub use output::KafkaOutput;
pub use sink::KafkaSink;
pub use source::{KafkaPartition, KafkaSource, KafkaStart};
pub use topic::KafkaTopic;

use std::collections::BTreeSet;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rdkafka::ClientConfig;
use rdkafka::error::{KafkaError, KafkaResult};
use rdkafka::message::BorrowedMessage;

use events::Reader;
use retry::is_temporary;

/// Adds the settings that each consumer of messages needs.
fn configure_consumer(config: &mut ClientConfig) {
    // librdkafka requires a group although none is joined. A configured ID takes precedence,
    // because the broker's ACLs may permit no other.
    set_default(config, "group.id", "dataflow");
    // Unlike Java's client, librdkafka ignores the checksums of batches by default.
    set_default(config, "check.crcs", "true");
}

fn set_default(config: &mut ClientConfig, name: &str, value: impl Into<String>) {
    if config.get(name).is_none() {
        config.set(name, value);
    }
}

/// Warns once if a setting has another value than the `harmless` ones. It is not refused, because
/// programs share one configuration between these connectors and their own clients.
fn warn_if_unused(config: &ClientConfig, name: &str, harmless: &[&str], remedy: &str) {
    static LOGGED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let Some(value) = config.get(name).filter(|value| !harmless.contains(value)) else {
        return;
    };
    let text = format!("a Kafka connector does not use {name}={value}. {remedy}");
    let mut logged = LOGGED.lock();
    if logged.insert(text.clone()) {
        log::warn!("{text}");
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

/// Closes a client on another thread when it is dropped. Closing waits for the answers to open
/// requests, for ever if the broker is silent, and that must not keep a job from stopping.
struct Closer<T: Send + Sync + 'static>(Option<Arc<T>>);

impl<T: Send + Sync + 'static> Drop for Closer<T> {
    fn drop(&mut self) {
        let client = self.0.take();
        call_within(CLOSE_TIMEOUT, move || drop(client));
    }
}

/// How long a task that ends waits for its last commit of offsets.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The time limit for a broker's answer.
const BROKER_TIMEOUT: Duration = Duration::from_secs(10);
