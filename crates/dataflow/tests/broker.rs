//! Tests of Kafka edge cases: transaction markers, retention, compression and unauthorized consumer
//! groups.
#![cfg(feature = "kafka")]

use std::error::Error;
use std::path::Path;
use std::sync::Mutex;

use crate::kafka_topics::{Topic, text};
use crate::outputs::read_until;
use chandy_lamport::{Directory, KeyGroups, savepoint};
use dataflow::rdkafka::config::RDKafkaLogLevel;
use dataflow::rdkafka::message::BorrowedMessage;
use dataflow::rdkafka::mocking::MockCluster;
use dataflow::rdkafka::producer::BaseProducer;
use dataflow::rdkafka::{ClientConfig, Offset};
use dataflow::{
    Continuous, KafkaOutput, KafkaTopic, Output, Poll, Program, Source, Stopper, TaskError,
};
use kafka_test_broker::{ApiKey, Fault};
use test_support::require;

type Text = fn(&BorrowedMessage<'_>) -> String;

fn follow(topic: &Topic) -> KafkaTopic<Text> {
    KafkaTopic::follow(&topic.config, &topic.name, text)
}

/// Reads all messages that are currently available.
fn read(source: &mut KafkaTopic<Text>) -> Result<Vec<String>, TaskError> {
    read_until(source, Poll::Idle)
}

fn reopen(topic: &Topic, cursor: &[u8]) -> KafkaTopic<Text> {
    let mut source = follow(topic);
    source.seek(cursor).unwrap();
    source
}

#[test]
fn deleted_transaction_marker_is_tolerated() {
    let topic = Topic::new(1);
    topic.transaction(&["a", "b", "c"]);
    let mut source = follow(&topic);
    assert_eq!(read(&mut source).unwrap(), ["a", "b", "c"]);
    // A cursor in the format without a topic name. Partition 0 is at offset 4 and has no end
    // offset.
    let cursor = [1, 0, 8, 0, 1];
    while !source.cursor().starts_with(&cursor[..4]) {
        assert_eq!(read(&mut source).unwrap(), [""; 0]);
    }
    // The cursor format of earlier releases.
    let old = [1, 0, 6, 0];
    topic.delete_before(0, Offset::Offset(4));
    for cursor in [&source.cursor()[..], &cursor, &old] {
        assert_eq!(read(&mut reopen(&topic, cursor)).unwrap(), [""; 0]);
    }
    topic.transaction(&["d"]);
    for cursor in [&source.cursor()[..], &cursor, &old] {
        assert_eq!(read(&mut reopen(&topic, cursor)).unwrap(), ["d"]);
    }
}

#[test]
fn deleted_unread_messages_fail_by_default() {
    let topic = Topic::new(1);
    topic.transaction(&["a"]);
    let mut source = follow(&topic);
    assert_eq!(read(&mut source).unwrap(), ["a"]);
    let cursor = source.cursor();
    topic.send([(0, "b"), (0, "c")]);
    topic.delete_before(0, Offset::Offset(3));
    let error = read(&mut reopen(&topic, &cursor)).expect_err("b is gone");
    let reason = error.source().map(ToString::to_string).unwrap_or_default();
    assert!(reason.contains("KafkaTopic::skip_deleted"), "{reason}");
    let mut source = reopen(&topic, &cursor).skip_deleted();
    assert_eq!(read(&mut source).unwrap(), ["c"]);
}

#[test]
fn a_cursor_of_another_topic_is_refused() {
    let topic = Topic::new(1);
    topic.transaction(&["a", "b", "c"]);
    let mut source = follow(&topic);
    assert_eq!(read(&mut source).unwrap(), ["a", "b", "c"]);
    let cursor = source.cursor();
    let error = KafkaTopic::follow(&topic.config, "other", text).seek(&cursor);
    assert!(
        format!("{error:?}").contains(&format!("offsets of topic {}", topic.name)),
        "{error:?}"
    );

    topic.transaction(&["d"]);
    for retained_from in [0, 2, 3] {
        topic.delete_before(0, Offset::Offset(retained_from));
        assert_eq!(read(&mut reopen(&topic, &cursor)).unwrap(), ["d"]);
    }

    // In the recreated topic, the offset of "c" holds a different message, the same text with a
    // later timestamp, or a transaction marker.
    for first in [&["x", "y", "z"][..], &["a", "b", "c"], &["x", "y"]] {
        let recreated = &topic;
        recreated.recreate(1, &[]);
        recreated.transaction(first);
        recreated.transaction(&["d", "e"]);
        let error = read(&mut reopen(recreated, &cursor).skip_deleted());
        assert!(format!("{error:?}").contains("other messages"), "{error:?}");
    }
}

/// A commit of 2,000 lines must complete with a producer queue of only two messages.
#[test]
fn a_commit_may_exceed_the_queue_of_the_producer() {
    let topic = Topic::new(1);
    let mut config = topic.config.clone();
    config
        .set("queue.buffering.max.messages", "2")
        .set("linger.ms", "0");
    let lines: Vec<_> = (0..2_000).map(|n| n.to_string()).collect();
    KafkaOutput::new(&config, &topic.name, 0)
        .write_at(0, (lines.join("\n") + "\n").as_bytes())
        .unwrap();
    let mut source = KafkaTopic::of(&topic.config, &topic.name, text as Text);
    assert_eq!(read_until(&mut source, Poll::Ended).unwrap(), lines);
}

#[test]
fn bounded_read_stops_at_end_offset() {
    let topic = Topic::new(1);
    topic.transaction(&["a", "b", "c"]);
    let text: Text = text;
    let mut bounded = KafkaTopic::of(&topic.config, &topic.name, text);
    let mut available_now = KafkaTopic::available_now(&topic.config, &topic.name, text);
    let mut first = Vec::new();
    assert_eq!(bounded.read(&mut first, 1).unwrap(), Poll::Emitted);
    topic.transaction(&["d"]);
    first.extend(read_until(&mut bounded, Poll::Ended).unwrap());
    assert_eq!(first, ["a", "b", "c"]);
    // A source created with `KafkaTopic::available_now` reads the new messages in its next run. A
    // source created with `KafkaTopic::of` does not.
    let lines = read_until(&mut available_now, Poll::Ended).unwrap();
    assert_eq!(lines, ["a", "b", "c", "d"]);
    topic.transaction(&["e"]);
    for (source, more) in [(&mut available_now, &["e"][..]), (&mut bounded, &[])] {
        let cursor = source.cursor();
        source.seek(&cursor).unwrap();
        let lines = read_until(source, Poll::Ended).unwrap();
        assert_eq!(lines, more);
    }
}

#[test]
fn damaged_batch_fails_the_read() {
    let topic = Topic::new(1);
    let broker = require!("test-broker", topic.broker());
    topic.send([(0, "paid 100")]);
    broker.set_faults(&[Fault::DamageFetches]);
    let mut source = KafkaTopic::of(&topic.config, &topic.name, text);
    let error = read_until(&mut source, Poll::Ended).unwrap_err();
    assert!(
        error.source().unwrap().to_string().contains("BadMessage"),
        "{error:?}"
    );
    broker.set_faults(&[]);
    assert_eq!(
        read(&mut reopen(&topic, &source.cursor())).unwrap(),
        ["paid 100"]
    );
}

#[test]
fn messages_are_readable_with_every_compression_codec() {
    for codec in ["none", "gzip", "snappy", "lz4", "zstd"] {
        let topic = Topic::new(1);
        let mut config = topic.config.clone();
        config.set("compression.type", codec).set("linger.ms", "50");
        let line = "a line that is long enough to be packed ".repeat(9);
        topic.send_with(&config.create().unwrap(), [(0, &line); 3]);
        // Read to the end, because the source may report that it is idle between batches.
        let mut source = KafkaTopic::of(&topic.config, &topic.name, text);
        let lines = read_until(&mut source, Poll::Ended);
        assert_eq!(
            lines.unwrap_or_else(|error| panic!("{codec}: {error:?}")),
            [&line[..]; 3]
        );
    }
}

/// Runs a job that copies `input` to `output` and prepends `prefix` to each line. Snapshots go to
/// `directory`.
fn copy(
    input: &Topic,
    output: &Topic,
    prefix: &'static str,
    directory: &Path,
    allows_expired: bool,
) -> Result<(), String> {
    let (from, to) = (input.config.clone(), output.config.clone());
    let (input, output) = (input.name.clone(), output.name.clone());
    let program = Program::new(KeyGroups::new(1).unwrap());
    let open = move |_| {
        let output = KafkaOutput::new(&to, &output, 0);
        if allows_expired {
            output.allow_expired()
        } else {
            output
        }
    };
    program
        .source("lines", 1, 64, move |_| {
            KafkaTopic::available_now(&from, &input, text)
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
    let (input, output, directory) = (Topic::new(1), Topic::new(1), tempfile::tempdir().unwrap());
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

    input.transaction(&["c"]);
    resume("b", &output, false).unwrap();
    let lines = || {
        read_until(
            &mut KafkaTopic::of(&output.config, &output.name, text as Text),
            Poll::Ended,
        )
        .unwrap()
    };
    assert_eq!(lines(), ["1a", "1b", "1c"]);

    output.delete_before(0, Offset::Offset(6));
    assert!(
        resume("b", &output, false)
            .unwrap_err()
            .contains("allow_expired")
    );
    resume("b", &output, true).unwrap();
    assert_eq!(lines().last().unwrap(), "1c");

    // The last snapshot holds that line, and nothing shows any more whether it was sent.
    output.delete_before(0, Offset::End);
    let restart = copy(&input, &output, "1", directory.path(), false);
    assert!(restart.unwrap_err().contains("allow_expired"));

    // Build an output that has the savepoint's length but different contents.
    output.recreate(1, &[]);
    KafkaOutput::new(&output.config, &output.name, 0)
        .write_at(0, b"2a\n2b\n")
        .unwrap();
    assert!(
        resume("b", &output, false)
            .unwrap_err()
            .contains("cannot roll back")
    );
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
    let topic = Topic::new(1);
    for (named, used, other) in [
        (Some("allowed"), "allowed", "dataflow"),
        (None, "dataflow", "allowed"),
    ] {
        let mut config = topic.config.clone();
        config.set("debug", "cgrp");
        config.set_log_level(RDKafkaLogLevel::Debug);
        if let Some(named) = named {
            config.set("group.id", named);
        }
        LOG_TEXT.lock().unwrap().clear();
        let text: Text = text;
        let mut source = KafkaTopic::follow(&config, &topic.name, text);
        let is_logged = |group: &str| {
            let logged = LOG_TEXT.lock().unwrap();
            logged.contains(&format!("Group \"{group}\""))
        };
        while !is_logged(used) {
            assert_eq!(read(&mut source).unwrap(), [""; 0]);
            assert!(!is_logged(other), "{other}");
        }
    }
}

/// The broker's ACLs may grant access to a topic but not to any consumer group.
#[test]
fn consumer_group_is_optional() {
    let topic = Topic::new(1);
    require!("test-broker", topic.broker()).set_faults(&[Fault::DenyGroups]);
    let producer: BaseProducer = topic.config.create().unwrap();
    let mut source = follow(&topic);
    for number in 0..50 {
        let line = number.to_string();
        topic.send_with(&producer, [(0, &line)]);
        assert_eq!(read_until(&mut source, Poll::Emitted).unwrap(), [line]);
    }
}

#[test]
fn reading_old_topic_length_does_not_fence_its_active_producer() {
    let topic = Topic::new(1);
    let mut old = KafkaOutput::new(&topic.config, &topic.name, 0);
    let new = KafkaOutput::new(&topic.config, "new", 0);
    old.write_at(0, b"a\n").unwrap();
    assert_eq!(
        new.length_at(&old.output_location().unwrap()).unwrap(),
        Some(2)
    );
    old.write_at(2, b"b\n").unwrap();
    assert_eq!(
        new.length_at(&format!("kafka:{}/7", topic.name)).unwrap(),
        None
    );
    assert!(new.length_at("lines/0").is_err());
}

#[test]
fn broker_that_cannot_commit_is_an_error() {
    let topic = Topic::new(1);
    require!("test-broker", topic.broker()).set_faults(&[Fault::Unsupported(ApiKey::EndTxn)]);
    let mut output = KafkaOutput::new(&topic.config, &topic.name, 0);
    let error = output.write_at(0, b"line\n").unwrap_err();
    assert!(error.to_string().contains("not supported"), "{error}");
}

/// librdkafka's mock, which users have in their own tests, has no controller and no topic settings.
#[test]
fn output_needs_no_admin_protocol() {
    let cluster = MockCluster::new(1).unwrap();
    cluster.create_topic("lines", 1, 1).unwrap();
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", cluster.bootstrap_servers());
    // The mock writes 0 as the checksum of a transaction marker.
    config.set("check.crcs", "false");
    let mut output = KafkaOutput::new(&config, "lines", 0);
    output.check_record(b"a\n").unwrap();
    output.write_at(0, b"a\n").unwrap();
    let mut source = KafkaTopic::of(&config, "lines", text);
    assert_eq!(read_until(&mut source, Poll::Ended).unwrap(), ["a"]);
}
