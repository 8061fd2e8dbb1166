//! The connectors on the three brokers of `.ci/with-kafka`. These tests stop brokers, so they must
//! run one at a time.
#![cfg(feature = "kafka")]

mod chaos;

use std::process::Command;
use std::{env, thread};

use dataflow::rdkafka::Offset;
use dataflow::rdkafka::error::RDKafkaErrorCode;
use dataflow::rdkafka::producer::{BaseRecord, Producer};
use dataflow::{
    KafkaMessage, KafkaOutput, KafkaSink, KafkaTopic, Output, Poll, Sink, Source, TaskError,
};
use test_support::require;

use crate::kafka_sink::{job, run, snapshots, write_largest_message};
use crate::kafka_topics::{TIMEOUT, Topic, number, text};
use crate::outputs::read_until;

/// Calls `.ci/with-kafka` for the running cluster, and returns its output.
fn with_kafka(arguments: &str) -> String {
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../.ci/with-kafka"));
    let output = command.args(arguments.split_whitespace()).output().unwrap();
    assert!(output.status.success(), "{arguments}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs one of Kafka's own tools.
fn tool(class: &str, arguments: &str) -> String {
    let brokers = env::var("SOFTMETAL_KAFKA_BROKERS").unwrap();
    with_kafka(&format!(
        "--java {class} --bootstrap-server {brokers} {arguments}"
    ))
}

fn directory() -> Result<String, &'static str> {
    env::var("SOFTMETAL_KAFKA").map_err(|_| "run the test with .ci/with-kafka")
}

/// A broker that is away until this is dropped.
struct Away(u64);

impl Away {
    /// `how` is `--stop` or `--kill`.
    fn new(how: &str, broker: u64) -> Self {
        with_kafka(&format!("{how} {broker}"));
        Self(broker)
    }
}

impl Drop for Away {
    fn drop(&mut self) {
        with_kafka(&format!("--start {}", self.0));
    }
}

type EncodeFn = fn(&str) -> Vec<u8>;

/// Returns an output of each kind with a topic of its own, and how it encodes a text.
fn both_outputs(topic: &Topic) -> [(Topic, Box<dyn Output>, EncodeFn); 2] {
    fn message(text: &str) -> Vec<u8> {
        let mut bytes = Vec::new();
        let sink = KafkaSink::new(&Default::default(), "", "", KafkaMessage::clone);
        sink.encode(&KafkaMessage::new(text), &mut bytes);
        bytes
    }
    let [lines, messages] = [(); 2].map(|()| topic.sibling(1, &[]));
    let of_lines = Box::new(KafkaOutput::new(&lines.config, &lines.name, 0));
    let sink = KafkaSink::new(
        &messages.config,
        &messages.name,
        "test",
        KafkaMessage::clone,
    );
    [
        (lines, of_lines, |text| format!("{text}\n").into_bytes()),
        (messages, sink.open(0), message),
    ]
}

#[test]
#[ignore = "long test"]
fn long_outputs_continue_while_any_one_broker_stays_away() {
    require!("apache-kafka", directory());
    let mut outputs = both_outputs(&Topic::new(1));
    for broker in 0..=3 {
        let _away = (broker > 0).then(|| Away::new("--kill", broker));
        for (topic, output, encode) in &mut outputs {
            let record = encode(&broker.to_string());
            output
                .write_at(broker * record.len() as u64, &record)
                .unwrap();
            assert_eq!(
                topic.texts(),
                Vec::from_iter((0..=broker).map(|it| it.to_string()))
            );
        }
    }
}

#[test]
#[ignore = "long test"]
fn long_largest_message_fits_a_segment_and_the_compression_of_the_broker() {
    require!("apache-kafka", directory());
    let mut topic = Topic::new(1);
    topic.config.set("message.max.bytes", "5000000");
    for compression in ["gzip", "lz4", "snappy", "zstd"] {
        let settings = [
            ("max.message.bytes", "900000"),
            ("compression.type", compression),
        ];
        write_largest_message(&topic.sibling(1, &settings));
    }
    let settings = [
        ("max.message.bytes", "5000000"),
        ("segment.bytes", "1048576"),
    ];
    write_largest_message(&topic.sibling(1, &settings));
}

/// `MicroBatch` opens its source in each batch, and tries again only after an outage.
#[test]
#[ignore = "long test"]
fn long_partition_without_a_leader_is_an_outage() {
    require!("apache-kafka", directory());
    let topic = Topic::at(Topic::new(1).config.clone(), None);
    let arguments = format!("--create --topic {} --replica-assignment 1,2", topic.name);
    tool("org.apache.kafka.tools.TopicCommand", &arguments);
    let _away = Away::new("--stop", 2);
    let result = KafkaTopic::of(&topic.config, &topic.name, text).read(&mut Vec::new(), 1);
    let Err(TaskError::Io { source, .. }) = result else {
        panic!("{result:?}");
    };
    assert_eq!(source.kind(), std::io::ErrorKind::NotConnected, "{source}");
}

#[test]
#[ignore = "long test"]
fn long_quiet_outputs_outlast_their_producers_and_offsets() {
    require!("apache-kafka", directory());
    let mut outputs = both_outputs(&Topic::new(1));
    for (_, output, encode) in &mut outputs {
        output.write_at(0, &encode("a")).unwrap();
    }
    let topic = &outputs[1].0;
    let group = format!("test-{}-0", topic.name);
    let length = |topic: &Topic| topic.committed(&group, 1)[0];
    assert_ne!(length(topic), Offset::Invalid);
    while length(topic) != Offset::Invalid {}
    for (topic, output, encode) in &mut outputs {
        output.check_record(&encode("b")).unwrap();
        if group.contains(&topic.name) {
            // A restart from here on can tell whether the record was sent.
            assert_eq!(
                length(topic),
                Offset::Offset(encode("a").len().try_into().unwrap())
            );
        }
        output
            .write_at(encode("a").len() as u64, &encode("b"))
            .unwrap();
        assert_eq!(topic.texts(), ["a", "b"]);
    }
}

/// One transaction can carry 4 MB, and the only snapshot has 40 MB.
#[test]
#[ignore = "long test"]
fn long_backlog_under_a_quota_is_delivered_once() {
    require!("apache-kafka", directory());
    let mut topic = Topic::new(1);
    let quota = "--alter --add-config producer_byte_rate=1000000 --entity-type clients";
    tool(
        "org.apache.kafka.tools.ConfigCommand",
        &format!("{quota} --entity-name {}", topic.name),
    );
    topic
        .config
        .set("client.id", &topic.name)
        .set("transaction.timeout.ms", "4000");
    let text = |n: &u64| format!("{n:10000}");
    let [lines, messages] = [(); 2].map(|()| topic.sibling(1, &[]));
    let (config, name) = (lines.config.clone(), lines.name.clone());
    let open = move |_| KafkaOutput::new(&config, &name, 0);
    let of_lines = job(4_000, |numbers| {
        numbers.sink(open, move |n, line| line.extend((text(n) + "\n").bytes()));
    });
    let message = move |n: &u64| KafkaMessage::new(text(n));
    let sink = KafkaSink::new(&messages.config, &messages.name, "test", message);
    let of_messages = job(4_000, |numbers| numbers.write_to(sink));
    for (job, topic) in [(of_lines, lines), (of_messages, messages)] {
        run(&job, &snapshots()).unwrap();
        assert!(topic.texts() == Vec::from_iter((0..4_000).map(|n| text(&n))));
    }
}

#[test]
#[ignore = "long test"]
fn long_followers_and_the_new_group_protocol_lose_and_repeat_nothing() {
    require!("apache-kafka", directory());
    let mut topic = Topic::new(1);
    topic.config.set("group.protocol", "consumer");
    let mut copy = topic.sibling(1, &[]);
    for round in 0..9 {
        let rack = format!("rack-{}", round % 3 + 1);
        topic.config.set("client.rack", &rack);
        topic.send_numbers(round..round + 1, 1);
        let mut source = KafkaTopic::of(&topic.config, &topic.name, number);
        assert_eq!(
            read_until(&mut source, Poll::Ended).unwrap(),
            Vec::from_iter(0..=round)
        );
        copy.config.set("client.rack", &rack);
        let mut output = KafkaOutput::new(&copy.config, &copy.name, 0);
        output.truncate(2 * round).unwrap();
        output.write_at(2 * round, b"a\n").unwrap();
    }
    copy.config.remove("client.rack");
    assert_eq!(copy.texts(), ["a"; 9]);
    crate::kafka_sink::check_example(&topic.sibling(3, &[]));
}

#[test]
#[ignore = "long test"]
fn long_bounded_source_ends_and_resumes_in_a_compacted_topic() {
    require!("apache-kafka", directory());
    let settings = [
        ("cleanup.policy", "compact"),
        ("delete.retention.ms", "0"),
        ("max.compaction.lag.ms", "100"),
        ("min.cleanable.dirty.ratio", "0"),
    ];
    let topic = Topic::with_settings(1, &settings);
    let producer = topic.begin(&[]);
    let send = |key: &str, value: Option<&str>| {
        let mut record = BaseRecord::<str, str>::to(&topic.name).key(key);
        record.payload = value;
        producer.send(record).unwrap();
        producer.commit_transaction(TIMEOUT).unwrap();
        producer.begin_transaction().unwrap();
    };
    send("kept", Some("a"));
    send("replaced", Some("b"));
    let new_source = || KafkaTopic::available_now(&topic.config, &topic.name, text);
    let mut early = new_source();
    assert_eq!(read_until(&mut early, Poll::Ended).unwrap(), ["a", "b"]);
    let mut bounded = KafkaTopic::of(&topic.config, &topic.name, text);
    bounded.read(&mut Vec::new(), 1).unwrap();
    // Only a later segment lets the cleaner remove a message.
    while topic.texts().contains(&"b".to_owned()) {
        send("replaced", Some("c"));
    }
    bounded.seek(&bounded.cursor()).unwrap();
    assert_eq!(read_until(&mut bounded, Poll::Ended).unwrap(), [""; 0]);
    let mut resumed = new_source();
    resumed.seek(&early.cursor()).unwrap();
    let later = read_until(&mut resumed, Poll::Ended).unwrap();
    assert!(
        !later.is_empty() && later.iter().all(|it| it == "c"),
        "{later:?}"
    );
}

#[test]
#[ignore = "long test"]
fn long_topic_that_is_recreated_under_a_running_source_is_refused() {
    require!("apache-kafka", directory());
    // The client may or may not see the time without the topic.
    for _ in 0..5 {
        let topic = Topic::new(1);
        topic.send([(0, "old")]);
        let mut config = topic.config.clone();
        // No listing reveals the change.
        config.set("topic.metadata.refresh.interval.ms", "600000");
        config.set("fetch.error.backoff.ms", "3000");
        let mut source = KafkaTopic::follow(&config, &topic.name, text);
        assert_eq!(read_until(&mut source, Poll::Emitted).unwrap(), ["old"]);
        topic.recreate(1, &[]);
        topic.send([(0, "skipped"), (0, "new")]);
        let mut read = Vec::new();
        let error = loop {
            if let Err(error) = source.read(&mut read, 1) {
                break format!("{error:?}");
            }
            assert_eq!(read, [""; 0]);
            thread::yield_now();
        };
        let unknown = format!("{:?}", RDKafkaErrorCode::UnknownPartition);
        assert!(
            error.contains("recreated") || error.contains(&unknown),
            "{error}"
        );
    }
}

#[cfg(feature = "kafka-tls")]
#[test]
#[ignore = "long test"]
fn long_example_runs_with_scram_over_tls_and_the_rights_of_the_manual() {
    use crate::kafka_sink::example;
    use crate::kafka_source::while_running;

    let directory = require!("apache-kafka", directory());
    let input = Topic::new(2);
    let output = input.sibling(2, &[("max.message.bytes", "2000")]);
    let mut config = input.config.clone();
    config
        .set(
            "bootstrap.servers",
            env::var("SOFTMETAL_KAFKA_SECURE_BROKERS").unwrap(),
        )
        .set("security.protocol", "SASL_SSL")
        .set("ssl.ca.location", format!("{directory}/certificate.pem"))
        .set("sasl.mechanism", "SCRAM-SHA-512")
        .set("sasl.username", "job")
        .set("sasl.password", "secret");
    let job = example::job(&config, &input.name, &output.name, 2);
    let refusal = run(&job, &snapshots()).unwrap_err();
    assert!(refusal.contains("AuthorizationFailed"), "{refusal}");
    let tasks = format!("--resource-pattern-type prefixed counts-{}-", output.name);
    let (pattern, tasks) = tasks.rsplit_once(' ').unwrap();
    for right in [
        format!(
            "--operation Read --topic {} --topic {} --group counts",
            input.name, output.name
        ),
        format!(
            "--operation Write --operation DescribeConfigs --topic {}",
            output.name
        ),
        format!("--operation Write {pattern} --transactional-id {tasks}"),
        format!("--operation Read {pattern} --group {tasks}"),
    ] {
        let grant = format!("--add --allow-principal User:job {right}");
        tool("org.apache.kafka.tools.AclCommand", &grant);
    }
    let snapshots = snapshots();
    for round in 1..=2 {
        while_running(&job, &snapshots, || {
            input.send_numbers(0..2, 2);
            while output.texts().len() < 2 * round {}
        });
    }
    assert_eq!(output.texts(), ["1", "2", "3", "4"]);
}
