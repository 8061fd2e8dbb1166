//! Prints the CPU time for each message of a job that copies a topic exactly once, here and in
//! Kafka Streams. Run it with `.ci/with-kafka`.
//!
//! Each engine copies a short topic and a long one, and the difference counts. That leaves out the
//! start of the process, and most of the JVM's compilation.

use std::env;
use std::path::Path;
use std::process::Command;

use chandy_lamport::{Directory, KeyGroups};
use cpu_time::{child_time, median};
use dataflow::rdkafka::ClientConfig;
use dataflow::{Continuous, KafkaMessage, KafkaSink, KafkaSource, Program, Stopper};

const LENGTHS: [u32; 2] = [2_000_000, 10_000_000];
const MESSAGE_BYTES: u32 = 100;
const TASKS: u32 = 2;
const ROUNDS: u32 = 3;

fn copy(brokers: &str, input: &str, output: &str) {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", brokers);
    let source = KafkaSource::of(&config, input, KafkaMessage::copy_of);
    let sink = KafkaSink::new(&config, output, "copy", KafkaMessage::clone);
    let program = Program::new(KeyGroups::new(128).unwrap());
    program
        .split_source("input", TASKS, 256, source)
        .write_to(sink);
    let snapshots = Directory::open(Path::new("snapshots")).unwrap();
    Continuous::new()
        .run(&program.job(), snapshots, &Stopper::default())
        .unwrap();
}

fn java() -> Command {
    let mut command = Command::new("java");
    let jars = env::var("SOFTMETAL_KAFKA_JARS").unwrap();
    command.args([
        "-cp",
        &format!("{jars}/*"),
        "-Xms2g",
        "-Xmx2g",
        "-XX:+UseParallelGC",
    ]);
    command.arg("-Dorg.slf4j.simpleLogger.defaultLogLevel=error");
    command
}

/// Runs one of Kafka's tools, and returns its output.
fn tool(brokers: &str, class: &str, arguments: &str) -> String {
    let mut command = java();
    command.arg(format!("org.apache.kafka.tools.{class}"));
    command
        .args(["--bootstrap-server", brokers])
        .args(arguments.split(' '));
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn create(brokers: &str, topic: &str) {
    let layout = format!("--partitions {TASKS} --replication-factor 1");
    tool(
        brokers,
        "TopicCommand",
        &format!("--create --topic {topic} {layout}"),
    );
}

/// Returns the CPU seconds in which an engine copies the input of this length to `output`.
fn time_copy(brokers: &str, mut engine: Command, length: u32, output: &str) -> f64 {
    create(brokers, output);
    let directory = tempfile::tempdir().unwrap();
    engine.args([
        brokers,
        &format!("input-{length}"),
        output,
        &length.to_string(),
    ]);
    let seconds = child_time(engine.current_dir(&directory), 0);
    let ends = tool(brokers, "GetOffsetShell", &format!("--topic {output}"));
    let end = |line: &str| line.rsplit(':').next().unwrap().parse::<u32>().unwrap();
    // Each transaction adds a marker.
    let markers = ends.lines().map(end).sum::<u32>().checked_sub(length);
    assert!(
        markers.is_some_and(|count| count < 1_000),
        "{output} ends at {ends}"
    );
    tool(
        brokers,
        "TopicCommand",
        &format!("--delete --topic {output}"),
    );
    seconds
}

fn main() {
    if let [_, brokers, input, output, _] = &Vec::from_iter(env::args())[..] {
        return copy(brokers, input, output);
    }
    let brokers = &env::var("SOFTMETAL_KAFKA_BROKERS").expect("run this with .ci/with-kafka");
    for length in LENGTHS {
        create(brokers, &format!("input-{length}"));
        let sizes = format!("--num-records {length} --record-size {MESSAGE_BYTES}");
        let speed = "--throughput -1 --command-property batch.size=262144 linger.ms=100";
        tool(
            brokers,
            "ProducerPerformance",
            &format!("--topic input-{length} {sizes} {speed}"),
        );
    }
    let ours: fn() -> Command = || Command::new(env::current_exe().unwrap());
    let theirs = || {
        let mut command = java();
        command.args(["--source", "25"]).arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/kafka_streams/Copy.java"
        ));
        command
    };
    let mut costs = [Vec::new(), Vec::new()];
    for round in 0..ROUNDS {
        for (index, engine) in [ours, theirs].into_iter().enumerate() {
            let [short, long] = LENGTHS.map(|length| {
                time_copy(
                    brokers,
                    engine(),
                    length,
                    &format!("output-{round}-{index}-{length}"),
                )
            });
            let nanoseconds = (long - short) * 1e9 / f64::from(LENGTHS[1] - LENGTHS[0]);
            eprintln!("round {round}, engine {index}: {nanoseconds:.0} ns");
            costs[index].push(nanoseconds);
        }
    }
    let [ours, theirs] = costs.map(|mut all| median(&mut all));
    println!("copy, {MESSAGE_BYTES} bytes: ours {ours:.0}, Kafka Streams {theirs:.0}");
}
