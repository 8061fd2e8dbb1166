//! The Kafka sinks: messages, limits, aborts and fencing.
#![cfg(feature = "kafka")]

#[path = "../examples/kafka_counts.rs"]
#[expect(dead_code, reason = "the test does not call `main`")]
pub(crate) mod example;

use std::io;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use chandy_lamport::{Directory, KeyGroups, savepoint};
use dataflow::rdkafka::Offset;
use dataflow::rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use dataflow::{
    Continuous, Generator, Job, KafkaMessage, KafkaOutput, KafkaSink, Output, Program, Sink,
    Stopper, Stream,
};
use kafka_test_broker::{ApiKey, Fault, ResponseError};
use tempfile::TempDir;
use test_support::require;

use crate::kafka_source::{StopOnDrop, while_running};
use crate::kafka_topics::{TIMEOUT, Topic};
use crate::outputs::sorted;

type Messages = KafkaSink<fn(&KafkaMessage) -> KafkaMessage>;

fn sink(topic: &Topic) -> Messages {
    KafkaSink::new(&topic.config, &topic.name, "test", KafkaMessage::clone)
}

/// Builds a job from the numbers before `end`.
pub(crate) fn job(end: u64, finish: impl FnOnce(Stream<u64>)) -> Job {
    let program = Program::new(KeyGroups::new(16).unwrap());
    finish(program.source("numbers", 1, 8, move |_| Generator::new(0, 1, end, |n| n)));
    program.job()
}

fn numbers_job(end: u64, tasks: u32, sink: Messages) -> Job {
    job(end, |numbers| {
        numbers
            .map(|n| KafkaMessage::new(n.to_string()))
            .rebalance("out", tasks)
            .write_to(sink);
    })
}

fn numbers(end: u64) -> Vec<String> {
    sorted((0..end).map(|n| n.to_string()))
}

fn contents(topic: &Topic) -> Vec<String> {
    sorted(topic.texts().into_iter())
}

/// Takes only the final snapshot, so that a run has one commit.
pub(crate) fn run(job: &Job, snapshots: &TempDir) -> Result<(), String> {
    let runtime = Continuous {
        interval: Duration::from_secs(3_600),
        ..Continuous::new()
    };
    let result = runtime.run(
        job,
        Directory::open(snapshots.path()).unwrap(),
        &Stopper::default(),
    );
    result.map(drop).map_err(|error| format!("{error:?}"))
}

pub(crate) fn snapshots() -> TempDir {
    tempfile::tempdir().unwrap()
}

#[track_caller]
fn assert_fails(result: Result<(), impl std::fmt::Debug>, expected: &str) {
    let text = format!("{:?}", result.unwrap_err());
    assert!(text.contains(expected), "{text}");
}

#[test]
fn each_record_is_one_message_with_its_key_and_headers() {
    let message = |n: u64| {
        let mut message = KafkaMessage::new([b'\n', 0, 0xff, b'\n'].repeat(n.try_into().unwrap()))
            .with_key([(n % 10).try_into().unwrap()])
            .with_header("n", n.to_be_bytes());
        message.headers.push(("n".into(), None));
        message.value.take_if(|_| n == 7);
        message
    };
    let topic = Topic::with_settings(3, &[("cleanup.policy", "compact")]);
    run(
        &job(100, |numbers| numbers.map(message).write_to(sink(&topic))),
        &snapshots(),
    )
    .unwrap();
    let received = topic.messages("read_committed");
    assert_eq!(received.len(), 100);
    for key in 0..10 {
        let own = received
            .iter()
            .filter(|(_, sent)| sent.key == message(key).key);
        let (mut partitions, messages): (Vec<_>, Vec<_>) = own.cloned().unzip();
        assert_eq!(
            messages,
            Vec::from_iter((key..100).step_by(10).map(message))
        );
        partitions.dedup();
        assert_eq!(partitions.len(), 1);
    }
    assert!(
        received
            .iter()
            .any(|(partition, _)| *partition != received[0].0)
    );
}

#[test]
fn limits_are_checked_before_the_snapshot() {
    let cases = [
        (
            None,
            KafkaMessage::new(vec![0; 2 << 20]).with_key("k"),
            "is 1000000",
        ),
        (
            Some(("max.message.bytes", "2000")),
            KafkaMessage::new([0; 1_950]),
            "is 2000",
        ),
        (
            Some(("cleanup.policy", "compact")),
            KafkaMessage::new(""),
            "no key",
        ),
    ];
    for (setting, bad, expected) in cases {
        let (topic, snapshots) = (Topic::with_settings(1, setting.as_slice()), snapshots());
        // Together, the other messages exceed the small limit too.
        let good = |n: u64| KafkaMessage::new(format!("{n:500}")).with_key("k");
        let first = move |n| if n == 50 { bad.clone() } else { good(n) };
        assert_fails(
            run(
                &job(100, |numbers| numbers.map(first).write_to(sink(&topic))),
                &snapshots,
            ),
            expected,
        );
        run(
            &job(100, |numbers| numbers.map(good).write_to(sink(&topic))),
            &snapshots,
        )
        .unwrap();
        assert_eq!(
            topic.texts(),
            Vec::from_iter((0..100).map(|n| format!("{n:500}")))
        );
    }
}

/// Writes the longest message of random bytes that passes the check.
pub(crate) fn write_largest_message(topic: &Topic) {
    let mut seed = 0;
    let words = std::iter::repeat_with(|| seeded_rng::splitmix64(&mut seed).to_le_bytes());
    let random = Vec::from_iter(words.flatten().take(2 << 20));
    let sink = sink(topic);
    let mut output = sink.open(0);
    let encode = |length| {
        let mut bytes = Vec::new();
        let message = KafkaMessage::new(&random[..length]).with_header("a", "b");
        sink.encode(&message, &mut bytes);
        bytes
    };
    let lengths = Vec::from_iter(0..random.len());
    let refused = lengths.partition_point(|length| output.check_record(&encode(*length)).is_ok());
    assert!(refused > 4_800);
    output.write_at(0, &encode(refused - 1)).unwrap();
}

#[test]
fn largest_message_that_passes_the_check_is_accepted() {
    let mut topic = Topic::new(1);
    write_largest_message(&topic);
    write_largest_message(&topic.sibling(1, &[("max.message.bytes", "5000")]));
    topic.config.set("queue.buffering.max.kbytes", "10");
    write_largest_message(&topic.sibling(1, &[]));
}

#[test]
fn message_that_a_denied_check_let_through_can_be_replaced() {
    let (topic, snapshots) = (
        Topic::with_settings(1, &[("max.message.bytes", "1000")]),
        snapshots(),
    );
    let broker = require!("test-broker", topic.broker());
    let message = |n| KafkaMessage::new("x".repeat(if n == 1 { 2_000 } else { 1 }));
    let run = |sink| {
        run(
            &job(3, |numbers| numbers.map(message).write_to(sink)),
            &snapshots,
        )
    };
    broker.set_faults(&[Fault::DenySettings]);
    assert_fails(run(sink(&topic)), "too large");
    broker.set_faults(&[]);
    assert_fails(run(sink(&topic)), "replace_rejected");
    run(sink(&topic).replace_rejected(|_| Ok(KafkaMessage::new("replaced")))).unwrap();
    assert_eq!(topic.texts(), ["x", "replaced", "x"]);
}

fn lines_job<O: Output + 'static>(
    topic: &Topic,
    line: fn(u64) -> String,
    adjust: impl Fn(KafkaOutput) -> O + Send + Sync + 'static,
) -> Job {
    let (config, name) = (topic.config.clone(), topic.name.clone());
    let open = move |_| adjust(KafkaOutput::new(&config, &name, 0));
    job(100, |numbers| {
        numbers
            .map(line)
            .sink(open, |text, bytes| bytes.extend(text.bytes()));
    })
}

#[test]
fn line_output_refuses_merged_and_oversized_lines() {
    let (topic, snapshots) = (Topic::new(1), snapshots());
    let run = |line| run(&lines_job(&topic, line, |output| output), &snapshots);
    assert_fails(run(|n| n.to_string()), "did not end with a newline");
    assert_fails(run(|n| format!("{n}\nmore")), "did not end with a newline");
    assert_fails(run(|_| "x".repeat(2 << 20) + "\n"), "message.max.bytes");
    run(|n| format!("{n}\n")).unwrap();
    assert_eq!(contents(&topic), numbers(100));
}

#[test]
fn line_output_sends_each_line_of_a_record_as_a_message() {
    let topic = Topic::new(1);
    let job = lines_job(
        &topic,
        |n| {
            format!(
                "{n}
{}
",
                n + 100
            )
        },
        |output| output,
    );
    run(&job, &snapshots()).unwrap();
    assert_eq!(contents(&topic), numbers(200));
}

#[test]
fn line_output_sends_a_last_line_without_a_newline() {
    let topic = Topic::new(1);
    let record = |n| match n {
        0 => "first\n".to_owned(),
        50 => "second\nlast".to_owned(),
        _ => String::new(),
    };
    run(&lines_job(&topic, record, |output| output), &snapshots()).unwrap();
    assert_eq!(topic.texts(), ["first", "second", "last"]);
}

/// Lets all records into the snapshot, as release 0.1.1 did.
struct Unchecked(KafkaOutput);

impl Output for Unchecked {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_at(offset, bytes)
    }

    fn truncate(&mut self, length: u64) -> io::Result<()> {
        self.0.truncate(length)
    }

    fn output_location(&self) -> Option<String> {
        self.0.output_location()
    }
}

#[test]
fn oversized_line_in_a_released_snapshot_can_be_replaced() {
    let (topic, snapshots) = (Topic::new(1), snapshots());
    let line = |n| {
        if n == 99 {
            "x".repeat(1_500_000) + "\n"
        } else {
            format!("{n}\n")
        }
    };
    assert_fails(
        run(&lines_job(&topic, line, Unchecked), &snapshots),
        "replace_rejected",
    );
    assert_fails(
        run(&lines_job(&topic, line, |output| output), &snapshots),
        "replace_rejected",
    );
    assert_eq!(topic.texts(), [""; 0]);
    let (keep, kept) = mpsc::channel();
    let replacing = lines_job(&topic, line, move |output| {
        let keep = keep.clone();
        output.replace_rejected(move |message| {
            keep.send(message.value.unwrap().len()).unwrap();
            Ok(KafkaMessage::new("99"))
        })
    });
    run(&replacing, &snapshots).unwrap();
    // The replacement is the last message, from which a restart learns what was written.
    run(&lines_job(&topic, line, |output| output), &snapshots).unwrap();
    assert_eq!(Vec::from_iter(kept.try_iter()), [1_500_000]);
    assert_eq!(contents(&topic), numbers(100));
}

#[test]
fn failed_commit_is_aborted_and_repeated_by_the_next_run() {
    for has_lines in [false, true] {
        let (topic, snapshots) = (Topic::new(1), snapshots());
        let broker = require!("test-broker", topic.broker());
        let job = match has_lines {
            true => lines_job(&topic, |n| format!("{n}\n"), |output| output),
            false => numbers_job(100, 1, sink(&topic)),
        };
        // This error is fatal for the producer, so the transaction stays open as after a kill.
        let fault = [Fault::RefuseCommits(ResponseError::InvalidTxnState)];
        let failed = if has_lines {
            broker.set_faults(&fault);
            run(&job, &snapshots)
        } else {
            // This sink also commits when it starts, which must succeed.
            let broker = broker.clone();
            let message = move |n: u64| {
                broker.set_faults(&fault);
                KafkaMessage::new(n.to_string())
            };
            let failing = self::job(100, |numbers| {
                numbers
                    .map(message)
                    .rebalance("out", 1)
                    .write_to(sink(&topic));
            });
            run(&failing, &snapshots)
        };
        assert_fails(failed, "writing the output");
        assert_eq!(topic.texts(), [""; 0]);
        broker.set_faults(&[]);
        for _ in 0..2 {
            run(&job, &snapshots).unwrap();
        }
        assert_eq!(contents(&topic), numbers(100));
        assert_eq!(topic.messages("read_uncommitted").len(), 200);
    }
}

#[test]
fn lost_answers_do_not_duplicate_messages() {
    let (topic, snapshots) = (Topic::new(1), snapshots());
    let broker = require!("test-broker", topic.broker());
    run(&numbers_job(0, 1, sink(&topic)), &snapshots).unwrap();
    broker.set_faults(
        &[ApiKey::Produce, ApiKey::TxnOffsetCommit, ApiKey::EndTxn].map(Fault::LoseNextAnswer),
    );
    run(&numbers_job(100, 1, sink(&topic)), &snapshots).unwrap();
    assert_eq!(broker.faults(), []);
    assert_eq!(contents(&topic), numbers(100));
}

/// An output that fails once this many halves of a write are committed, as if it were killed.
struct Interrupted(Box<dyn Output>, usize);

impl Output for Interrupted {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0
            .write_at(offset, &bytes[..bytes.len() / 2 * self.1])?;
        Err(io::Error::other("interrupted"))
    }

    fn truncate(&mut self, length: u64) -> io::Result<()> {
        self.0.truncate(length)
    }

    fn output_location(&self) -> Option<String> {
        self.0.output_location()
    }
}

type Open = Arc<dyn Fn(u32) -> Box<dyn Output> + Send + Sync>;
type Encode = Arc<dyn Fn(&u64, &mut Vec<u8>) + Send + Sync>;

/// A sink for any kind of output.
#[derive(Clone)]
struct Parts(Open, Encode);

impl Sink<u64> for Parts {
    fn open(&self, task: u32) -> Box<dyn Output> {
        self.0(task)
    }

    fn encode(&self, record: &u64, bytes: &mut Vec<u8>) {
        self.1(record, bytes);
    }
}

#[test]
fn restart_continues_inside_a_write_but_not_after_other_messages() {
    for (has_lines, is_foreign) in [(false, false), (false, true), (true, false), (true, true)] {
        let topic = Topic::new(1);
        let [stored, foreign] = [(); 2].map(|()| snapshots());
        let build = |first: u64, wrap: fn(Box<dyn Output>) -> Box<dyn Output>| {
            let (config, name) = (topic.config.clone(), topic.name.clone());
            let (of_open, of_records) = (sink(&topic), sink(&topic));
            let open = move |_| match has_lines {
                true => wrap(Box::new(KafkaOutput::new(&config, &name, 0))),
                false => wrap(of_open.open(0)),
            };
            let encode = move |n: &u64, bytes: &mut Vec<u8>| match has_lines {
                true => bytes.extend(format!("{}\n", first + n).bytes()),
                false => of_records.encode(&KafkaMessage::new((first + n).to_string()), bytes),
            };
            job(4, |numbers| {
                numbers.write_to(Parts(Arc::new(open), Arc::new(encode)));
            })
        };
        if is_foreign {
            let refusing = build(0, |output| Box::new(Interrupted(output, 0)));
            assert_fails(run(&refusing, &stored), "interrupted");
        }
        let (first, snapshots) = if is_foreign {
            (5, &foreign)
        } else {
            (0, &stored)
        };
        let interrupted = build(first, |output| Box::new(Interrupted(output, 1)));
        assert_fails(run(&interrupted, snapshots), "interrupted");
        let resumed = run(&build(0, |output| output), &stored);
        if is_foreign {
            assert_fails(resumed, "cannot roll back");
            assert_eq!(topic.texts(), ["5", "6"]);
        } else {
            resumed.unwrap();
            assert_eq!(topic.texts(), ["0", "1", "2", "3"]);
        }
    }
}

type OutputPair = [Box<dyn Output>; 2];

/// Returns two outputs with one `transactional.id`, and a record, for both kinds of sinks.
fn output_pairs(topic: &Topic) -> [(OutputPair, Vec<u8>); 2] {
    let mut message = Vec::new();
    sink(topic).encode(&KafkaMessage::new("a"), &mut message);
    let lines = || Box::new(KafkaOutput::new(&topic.config, &topic.name, 0)) as Box<dyn Output>;
    [
        ([lines(), lines()], b"a\n".to_vec()),
        ([sink(topic).open(0), sink(topic).open(0)], message),
    ]
}

#[test]
fn output_outlasts_a_refused_copy_and_lost_connections() {
    let topic = Topic::new(1);
    let broker = require!("test-broker", topic.broker());
    for ([mut running, mut copy], record) in output_pairs(&topic) {
        running.write_at(0, &record).unwrap();
        assert_fails(copy.begin(), "cannot roll back");
        broker.close_connections();
        running.write_at(record.len() as u64, &record).unwrap();
    }
    assert_eq!(topic.texts(), ["a"; 4]);
}

#[test]
fn commit_without_an_answer_fails() {
    let mut topic = Topic::new(1);
    topic.config.set("transaction.timeout.ms", "3000");
    let broker = require!("test-broker", topic.broker());
    broker.set_faults(&[Fault::WithholdAnswers(ApiKey::TxnOffsetCommit)]);
    let [_, ([mut output, _], record)] = output_pairs(&topic);
    assert_fails(output.write_at(0, &record), "raise transaction.timeout.ms");
}

#[test]
fn newer_output_fences_the_older_one() {
    let topic = Topic::new(1);
    for ([mut old, mut new], record) in output_pairs(&topic) {
        let length = record.len() as u64;
        old.write_at(0, &record).unwrap();
        new.truncate(length).unwrap();
        assert_fails(old.write_at(length, &record), "has fenced");
        new.write_at(length, &record).unwrap();
    }
    assert_eq!(topic.texts(), ["a"; 4]);
}

#[test]
fn sink_is_rescaled_survives_retention_and_refuses_a_rollback() {
    let (topic, snapshots) = (Topic::new(2), snapshots());
    let storage = || Directory::open(snapshots.path()).unwrap();
    for (end, tasks) in [(100, 3), (200, 1), (300, 2)] {
        run(&numbers_job(end, tasks, sink(&topic)), &snapshots).unwrap();
        savepoint::create(&mut storage(), &end.to_string()).unwrap();
    }
    assert_eq!(contents(&topic), numbers(300));
    for partition in 0..2 {
        topic.delete_before(partition, Offset::End);
    }
    savepoint::restore(&mut storage(), "200").unwrap();
    assert_fails(
        run(&numbers_job(301, 2, sink(&topic)), &snapshots),
        "cannot roll back",
    );
    savepoint::restore(&mut storage(), "300").unwrap();
    run(&numbers_job(301, 2, sink(&topic)), &snapshots).unwrap();
    assert_eq!(topic.texts(), ["300"]);
    assert_fails(
        run(&numbers_job(1, 1, sink(&topic)), &self::snapshots()),
        "new name",
    );
}

#[test]
fn expired_record_of_commits_is_refused_unless_allowed() {
    let (topic, snapshots) = (Topic::new(1), snapshots());
    run(&numbers_job(2, 1, sink(&topic)), &snapshots).unwrap();
    require!("test-broker", topic.broker()).expire_offsets();
    assert_fails(
        run(&numbers_job(3, 1, sink(&topic)), &snapshots),
        "allow_expired",
    );
    run(&numbers_job(3, 1, sink(&topic).allow_expired()), &snapshots).unwrap();
    assert_eq!(topic.texts(), ["0", "1", "0", "1", "2"]);
}

#[test]
fn missing_topic_is_named() {
    let topic = Topic::new(1);
    let missing = format!("{}-missing", topic.name);
    let sink: Messages = KafkaSink::new(&topic.config, &missing, "test", KafkaMessage::clone);
    assert_fails(
        run(&numbers_job(1, 1, sink), &snapshots()),
        &format!("looking up topic {missing}"),
    );
}

#[test]
fn sink_replaces_a_line_output_on_the_same_topic() {
    let (topic, snapshots) = (Topic::new(1), snapshots());
    run(
        &lines_job(&topic, |n| format!("{n}\n"), |output| output),
        &snapshots,
    )
    .unwrap();
    let job = job(200, |numbers| {
        numbers
            .map(|n| KafkaMessage::new(n.to_string()))
            .write_to(sink(&topic));
    });
    assert_fails(run(&job, &snapshots), "OutputDiverged");
    run(&job.allow_new_outputs(), &snapshots).unwrap();
    assert_eq!(contents(&topic), numbers(200));
}

#[test]
fn micro_batches_outlast_a_lost_answer_to_each_request() {
    let input = Topic::new(1);
    let broker = require!("test-broker", input.broker());
    let (output, stopper) = (input.sibling(1, &[]), Stopper::default());
    let job = example::job(&input.config, &input.name, &output.name, 1);
    let batches = crate::micro_batch::batches(rdd::Context::local(1).unwrap());
    let requests = [
        ApiKey::Metadata,
        ApiKey::ListOffsets,
        ApiKey::Fetch,
        ApiKey::DescribeConfigs,
        ApiKey::FindCoordinator,
        ApiKey::OffsetFetch,
        ApiKey::InitProducerId,
        ApiKey::AddPartitionsToTxn,
        ApiKey::Produce,
        ApiKey::TxnOffsetCommit,
        ApiKey::EndTxn,
    ];
    std::thread::scope(|scope| {
        let running = scope.spawn(|| {
            let mut storage = chandy_lamport::MemoryStorage::default();
            batches.run(&job, &mut storage, &stopper).unwrap();
        });
        let _stop = StopOnDrop(&stopper);
        input.send_numbers(0..1, 1);
        while output.texts().is_empty() && !running.is_finished() {}
        for (sent, request) in (2..).zip(requests) {
            // The job cannot commit until the fault is set, and the test's clients do not meet it.
            broker.set_faults(&[Fault::WithholdAnswers(ApiKey::AddPartitionsToTxn)]);
            input.send_numbers(0..1, 1);
            broker.set_faults(&[Fault::LoseNextAnswer(request)]);
            broker.close_connections();
            while !broker.faults().is_empty() || output.texts().len() < sent {
                assert!(!running.is_finished(), "{request:?}");
                std::thread::yield_now();
            }
        }
    });
    let counts = (1..=requests.len() + 1).map(|count| count.to_string());
    assert_eq!(output.texts(), Vec::from_iter(counts));
}

/// Runs the example with stops and rescales, and checks that each count is sent once.
pub(crate) fn check_example(input: &Topic) {
    let (output, snapshots) = (input.sibling(2, &[]), snapshots());
    let producer: BaseProducer = input.config.create().unwrap();
    for (round, tasks) in (1..).zip([2, 3, 1]) {
        while_running(
            &example::job(&input.config, &input.name, &output.name, tasks),
            &snapshots,
            || {
                for key in (0..10).cycle().take(100) {
                    producer
                        .send(BaseRecord::to(&input.name).key(&[key]).payload(""))
                        .unwrap();
                }
                producer.flush(TIMEOUT).unwrap();
                while output.texts().len() < round * 100 {}
            },
        );
    }
    let messages = output.messages("read_committed");
    assert_eq!(messages.len(), 300);
    for key in 0..10 {
        let own = messages
            .iter()
            .map(|(_, message)| message)
            .filter(|message| message.key == Some(vec![key]));
        let count = |n: u32| {
            KafkaMessage::new(n.to_string())
                .with_key([key])
                .with_header("unit", "messages")
        };
        assert_eq!(
            Vec::from_iter(own.cloned()),
            Vec::from_iter((1..=30).map(count))
        );
    }
}

#[test]
fn example_of_the_manual_sends_each_count_once() {
    let program = include_str!("../examples/kafka_counts.rs")
        .split_once("\n\n")
        .unwrap()
        .1;
    assert!(include_str!("../doc/kafka.md").contains(program));
    check_example(&Topic::new(3));
}

#[cfg(feature = "kafka-tls")]
#[test]
fn example_runs_with_sasl_over_tls_and_wrong_credentials_are_named() {
    use dataflow::{KafkaTopic, Source, rdkafka::ClientConfig};
    use kafka_test_broker::Broker;

    let broker = Broker::start_secure("jobs", "secret").unwrap();
    let mut config = ClientConfig::new();
    config
        .set("bootstrap.servers", broker.address().to_string())
        .set("security.protocol", "SASL_SSL")
        .set("ssl.ca.pem", broker.certificate().unwrap())
        .set("sasl.mechanism", "PLAIN")
        .set("sasl.username", "jobs")
        .set("sasl.password", "secret");
    let topic = Topic::at(config, Some(broker)).created(3, &[]);
    check_example(&topic);
    let mut config = topic.config.clone();
    config.set("sasl.password", "wrong");
    let result = KafkaTopic::of(&config, &topic.name, |_| ()).read(&mut Vec::new(), 1);
    assert_fails(result.map(drop), "Authentication");
}
