//! Snapshots of Kafka's connectors. They continue on a new broker, which gets the messages and the
//! offsets that the old one had.
#![cfg(feature = "kafka")]

mod topic;

use std::path::Path;

use chandy_lamport::KeyGroups;
use dataflow::rdkafka::message::{BorrowedMessage, Message};
use dataflow::{
    FileOutput, Job, KafkaMessage, KafkaOutput, KafkaSink, KafkaSource, Program, Stream,
};
use serde::Deserialize;

use crate::archive::{sorted, unpack};
use crate::numbers::{job, lines, resume, write_line};
use topic::{GroupOffset, StoredMessage, TOPIC, Topic};

const ARCHIVE: &str = "d621f630/kafka.tar.xz";
/// The group in which the sink's only task records its commits.
const SINK_GROUP: &str = "shop-numbers-0";

/// What the broker had after the numbers 0 to 9. The snapshot holds 10 to 19, which it never got.
#[derive(Deserialize)]
struct BrokerContents {
    messages: Vec<StoredMessage>,
    group_offset: Option<GroupOffset>,
}

#[test]
fn sink_sends_pending_messages_once() {
    let data = unpack(ARCHIVE, &["sink"]);
    let broker: BrokerContents = serde_json::from_slice(&data.bytes("sink/broker.json")).unwrap();
    let topic = Topic::new(1);
    topic.send(&broker.messages);
    topic.commit(SINK_GROUP, &broker.group_offset.unwrap());
    let job = job(20..30, |numbers| send_messages(numbers, &topic));
    resume(&job, &data.path("sink/snapshots"));
    let messages = topic.read(KafkaMessage::copy_of);
    assert_eq!(messages, Vec::from_iter((0..30).map(message)));
}

#[test]
fn output_sends_pending_lines_once() {
    let data = unpack(ARCHIVE, &["lines"]);
    let broker: BrokerContents = serde_json::from_slice(&data.bytes("lines/broker.json")).unwrap();
    let topic = Topic::new(1);
    topic.send(&broker.messages);
    let job = job(20..30, |numbers| send_lines(numbers, &topic));
    resume(&job, &data.path("lines/snapshots"));
    assert_eq!(topic.read(number_in), Vec::from_iter(0..30));
}

/// The source had read the numbers 0 to 19 from two partitions.
#[test]
fn source_continues_in_each_partition() {
    let data = unpack(ARCHIVE, &["source"]);
    let _entered = data.enter();
    let topic = Topic::new(2);
    topic.send(&Vec::from_iter((0..30).map(input_message)));
    resume(&copy_to_file(&topic), Path::new("source/snapshots"));
    let expected = sorted(lines(0..30).lines().map(str::to_owned));
    assert_eq!(data.sorted_lines("source/numbers"), expected);
}

fn message(number: u64) -> KafkaMessage {
    KafkaMessage::new(number.to_string())
        .with_key(format!("key {}", number % 3))
        .with_header("unit", "pieces")
}

fn send_messages(numbers: Stream<u64>, topic: &Topic) {
    let encode = |number: &u64| message(*number);
    numbers.write_to(KafkaSink::new(&topic.config, TOPIC, "shop", encode));
}

fn send_lines(numbers: Stream<u64>, topic: &Topic) {
    let config = topic.config.clone();
    numbers.sink(move |_| KafkaOutput::new(&config, TOPIC, 0), write_line);
}

/// A cursor has a checksum of the last message that was read, which covers its timestamp.
fn input_message(number: i32) -> StoredMessage {
    StoredMessage {
        partition: number % 2,
        timestamp: 1_700_000_000_000 + i64::from(number),
        key: None,
        value: number.to_string(),
        headers: Vec::new(),
    }
}

fn copy_to_file(topic: &Topic) -> Job {
    let source = KafkaSource::available_now(&topic.config, TOPIC, number_in);
    let program = Program::new(KeyGroups::new(16).unwrap());
    program
        .split_source("numbers", 2, 4, source)
        .map(|number| {
            assert!(number >= 20, "the job began again");
            number
        })
        .rebalance("write", 1)
        .sink(|_| FileOutput::new(Path::new("source/numbers")), write_line);
    program.job()
}

fn number_in(message: &BorrowedMessage<'_>) -> u64 {
    let text = str::from_utf8(message.payload().unwrap()).unwrap();
    text.parse().unwrap()
}
