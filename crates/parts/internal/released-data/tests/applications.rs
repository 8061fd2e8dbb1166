//! Stream jobs of the applications `fraud`, `live` and `nexmark`, which continue from snapshots.

use std::fs;
use std::io::{self, Write};

use crate::archive::{Unpacked, unpack, unpack_all};
use crate::output::{assert_digest, assert_output, command, run, succeed};

const FRAUD: &str = env!("CARGO_BIN_EXE_released-fraud");
const LIVE: &str = env!("CARGO_BIN_EXE_released-live");
const NEXMARK: &str = env!("CARGO_BIN_EXE_released-nexmark");

#[test]
fn fraud_with_manifests_of_version_1() {
    let data = unpack_all("df08319/fraud.tar.xz");
    succeed(command(FRAUD, &data, "--payments 2000000 --run-in").arg(data.root()));
    let refusals = data.text("refusals-0") + &data.text("refusals-1");
    assert_digest(&refusals, "d126ad4d6f72ef04");
}

#[test]
fn fraud_killed_during_a_snapshot() {
    let data = unpack("d2886ffd/data.tar.xz", &["fraud"]);
    succeed(&mut command(
        FRAUD,
        &data,
        "--payments 200000 --run-in fraud",
    ));
    let refusals = data.text("fraud/refusals-0") + &data.text("fraud/refusals-1");
    assert_digest(&refusals, "80734fabf8023a66");
}

#[test]
fn live_ranks_posts() {
    let data = unpack("d2886ffd/data.tar.xz", &["live"]);
    let question = "trending live/posts.txt --keep live/trending";
    let ended = succeed(&mut command(LIVE, &data, question));
    let answers = ended.stdout + &data.text("live/trending/answers");
    assert_output(&answers, "#rust", "7d4a8c9cd3a8ba86");
}

#[test]
fn live_monitors_machines() {
    let data = unpack("d2886ffd/data.tar.xz", &["live"]);
    let question = "monitor live/machines.txt --keep live/monitor";
    let ended = succeed(&mut command(LIVE, &data, question));
    let answers = ended.stdout + &data.text("live/monitor/answers");
    assert_output(&answers, "after deploy 2.4.1", "c3e4c05f8101c783");
}

/// Returns jobs of `live` that have read `first.txt`. Their input now has more posts.
fn paused_jobs() -> Unpacked {
    let data = unpack("7fb4af55/data.tar.xz", &["live"]);
    let posts = data.text("live/first.txt") + &data.text("live/more.txt");
    fs::write(data.path("live/posts.txt"), posts).unwrap();
    data
}

fn trending(input: &str, job: &str) -> String {
    format!("trending {input} --keep {job} --minutes 10 --complete")
}

/// A job that began again from nothing would give the same answers. But it would not notice that
/// its old ones were changed.
#[test]
fn live_remembers_its_answers() {
    let data = paused_jobs();
    fs::rename(data.path("live/open"), data.path("live/copy")).unwrap();
    let changed = data.text("live/copy/answers").replacen("rust", "lost", 1);
    fs::write(data.path("live/copy/answers"), changed).unwrap();
    let question = trending("live/posts.txt", "live/copy");
    let ended = run(&mut command(LIVE, &data, &question));
    assert!(!ended.status.success(), "{ended:#?}");
    ended.assert_says("live/copy/answers");
    assert_digest(&ended.stdout, "e3b0c44298fc1c14");
}

#[test]
fn live_continues_open_windows() {
    let data = paused_jobs();
    let question = trending("live/posts.txt", "live/open");
    let ended = succeed(&mut command(LIVE, &data, &question));
    let answers = ended.stdout + &data.text("live/open/answers");
    assert_output(&answers, "10:10:00  #rust 30", "91bd88a83773629f");
}

#[test]
fn live_finds_its_place_in_a_pipe() {
    let data = paused_jobs();
    // The posts fit the pipe's buffer.
    let (reader, mut writer) = io::pipe().unwrap();
    writer.write_all(&data.bytes("live/posts.txt")).unwrap();
    drop(writer);
    let ended = succeed(command(LIVE, &data, &trending("-", "live/piped")).stdin(reader));
    let answers = ended.stdout + &data.text("live/piped/answers");
    assert_output(&answers, "10:10:00  #rust 30", "91bd88a83773629f");
}

#[test]
fn live_finds_its_place_in_a_compressed_log() {
    let data = paused_jobs();
    let question = trending("live/packed.log.1.gz", "live/packed");
    let ended = succeed(&mut command(LIVE, &data, &question));
    let answers = ended.stdout + &data.text("live/packed/answers");
    assert_output(&answers, "10:07:00  #rust 21", "aab9c1b83222c450");
}

/// Queries 4 and 8 were killed, and the others stopped with a savepoint.
#[test]
fn nexmark_with_splits_by_name() {
    assert_nexmark_continues("4f91dac4/data.tar.xz", &["q4", "q8", "q11", "q20"]);
}

/// Query 4 was killed, and query 11 stopped with a savepoint.
#[test]
fn nexmark_with_splits_by_fingerprint() {
    assert_nexmark_continues("d621f630/data.tar.xz", &["q4", "q11"]);
}

/// The queries have read the files in `in`, and those in `later` arrive now.
fn assert_nexmark_continues(archive: &str, queries: &[&str]) {
    let data = unpack(archive, &["in", "later", "q"]);
    for name in data.names("later") {
        let copy = data.path("in").join(&name);
        fs::copy(data.path("later").join(name), copy).unwrap();
    }
    for query in queries {
        let arguments = format!("run {query} in {query} --tasks 3");
        succeed(&mut command(NEXMARK, &data, &arguments));
        let results = data.sorted_lines(&format!("{query}/results.csv"));
        let expected = data.sorted_lines(&format!("{query}.expected"));
        assert_eq!(results, expected, "{query}");
    }
}
