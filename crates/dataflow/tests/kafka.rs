//! Tests the Kafka connectors against librdkafka's in-process mock broker.
#![cfg(all(feature = "kafka", feature = "threads", feature = "files"))]

use std::ops::Range;
use std::time::Duration;

use crate::outputs::{Outputs, sorted};
use chandy_lamport::{Directory, KeyGroups, MemoryStorage, Protocol};
use dataflow::rdkafka::ClientConfig;
use dataflow::rdkafka::message::{BorrowedMessage, Message};
use dataflow::rdkafka::mocking::MockCluster;
use dataflow::rdkafka::producer::{BaseProducer, BaseRecord, DefaultProducerContext, Producer};
use dataflow::{
    Continuous, Ended, Job, KafkaOutput, KafkaTopic, MemoryOutput, Output, Poll, Program, Report,
    Source, Stopper, TaskError, Windows,
};

const PARTITIONS: i32 = 3;

struct Broker {
    config: ClientConfig,
    _cluster: MockCluster<'static, DefaultProducerContext>,
}

impl Broker {
    fn new() -> Self {
        let cluster = MockCluster::new(1).unwrap();
        cluster.create_topic("numbers", PARTITIONS, 1).unwrap();
        cluster.create_topic("counts", 2, 1).unwrap();
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", cluster.bootstrap_servers());
        Self {
            config,
            _cluster: cluster,
        }
    }

    /// Counts how often each remainder occurs, and writes each count to files.
    fn counts(&self, outputs: &Outputs, follow: bool) -> Job {
        let outputs = outputs.clone();
        self.job(follow, move |task| outputs.open(task))
    }

    fn job<O: Output + 'static>(
        &self,
        follow: bool,
        open: impl Fn(u32) -> O + Send + Sync + 'static,
    ) -> Job {
        let config = self.config.clone();
        let program = Program::new(KeyGroups::new(64).expect("allowed"));
        program
            .source("numbers", 2, 64, move |task| {
                let topic = if follow {
                    KafkaTopic::follow(&config, "numbers", number)
                } else {
                    KafkaTopic::of(&config, "numbers", number)
                };
                topic.share(task, 2)
            })
            .key_by(|n| n % 101)
            .stateful(
                "count",
                2,
                || 0u64,
                |key, count, _, out| {
                    *count += 1;
                    out.push((*key, *count));
                },
            )
            .sink(open, |record: &(u64, u64), bytes| {
                bytes.extend(format!("{record:?}\n").into_bytes());
            });
        program.job()
    }
}

fn send(config: &ClientConfig, numbers: Range<u64>) {
    let producer: BaseProducer = config.create().unwrap();
    for (number, partition) in numbers.zip((0..PARTITIONS).cycle()) {
        let bytes = number.to_le_bytes();
        let record = BaseRecord::<(), _>::to("numbers").partition(partition);
        producer.send(record.payload(&bytes)).unwrap();
    }
    producer.flush(Duration::from_secs(30)).unwrap();
}

fn number(message: &BorrowedMessage<'_>) -> u64 {
    let payload = message.payload().and_then(|bytes| bytes.try_into().ok());
    u64::from_le_bytes(payload.expect("a number"))
}

fn text(message: &BorrowedMessage<'_>) -> String {
    String::from_utf8_lossy(message.payload().unwrap_or_default()).into_owned()
}

fn expected(numbers: u64) -> Vec<String> {
    sorted((0..numbers).map(|n| format!("{:?}", (n % 101, n / 101 + 1))))
}

/// Returns the length in bytes of the complete expected output.
fn length(numbers: u64) -> u64 {
    let lines = expected(numbers);
    lines.iter().map(|line| line.len() as u64 + 1).sum()
}

fn run(job: &Job, outputs: &Outputs, stopper: &Stopper) -> Result<Report, TaskError> {
    let continuous = Continuous {
        protocol: Protocol::Aligned,
        interval: Duration::from_millis(5),
        ..Continuous::new()
    };
    let storage = Directory::open(&outputs.path("snapshots")).unwrap();
    continuous.run(job, storage, stopper)
}

/// Runs a job to completion, but stops and restarts it up to five times, each time after `bytes`
/// more bytes of output.
fn run_with_stops(job: &Job, outputs: &Outputs, bytes: u64) {
    let mut stops = 0;
    loop {
        let stopper = Stopper::default();
        outputs.stop_after(bytes, (stops < 5).then(|| stopper.clone()));
        let report = run(job, outputs, &stopper).unwrap();
        assert_eq!(report.restored.is_some(), stops > 0);
        if report.ended == Ended::Finished {
            assert!(stops > 0, "it ended before anything was lost");
            return;
        }
        stops += 1;
    }
}

#[test]
fn source_is_exactly_once_across_crashes() {
    let (broker, outputs) = (Broker::new(), Outputs::default());
    send(&broker.config, 0..90_000);
    run_with_stops(&broker.counts(&outputs, false), &outputs, 1);
    assert!(outputs.lines(2) == expected(90_000));
}

#[test]
fn sink_is_exactly_once_across_crashes() {
    let (broker, outputs) = (Broker::new(), Outputs::default());
    send(&broker.config, 0..50_000);
    let (config, watched) = (broker.config.clone(), outputs.clone());
    let job = broker.job(false, move |task| {
        let partition = task.try_into().unwrap();
        watched.watch(task, KafkaOutput::new(&config, "counts", partition))
    });
    run_with_stops(&job, &outputs, 1);
    let (mut lines, mut batch) = (Vec::new(), Vec::new());
    let mut topic = KafkaTopic::of(&broker.config, "counts", text);
    while topic.read(&mut batch, 1_000).unwrap() != Poll::Ended {
        lines.append(&mut batch);
    }
    assert!(sorted(lines.into_iter()) == expected(50_000));
}

#[test]
fn a_topic_that_grows_is_followed() {
    let (broker, outputs) = (Broker::new(), Outputs::default());
    let job = broker.counts(&outputs, true);
    let mut sent = 0;
    for upto in [1_000, 3_000] {
        let stopper = Stopper::default();
        outputs.stop_after(length(upto) - length(sent), Some(stopper.clone()));
        std::thread::scope(|scope| {
            let config = &broker.config;
            scope.spawn(move || send(config, sent..upto));
            run(&job, &outputs, &stopper).unwrap();
        });
        sent = upto;
        assert!(outputs.lines(2) == expected(sent));
    }
}

/// A single task reads batches from the partitions in turn, so it needs a separate watermark for
/// each partition.
#[test]
fn watermarks_are_tracked_per_partition() {
    let (broker, output) = (Broker::new(), MemoryOutput::default());
    send(&broker.config, 0..6_000);
    let (config, sink) = (broker.config.clone(), output.clone());
    let program = Program::new(KeyGroups::new(4).expect("allowed"));
    program
        .source("numbers", 1, 64, move |_| {
            KafkaTopic::of(&config, "numbers", number)
        })
        .event_time(|n| *n, 0)
        .key_by(|_| 0u64)
        .window_or_late(
            "count",
            1,
            Windows::tumbling(1_000),
            |n| *n,
            || 0u64,
            |sum, _| *sum += 1,
        )
        .sink(
            move |_| sink.clone(),
            |record, bytes| bytes.extend(format!("{record:?}\n").into_bytes()),
        );
    let run = Continuous::new().run(
        &program.job(),
        MemoryStorage::default(),
        &Stopper::default(),
    );
    run.unwrap();
    let windows = (0..6).map(|n| format!("Ok((0, {}, 1000))", n * 1_000));
    let written = String::from_utf8(output.bytes()).unwrap();
    assert!(written.lines().eq(windows), "{written}");
}

/// The mock broker retains 5 MiB per partition. A larger message therefore evicts all earlier
/// messages, and is itself evicted by the next message.
#[test]
fn sink_resumes_after_broker_retention() {
    let (broker, outputs) = (Broker::new(), Outputs::default());
    let config = broker.config.clone();
    let job = broker.job(false, move |task| {
        KafkaOutput::new(&config, "counts", task.try_into().unwrap())
    });
    send(&broker.config, 0..1_000);
    run(&job, &outputs, &Stopper::default()).unwrap();
    let mut config = broker.config.clone();
    config.set("message.max.bytes", "10000000");
    let producer: BaseProducer = config.create().unwrap();
    for (partition, length) in [(0, 6 << 20), (0, 1), (1, 6 << 20), (1, 1)] {
        let bytes = vec![b'x'; length];
        let record = BaseRecord::<(), _>::to("counts").partition(partition);
        producer.send(record.payload(&bytes)).unwrap();
        producer.flush(Duration::from_secs(30)).unwrap();
    }
    let lines = || {
        let (mut lines, mut batch) = (Vec::new(), Vec::new());
        let mut topic = KafkaTopic::of(&broker.config, "counts", text);
        while topic.read(&mut batch, 1_000).unwrap() != Poll::Ended {
            lines.append(&mut batch);
        }
        sorted(lines.into_iter())
    };
    assert_eq!(lines(), [""; 0]);
    // With all messages gone, the output must accept the length from the snapshot.
    let mut output = KafkaOutput::new(&broker.config, "counts", 0);
    output.truncate(7_000).unwrap();
    output.write_at(7_000, b"one\ntwo\n").unwrap();
    let mut output = KafkaOutput::new(&broker.config, "counts", 0);
    assert!(output.truncate(7_000).is_err(), "there are 8 bytes more");
    output.truncate(7_008).unwrap();
    assert_eq!(lines(), ["one", "two"]);
}

/// Each micro-batch opens a new connection to the broker.
#[cfg(feature = "micro-batch")]
#[test]
fn micro_batches_read_topic() {
    let (broker, outputs) = (Broker::new(), Outputs::default());
    send(&broker.config, 0..1_000);
    let batches = dataflow::MicroBatch {
        context: rdd::Context::local(2).unwrap(),
        interval: Duration::ZERO,
        reads_max: 8,
    };
    let mut storage = MemoryStorage::default();
    let job = broker.counts(&outputs, false);
    let report = batches
        .run(&job, &mut storage, &Stopper::default())
        .unwrap();
    assert!(report.batches.len() > 1);
    assert!(outputs.lines(2) == expected(1_000));
}

#[test]
fn expired_offsets_are_an_error() {
    let (broker, outputs) = (Broker::new(), Outputs::default());
    send(&broker.config, 0..1_000);
    run(
        &broker.counts(&outputs, false),
        &outputs,
        &Stopper::default(),
    )
    .unwrap();
    // Switch to a different topic with the same name.
    let broker = Broker::new();
    send(&broker.config, 0..10);
    let error = run(
        &broker.counts(&outputs, false),
        &outputs,
        &Stopper::default(),
    );
    let error = error.expect_err("it was read further than that");
    let source = std::error::Error::source(&error).map(ToString::to_string);
    assert!(
        source.is_some_and(|text| text.contains("was read to")),
        "{error:?}"
    );
}

#[test]
fn bounded_source_ends_when_resumed_from_available_now_cursor() {
    let broker = Broker::new();
    send(&broker.config, 0..9);
    let mut earlier = KafkaTopic::available_now(&broker.config, "numbers", number);
    while earlier.read(&mut Vec::new(), 9).unwrap() != Poll::Ended {}
    let mut bounded = KafkaTopic::of(&broker.config, "numbers", number);
    bounded.seek(&earlier.cursor()).unwrap();
    assert_eq!(bounded.read(&mut Vec::new(), 9).unwrap(), Poll::Ended);
}
