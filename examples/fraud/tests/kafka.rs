//! Tests of `live` on a Kafka topic.

#[path = "../../../crates/dataflow/tests/kafka_topics/mod.rs"]
#[expect(dead_code, reason = "these tests only send messages")]
mod topics;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;

use example_support::cli;

use topics::Topic;

const PARTITIONS: i32 = 3;
const TOPICS: usize = 7;

/// Generates posts for the given range of minutes, each with its partition. Some posts are out of
/// order, but by less than the allowed lateness.
fn posts(minutes: std::ops::Range<usize>) -> Vec<(i32, String)> {
    let seconds = (minutes.start * 60..minutes.end * 60).flat_map(|second| [second; 50]);
    let post = |(number, second): (usize, usize)| {
        let time = 1_599_999_960 + second - number % 5;
        let partition = i32::try_from(number % 3).expect("a partition");
        (
            partition,
            format!("{time} I like #topic{}", number % TOPICS),
        )
    };
    seconds.enumerate().map(post).collect()
}

/// Returns the argument of `--kafka`.
fn address(topic: &Topic) -> String {
    let brokers = topic.config.get("bootstrap.servers").expect("brokers");
    format!("{brokers}/{}", topic.name)
}

fn follow(topic: &str, keep: &Path) -> Child {
    let question = ["trending", "--minutes", "1", "--top", "10", "--follow"];
    Command::new(env!("CARGO_BIN_EXE_live"))
        .args(question)
        .args(["--kafka", topic, "--keep"])
        .arg(keep)
        .stdin(Stdio::null())
        .spawn()
        .expect("it starts")
}

/// Waits until `live` has written at least `answers` lines, then kills it and returns them.
fn kill_after(answers: usize, mut live: Child, keep: &Path) -> String {
    loop {
        let written = fs::read_to_string(keep.join("answers")).unwrap_or_default();
        let ended = live.try_wait().expect("it is a child");
        assert!(ended.is_none(), "it ended with {ended:?}: {written}");
        if written.lines().count() >= answers {
            live.kill().expect("it runs");
            live.wait().expect("it is a child");
            return written;
        }
        thread::yield_now();
    }
}

#[test]
fn messages_count_exactly_once_across_kills() {
    let input = Topic::new(PARTITIONS);
    let topic = address(&input);
    let folder = tempfile::tempdir().expect("a folder");
    let keep = folder.path().join("kept");

    input.send(posts(0..4));
    kill_after(2, follow(&topic, &keep), &keep);
    input.send(posts(4..8));
    kill_after(5, follow(&topic, &keep), &keep);
    // Send a message dated one day later to each partition, which closes all earlier windows.
    let later = format!("{} nothing", 1_599_999_960 + 86_400);
    let later: Vec<_> = (0..PARTITIONS)
        .map(|partition| (partition, later.clone()))
        .collect();
    input.send(later);
    let answers = kill_after(9, follow(&topic, &keep), &keep);

    let mut counts = BTreeMap::new();
    for (_, post) in [posts(0..4), posts(4..8)].concat() {
        let (time, text) = post.split_once(' ').expect("a time");
        let minute = time.parse::<usize>().expect("a number") / 60;
        let topic = text.rsplit('#').next().expect("a topic").to_owned();
        *counts
            .entry(minute)
            .or_insert_with(BTreeMap::new)
            .entry(topic)
            .or_insert(0) += 1;
    }
    assert_eq!(answers.lines().count(), counts.len());
    for (answer, counts) in answers.lines().zip(counts.values()) {
        let (_, said) = answer.split_once("  #").expect("topics");
        let said = said
            .split(", #")
            .map(|topic| topic.split_once(' ').expect("a number"));
        let said: BTreeMap<_, _> = said
            .map(|(topic, count)| (topic.to_owned(), count.parse().expect("a number")))
            .collect();
        assert_eq!(&said, counts, "{answer}");
    }
}

#[test]
fn topic_is_read_to_current_end() {
    let input = Topic::new(PARTITIONS);
    let post = "2026-12-21T10:00:01Z #snow".to_owned();
    input.send([(0, post.clone()), (2, post)]);
    let live = env!("CARGO_BIN_EXE_live");
    let arguments = ["trending", "--minutes", "1", "--kafka"];
    let answers = cli::succeed(live, &[&arguments[..], &[&address(&input)]].concat());
    assert_eq!(answers, "2026-12-21 10:01:00  #snow 2\n");
}
