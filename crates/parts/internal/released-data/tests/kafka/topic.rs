//! The only topic of a test broker.

use std::time::Duration;

use dataflow::rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use dataflow::rdkafka::client::DefaultClientContext;
use dataflow::rdkafka::consumer::{BaseConsumer, CommitMode, Consumer};
use dataflow::rdkafka::error::KafkaError;
use dataflow::rdkafka::message::{BorrowedMessage, Header, OwnedHeaders};
use dataflow::rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use dataflow::rdkafka::{ClientConfig, Offset, TopicPartitionList};
use futures_executor::block_on;
use kafka_test_broker::Broker;
use serde::Deserialize;

pub(super) const TOPIC: &str = "numbers";
/// This only ends a test that hangs.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Deserialize)]
pub(super) struct StoredMessage {
    pub(super) partition: i32,
    pub(super) timestamp: i64,
    pub(super) key: Option<String>,
    pub(super) value: String,
    pub(super) headers: Vec<StoredHeader>,
}

#[derive(Deserialize)]
pub(super) struct StoredHeader {
    name: String,
    value: Vec<u8>,
}

/// What a consumer group has committed for partition 0.
#[derive(Deserialize)]
pub(super) struct GroupOffset {
    offset: i64,
    metadata: String,
}

pub(super) struct Topic {
    pub(super) config: ClientConfig,
    _broker: Broker,
}

impl Topic {
    pub(super) fn new(partitions: i32) -> Self {
        let broker = Broker::start().unwrap();
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", broker.address().to_string());
        let admin: AdminClient<DefaultClientContext> = config.create().unwrap();
        let topic = NewTopic::new(TOPIC, partitions, TopicReplication::Fixed(1));
        let results = block_on(admin.create_topics([&topic], &AdminOptions::new()));
        results.unwrap().remove(0).unwrap();
        Self {
            config,
            _broker: broker,
        }
    }

    pub(super) fn send(&self, messages: &[StoredMessage]) {
        let producer: BaseProducer = self.config.create().unwrap();
        for message in messages {
            let mut headers = OwnedHeaders::new();
            for header in &message.headers {
                headers = headers.insert(Header {
                    key: &header.name,
                    value: Some(&header.value),
                });
            }
            let mut record = BaseRecord::to(TOPIC)
                .partition(message.partition)
                .timestamp(message.timestamp)
                .payload(&message.value)
                .headers(headers);
            record.key = message.key.as_ref();
            producer.send(record).unwrap();
        }
        producer.flush(TIMEOUT).unwrap();
    }

    pub(super) fn commit(&self, group: &str, committed: &GroupOffset) {
        let mut offsets = TopicPartitionList::new();
        let mut partition = offsets.add_partition(TOPIC, 0);
        let offset = Offset::Offset(committed.offset);
        partition.set_offset(offset).unwrap();
        partition.set_metadata(&committed.metadata);
        let consumer = self.consumer(group);
        consumer.commit(&offsets, CommitMode::Sync).unwrap();
    }

    /// Returns the committed messages of partition 0.
    pub(super) fn read<T>(&self, decode: impl Fn(&BorrowedMessage<'_>) -> T) -> Vec<T> {
        let mut start = TopicPartitionList::new();
        let added = start.add_partition_offset(TOPIC, 0, Offset::Beginning);
        added.unwrap();
        let consumer = self.consumer("reader");
        consumer.assign(&start).unwrap();
        let mut messages = Vec::new();
        loop {
            match consumer.poll(TIMEOUT).expect("the broker answers") {
                Ok(message) => messages.push(decode(&message)),
                Err(KafkaError::PartitionEOF(_)) => return messages,
                Err(error) => panic!("{error}"),
            }
        }
    }

    fn consumer(&self, group: &str) -> BaseConsumer {
        let mut config = self.config.clone();
        config
            .set("group.id", group)
            .set("isolation.level", "read_committed")
            .set("enable.auto.commit", "false")
            .set("enable.partition.eof", "true");
        config.create().unwrap()
    }
}
