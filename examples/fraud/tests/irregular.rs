//! Tests of `live` with unusually formatted lines, wrong clocks, rotated logs and savepoints.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};
use std::time::UNIX_EPOCH;

use example_support::cli;
use tempfile::TempDir;

const LIVE: &str = env!("CARGO_BIN_EXE_live");
const TRENDING: &[&str] = &["trending", "--minutes", "1", "--top", "20"];

fn path(directory: &TempDir, name: &str) -> String {
    directory.path().join(name).to_str().unwrap().to_owned()
}

/// Runs `live` on a file that contains `text`, and returns the answers and warnings it prints.
fn run_query(question: &[&str], text: impl AsRef<[u8]>) -> String {
    let directory = tempfile::tempdir().unwrap();
    let log = path(&directory, "log");
    fs::write(&log, text).unwrap();
    cli::succeed(LIVE, &[question, &[&log]].concat())
}

fn at_ten(lines: &[&str]) -> String {
    lines
        .iter()
        .map(|line| format!("2020-12-21 10:00:00 {line}\n"))
        .collect()
}

#[track_caller]
fn assert_has(printed: &str, text: &str) {
    assert!(printed.contains(text), "no {text:?} in {printed}");
}

#[test]
fn measurement_lines_are_parsed_or_reported_as_malformed() {
    let understood = [
        "a     cpu 95.5",
        "b: cpu: 95.5",
        "c\tCPU\t\"95,5\"",
        "+0000 UTC d cpu 95.5",
    ];
    let reported = [
        "e cpu 95.5 mem 20",
        "e mem 20 cpu 95.5",
        "e cpu=95.5 mem=20",
        "e cpu 9,5,5",
        "e cpu high",
        "e | cpu | 95.5",
        "INFO e cpu 95.5",
        "CET e cpu 95.5",
    ];
    let printed = run_query(&["monitor"], at_ten(&understood) + &at_ten(&reported));
    for machine in ["a", "b", "c", "d"] {
        assert_has(
            &printed,
            &format!("10:01:00  {machine} cpu is 95.5, more than 90\n"),
        );
    }
    assert_has(&printed, "live: 8 lines have a different format");
    assert_has(
        &printed,
        "the first is \"2020-12-21 10:00:00 e cpu 95.5 mem 20\"",
    );
}

#[test]
fn car_lines_with_extra_columns_are_reported_as_malformed() {
    let printed = run_query(
        &["cars"],
        at_ten(&["A7   car-1", "A7 \"car-1\"", "A7 \"B AB 1\"", "A7 car-1 50"]),
    );
    assert_has(&printed, "A7 2 cars\n");
    assert_has(&printed, "live: 1 lines have a different format");
}

#[test]
fn equivalent_ip_addresses_count_as_one_visitor() {
    let clients = [
        "192.0.2.1:50001",
        "192.0.2.1:50002",
        "::ffff:192.0.2.1",
        "[2001:db8::1]:50001",
        "2001:DB8:0::1",
        "example.org host1.example.net",
        "192.0.2.7 192.0.2.8",
        "-",
    ];
    let lines =
        clients.map(|client| format!("{client} - - [21/Dec/2020:10:00:00 +0000] \"GET /\"\n"));
    let printed = run_query(&["visitors"], lines.concat());
    assert_has(&printed, "10:01:00  2 visitors\n");
    assert_has(&printed, "live: 3 lines have a different format");
}

#[test]
fn unicode_topics_are_normalized_and_not_truncated() {
    let posts = [
        "#caf\u{e9} #İzmir #rust #हिन्दी #น้ำ #東京",
        "#CAFE\u{301} #izmir #ＲＵＳＴ \u{200f}#हिन्दी। #น้ำ 今日は＃東京。",
        "https://example.org/#top it&#39;s",
    ];
    let expected = "2020-12-21 10:01:00  #café 2, #izmir 2, #rust 2, #हिन्दी 2, #น้ำ 2, #東京 2\n";
    assert_eq!(run_query(TRENDING, at_ten(&posts)), expected);
}

#[test]
fn posts_with_ambiguous_time_or_topic_are_reported_as_malformed() {
    let posts = at_ten(&["#a", "CET #a", "PM #a", "GMT+2 #a", "Europe/Berlin #a"]);
    let others = b"20201221100000 #a\n7 2020-12-21T10:00:00Z #a\n1608544800 #a\xe9\n";
    let printed = run_query(TRENDING, [posts.as_bytes(), others].concat());
    assert_has(&printed, "10:01:00  #a 1\n");
    assert_has(&printed, "live: 7 lines have a different format");
}

#[test]
fn sender_two_hours_ahead_does_not_suppress_answers() {
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs() / 60 * 60;
    for (start, burst) in [(now - 3_600, 3), (now - 86_400, 1), (now - 86_400, 300)] {
        let mut times: Vec<_> = (start..start + 3_600).step_by(10).collect();
        times.splice(60..60, vec![start + 7_800; burst]);
        let log = |text| -> String {
            times
                .iter()
                .map(|time| format!("{time} {text}\n"))
                .collect()
        };
        let printed = run_query(TRENDING, log("#a"));
        assert_eq!(printed.matches("#a 6\n").count(), 60, "{printed}");
        assert_has(&printed, "live: 1 times a line was dated");
        // The only silence reported must be the gap between the end of the log and the future-dated
        // lines.
        let printed = run_query(&["monitor"], log("web cpu 5"));
        assert_eq!(
            printed.matches("is back").count(),
            printed.matches("is back after 4210 s").count()
        );
    }
}

#[test]
fn machine_that_stops_reporting_is_reported_as_silent() {
    let log = "1608544800 db cpu 5\n1608544860 web cpu 5\n";
    assert_eq!(
        run_query(&["monitor"], log),
        "2020-12-21 10:00:30  db is silent since 2020-12-21 10:00:00\n"
    );
}

#[test]
fn monitor_reports_silent_machine_while_its_input_pipe_is_idle() {
    let mut live = Command::new(LIVE)
        .args(["monitor", "--silent", "1", "--late", "0", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
    writeln!(live.stdin.as_mut().unwrap(), "{now} web cpu 5").unwrap();
    let alert = BufReader::new(live.stdout.as_mut().unwrap()).lines().next();
    assert!(live.wait().unwrap().success());
    assert_has(&alert.unwrap().unwrap(), "web is silent since");
}

#[test]
fn answers_are_unaffected_by_log_rotation_and_savepoint_restore() {
    let directory = tempfile::tempdir().unwrap();
    let (log, keep) = (path(&directory, "log"), path(&directory, "kept"));
    let run = |options: &[&str]| {
        cli::succeed(
            LIVE,
            &[TRENDING, &[&log, "--keep", &keep], options].concat(),
        );
        fs::read_to_string(path(&directory, "kept/answers")).unwrap()
    };
    let (first, second) = ("1608544800 #a\n", "1608544801 #a\n1608544860 #b");
    fs::write(&log, first).unwrap();
    run(&[]);
    cli::succeed(LIVE, &["savepoint", "create", &keep, "v1"]);
    assert_has(&run(&["--complete"]), "#a 1\n");
    cli::succeed(LIVE, &["savepoint", "restore", &keep, "v1"]);
    // Simulate two rotations, a hole of zeros, and a new log that is still empty.
    fs::rename(&log, path(&directory, "log-20201220")).unwrap();
    fs::write(path(&directory, "log-20201221"), "\0".repeat(14) + second).unwrap();
    fs::write(&log, "").unwrap();
    assert_eq!(
        run(&["--complete", "--rotated", "log-*"]),
        run_query(TRENDING, [first, second].concat())
    );
    assert_eq!(
        cli::succeed(env!("CARGO_BIN_EXE_fraud"), &["savepoint", "list", &keep]),
        "v1\n"
    );
}

#[test]
#[ignore = "long test"]
fn long_file_hole_is_skipped_but_oversized_line_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let log = path(&directory, "log");
    let file = File::create(&log).unwrap();
    file.write_all_at(b"1608544800 #a\n", 0).unwrap();
    file.write_all_at(b"1608544801 #a\n", 65 << 20).unwrap();
    assert_has(&cli::succeed(LIVE, &["trending", &log]), "#a 2\n");
    file.write_all_at(b"x", 14).unwrap();
    let (code, printed) = cli::run(LIVE, &["trending", &log]);
    assert_eq!(code, Some(1));
    assert_has(&printed, "the line at byte 14 has more than 64 MiB");
}
