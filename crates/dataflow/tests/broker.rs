//! Tests of Kafka edge cases: transaction markers, retention, compression and unauthorized consumer
//! groups.
#![cfg(feature = "kafka")]

use std::error::Error;
use std::ffi::CString;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use crate::outputs::read_until;
use chandy_lamport::{Directory, KeyGroups, savepoint};
use dataflow::rdkafka::ClientConfig;
use dataflow::rdkafka::bindings::{
    rd_kafka_handle_mock_cluster, rd_kafka_mock_partition_delete_records,
};
use dataflow::rdkafka::config::RDKafkaLogLevel;
use dataflow::rdkafka::message::{BorrowedMessage, Message};
use dataflow::rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use dataflow::rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use dataflow::{
    Continuous, KafkaOutput, KafkaTopic, Output, Poll, Program, Source, Stopper, TaskError,
};

const TOPIC: &str = "lines";

type Text = fn(&BorrowedMessage<'_>) -> String;

/// A librdkafka mock broker, hosted by a dedicated client.
struct Broker {
    client: BaseProducer,
    config: ClientConfig,
}

impl Broker {
    fn new() -> Self {
        let mut config = ClientConfig::new();
        config.set("test.mock.num.brokers", "1");
        let client: BaseProducer = config.create().unwrap();
        let cluster = client.client().mock_cluster().expect("a broker");
        cluster.create_topic(TOPIC, 1, 1).unwrap();
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", cluster.bootstrap_servers());
        drop(cluster);
        Self { client, config }
    }

    /// Writes these messages as one transaction; its commit marker follows them.
    fn transaction(&self, texts: &[&str]) {
        let mut config = self.config.clone();
        config.set("transactional.id", "writer");
        let producer: BaseProducer = config.create().unwrap();
        let timeout = Duration::from_secs(30);
        producer.init_transactions(timeout).unwrap();
        producer.begin_transaction().unwrap();
        send(&producer, texts);
        producer.commit_transaction(timeout).unwrap();
    }

    /// Deletes all messages before an offset, as retention does.
    fn delete_before(&self, offset: i64) {
        let topic = CString::new(TOPIC).unwrap();
        // SAFETY: the client exists, and has a mock broker.
        let cluster = unsafe { rd_kafka_handle_mock_cluster(self.client.client().native_ptr()) };
        // SAFETY: the cluster lives as long as its client, and `topic` outlives the call.
        let error =
            unsafe { rd_kafka_mock_partition_delete_records(cluster, topic.as_ptr(), 0, offset) };
        assert_eq!(error, RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR);
    }

    fn follow(&self) -> KafkaTopic<Text> {
        KafkaTopic::follow(&self.config, TOPIC, text)
    }
}

fn send(producer: &BaseProducer, texts: &[&str]) {
    for text in texts {
        let record = BaseRecord::<(), _>::to(TOPIC).partition(0);
        producer.send(record.payload(*text)).unwrap();
    }
    producer.flush(Duration::from_secs(30)).unwrap();
}

fn text(message: &BorrowedMessage<'_>) -> String {
    String::from_utf8_lossy(message.payload().unwrap_or_default()).into_owned()
}

/// Reads all messages that are currently available.
fn read(topic: &mut KafkaTopic<Text>) -> Result<Vec<String>, TaskError> {
    read_until(topic, Poll::Idle)
}

fn reopen(broker: &Broker, cursor: &[u8]) -> KafkaTopic<Text> {
    let mut topic = broker.follow();
    topic.seek(cursor).unwrap();
    topic
}

#[test]
fn deleted_transaction_marker_is_tolerated() {
    let broker = Broker::new();
    broker.transaction(&["a", "b", "c"]);
    let mut topic = broker.follow();
    assert_eq!(read(&mut topic).unwrap(), ["a", "b", "c"]);
    // A cursor in the format without a topic name. Partition 0 is at offset 4 and has no end
    // offset.
    let cursor = [1, 0, 8, 0, 1];
    while !topic.cursor().starts_with(&cursor[..4]) {
        assert_eq!(read(&mut topic).unwrap(), [""; 0]);
    }
    // The cursor format of earlier releases.
    let old = [1, 0, 6, 0];
    broker.delete_before(4);
    for cursor in [&topic.cursor()[..], &cursor, &old] {
        assert_eq!(read(&mut reopen(&broker, cursor)).unwrap(), [""; 0]);
    }
    broker.transaction(&["d"]);
    for cursor in [&topic.cursor()[..], &cursor, &old] {
        assert_eq!(read(&mut reopen(&broker, cursor)).unwrap(), ["d"]);
    }
}

#[test]
fn deleted_unread_messages_fail_by_default() {
    let broker = Broker::new();
    broker.transaction(&["a"]);
    let mut topic = broker.follow();
    assert_eq!(read(&mut topic).unwrap(), ["a"]);
    let cursor = topic.cursor();
    send(&broker.config.create().unwrap(), &["b", "c"]);
    broker.delete_before(3);
    let error = read(&mut reopen(&broker, &cursor)).expect_err("b is gone");
    let reason = error.source().map(ToString::to_string).unwrap_or_default();
    assert!(reason.contains("KafkaTopic::skip_deleted"), "{reason}");
    let mut topic = reopen(&broker, &cursor).skip_deleted();
    assert_eq!(read(&mut topic).unwrap(), ["c"]);
}

#[test]
fn a_cursor_of_another_topic_is_refused() {
    let broker = Broker::new();
    broker.transaction(&["a", "b", "c"]);
    let mut topic = broker.follow();
    assert_eq!(read(&mut topic).unwrap(), ["a", "b", "c"]);
    let cursor = topic.cursor();
    let error = KafkaTopic::follow(&broker.config, "other", text).seek(&cursor);
    assert!(
        format!("{error:?}").contains("offsets of topic lines"),
        "{error:?}"
    );

    // In the recreated topic, the offset of "c" holds a different message, the same text with a
    // later timestamp, or a transaction marker.
    for first in [&["x", "y", "z"][..], &["a", "b", "c"], &["x", "y"]] {
        let recreated = Broker::new();
        recreated.transaction(first);
        recreated.transaction(&["d", "e"]);
        let error = read(&mut reopen(&recreated, &cursor).skip_deleted());
        assert!(format!("{error:?}").contains("other messages"), "{error:?}");
    }
    broker.transaction(&["d"]);
    for retained_from in [0, 2, 3] {
        broker.delete_before(retained_from);
        assert_eq!(read(&mut reopen(&broker, &cursor)).unwrap(), ["d"]);
    }
}

/// A commit of 2,000 lines must complete with a producer queue of only two messages.
#[test]
fn a_commit_may_exceed_the_queue_of_the_producer() {
    let broker = Broker::new();
    let mut config = broker.config.clone();
    config
        .set("queue.buffering.max.messages", "2")
        .set("linger.ms", "0");
    let lines: Vec<_> = (0..2_000).map(|n| n.to_string()).collect();
    KafkaOutput::new(&config, TOPIC, 0)
        .write_at(0, (lines.join("\n") + "\n").as_bytes())
        .unwrap();
    let mut topic = KafkaTopic::of(&broker.config, TOPIC, text as Text);
    assert_eq!(read_until(&mut topic, Poll::Ended).unwrap(), lines);
}

#[test]
fn bounded_read_stops_at_end_offset() {
    let broker = Broker::new();
    broker.transaction(&["a", "b", "c"]);
    let text: Text = text;
    let mut bounded = KafkaTopic::of(&broker.config, TOPIC, text);
    let mut available_now = KafkaTopic::available_now(&broker.config, TOPIC, text);
    let mut first = Vec::new();
    assert_eq!(bounded.read(&mut first, 1).unwrap(), Poll::Emitted);
    broker.transaction(&["d"]);
    first.extend(read_until(&mut bounded, Poll::Ended).unwrap());
    assert_eq!(first, ["a", "b", "c"]);
    // A source created with `KafkaTopic::available_now` reads the new messages in its next run. A
    // source created with `KafkaTopic::of` does not.
    let lines = read_until(&mut available_now, Poll::Ended).unwrap();
    assert_eq!(lines, ["a", "b", "c", "d"]);
    broker.transaction(&["e"]);
    for (topic, more) in [(&mut available_now, &["e"][..]), (&mut bounded, &[])] {
        let cursor = topic.cursor();
        topic.seek(&cursor).unwrap();
        let lines = read_until(topic, Poll::Ended).unwrap();
        assert_eq!(lines, more);
    }
}

#[test]
fn messages_are_readable_with_every_compression_codec() {
    for codec in ["none", "gzip", "snappy", "lz4", "zstd"] {
        let broker = Broker::new();
        let mut config = broker.config.clone();
        config.set("compression.type", codec).set("linger.ms", "50");
        let line = "a line that is long enough to be packed ".repeat(9);
        send(&config.create().unwrap(), &[&line, &line, &line]);
        // Read to the end, because the source may report that it is idle between batches.
        let mut topic = KafkaTopic::of(&broker.config, TOPIC, text);
        let lines = read_until(&mut topic, Poll::Ended);
        assert_eq!(
            lines.unwrap_or_else(|error| panic!("{codec}: {error:?}")),
            [&line[..]; 3]
        );
    }
}

/// Runs a job that copies `input` to `output` and prepends `prefix` to each line. Snapshots go to
/// `directory`.
fn copy(
    input: &Broker,
    output: &Broker,
    prefix: &'static str,
    directory: &Path,
    allows_expired: bool,
) -> Result<(), String> {
    let (from, to) = (input.config.clone(), output.config.clone());
    let program = Program::new(KeyGroups::new(1).unwrap());
    let open = move |_| {
        let output = KafkaOutput::new(&to, TOPIC, 0);
        if allows_expired {
            output.allow_expired()
        } else {
            output
        }
    };
    program
        .source("lines", 1, 64, move |_| {
            KafkaTopic::available_now(&from, TOPIC, text)
        })
        .sink(open, move |line: &String, bytes| {
            bytes.extend(format!("{prefix}{line}\n").bytes());
        });
    let result = Continuous::new().run(
        &program.job(),
        Directory::open(directory).unwrap(),
        &Stopper::default(),
    );
    result.map(drop).map_err(|error| format!("{error:?}"))
}

#[test]
fn rollback_that_would_break_exactly_once_output_is_refused() {
    let (input, output, directory) = (Broker::new(), Broker::new(), tempfile::tempdir().unwrap());
    let storage = || Directory::open(directory.path()).unwrap();
    for line in ["a", "b"] {
        input.transaction(&[line]);
        copy(&input, &output, "1", directory.path(), false).unwrap();
        savepoint::create(&mut storage(), line).unwrap();
    }
    let resume = |name, output, allows_expired| {
        savepoint::restore(&mut storage(), name).unwrap();
        copy(&input, output, "1", directory.path(), allows_expired)
    };
    assert!(
        resume("a", &output, false)
            .unwrap_err()
            .contains("cannot roll back")
    );

    // Build an output that has the savepoint's length but different contents.
    let other = Broker::new();
    copy(
        &input,
        &other,
        "2",
        tempfile::tempdir().unwrap().path(),
        false,
    )
    .unwrap();
    assert!(
        resume("b", &other, false)
            .unwrap_err()
            .contains("cannot roll back")
    );

    input.transaction(&["c"]);
    resume("b", &output, false).unwrap();
    let lines = || {
        read_until(
            &mut KafkaTopic::of(&output.config, TOPIC, text as Text),
            Poll::Ended,
        )
        .unwrap()
    };
    assert_eq!(lines(), ["1a", "1b", "1c"]);

    output.delete_before(6);
    assert!(
        resume("b", &output, false)
            .unwrap_err()
            .contains("allow_expired")
    );
    resume("b", &output, true).unwrap();
    assert_eq!(lines().last().unwrap(), "1c");
}

/// Collects the log messages of librdkafka.
struct LogCollector;

static LOG_TEXT: Mutex<String> = Mutex::new(String::new());

impl log::Log for LogCollector {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        *LOG_TEXT.lock().unwrap() += &format!("{}\n", record.args());
    }

    fn flush(&self) {}
}

/// The configured group may be the only one that the brokers' ACLs permit.
#[test]
fn configured_consumer_group_is_used() {
    log::set_logger(&LogCollector).unwrap();
    log::set_max_level(log::LevelFilter::Debug);
    let broker = Broker::new();
    for (named, used, other) in [
        (Some("allowed"), "allowed", "dataflow"),
        (None, "dataflow", "allowed"),
    ] {
        let mut config = broker.config.clone();
        config.set("debug", "cgrp");
        config.set_log_level(RDKafkaLogLevel::Debug);
        if let Some(named) = named {
            config.set("group.id", named);
        }
        LOG_TEXT.lock().unwrap().clear();
        let text: Text = text;
        let mut topic = KafkaTopic::follow(&config, TOPIC, text);
        let is_logged = |group: &str| {
            let logged = LOG_TEXT.lock().unwrap();
            logged.contains(&format!("Group \"{group}\""))
        };
        while !is_logged(used) {
            assert_eq!(read(&mut topic).unwrap(), [""; 0]);
            assert!(!is_logged(other), "{other}");
        }
    }
}

/// The broker's ACLs may grant access to a topic but not to any consumer group.
#[test]
fn consumer_group_is_optional() {
    let broker = Broker::new();
    let refused = [RDKafkaRespErr::RD_KAFKA_RESP_ERR_GROUP_AUTHORIZATION_FAILED; 200];
    let cluster = broker.client.client().mock_cluster().expect("a broker");
    cluster.request_errors(RDKafkaApiKey::FindCoordinator, &refused);
    let producer: BaseProducer = broker.config.create().unwrap();
    let mut topic = broker.follow();
    for number in 0..50 {
        let line = number.to_string();
        send(&producer, &[&line]);
        assert_eq!(read_until(&mut topic, Poll::Emitted).unwrap(), [line]);
    }
}

#[test]
fn reading_old_topic_length_does_not_fence_its_active_producer() {
    let broker = Broker::new();
    let mut old = KafkaOutput::new(&broker.config, TOPIC, 0);
    let new = KafkaOutput::new(&broker.config, "new", 0);
    old.write_at(0, b"a\n").unwrap();
    assert_eq!(
        new.length_at(&old.output_location().unwrap()).unwrap(),
        Some(2)
    );
    old.write_at(2, b"b\n").unwrap();
    assert_eq!(new.length_at("kafka:lines/7").unwrap(), None);
    assert!(new.length_at("lines/0").is_err());
}

#[test]
fn broker_that_cannot_commit_is_an_error() {
    let broker = Broker::new();
    let cluster = broker.client.client().mock_cluster().expect("a broker");
    cluster
        .apiversion(RDKafkaApiKey::EndTxn, None, None)
        .unwrap();
    let mut output = KafkaOutput::new(&broker.config, TOPIC, 0);
    let error = output.write_at(0, b"line\n").unwrap_err();
    assert!(error.to_string().contains("not supported"), "{error}");
}
