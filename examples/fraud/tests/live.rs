//! Tests that run `live` on small files, including repeated runs on the same file.

use std::fs;

use example_support::cli;

fn live(arguments: &[&str]) -> String {
    cli::succeed(env!("CARGO_BIN_EXE_live"), arguments)
}

/// Writes `lines` to a file with a byte-order mark and CRLF line endings, and returns its path.
fn file(folder: &tempfile::TempDir, lines: &[String]) -> String {
    let path = folder.path().join("lines");
    fs::write(&path, format!("\u{feff}{}\r\n", lines.join("\r\n"))).expect("a file");
    path.to_str().expect("text").to_owned()
}

#[test]
fn visitors_are_counted_and_expire() {
    let folder = tempfile::tempdir().expect("a folder");
    let hit = |visitor: u32, minute: u32| {
        format!(
            "192.0.2.{visitor} - - [21/Dec/2026:10:{minute:02}:30 +0100] \"GET / HTTP/1.1\" 200 1"
        )
    };
    let log = file(&folder, &[hit(1, 0), hit(2, 1), hit(1, 4), hit(3, 50)]);
    let keep = folder.path().join("kept");
    let arguments = ["visitors", &log, "--keep", keep.to_str().expect("text")];
    live(&arguments);
    let answers = || fs::read_to_string(keep.join("answers")).expect("answers");
    let first = answers();
    let has = |line: &str| assert!(first.lines().any(|other| other == line), "{line}: {first}");
    has("2026-12-21 09:01:00  1 visitor");
    has("2026-12-21 09:05:00  2 visitors");
    has("2026-12-21 09:35:00  0 visitors, 1 have left after 2.0 pages in 4.0 min on average");
    // There are no new lines, so nothing is written again.
    live(&arguments);
    assert_eq!(answers(), first);
}

#[test]
fn topics_are_ranked() {
    let folder = tempfile::tempdir().expect("a folder");
    let posts = [
        "#rust, #Rust!",
        "#snow",
        "#rust and #snow",
        "nothing",
        "#rust",
    ];
    let times = [
        "2026-12-21T10:00:01Z",
        "1797847202",
        "2026-12-21 10:00:03",
        "1797847204000",
    ];
    let times = times.iter().chain(["2026-12-21 10:00:05,5"].iter());
    let posts: Vec<_> = times
        .zip(posts)
        .map(|(time, post)| format!("{time} {post}"))
        .collect();
    let log = file(&folder, &posts);
    let answers = live(&["trending", &log, "--minutes", "1"]);
    assert_eq!(answers, "2026-12-21 10:01:00  #rust 3, #snow 2\n");
}

#[test]
fn timestamp_formats_are_parsed() {
    let folder = tempfile::tempdir().expect("a folder");
    let times = [
        "2020-12-21T10:00:00Z",
        "2020-12-21T11:00:00+01:00",
        "2020-12-21T11:00:00.5+0100",
        "2020-12-21 10:00:00",
        "2020-12-21 10:00:00,250",
        "2020-12-21 11:00:00 +0100",
        "2020-12-21 11:00:00 +01:00",
        "2020-12-21 10:00:00 UTC",
        "2020/12/21 10:00:00",
        "21.12.2020 10:00:00",
        "1608544800",
        "1608544800.25",
        "1608544800000",
        "1608544800000000",
        "1608544800000000000",
    ];
    let log = file(&folder, &times.map(|time| format!("{time}  -10 #tea")));
    let answers = live(&["trending", "--minutes", "1", &log]);
    assert_eq!(answers, "2020-12-21 10:01:00  #tea 15\n");
    // The fields after the time zone offset must still be parsed.
    let report = "2020-12-21 11:00:00 +0100 web-1 cpu 95".to_owned();
    let answers = live(&["monitor", &file(&folder, &[report])]);
    let answer = "2020-12-21 10:01:00  web-1 cpu is 95.0, more than 90\n";
    assert_eq!(answers, answer);
}

#[test]
fn repeatedly_reported_car_counts_once() {
    let folder = tempfile::tempdir().expect("a folder");
    let reports = [
        "2026-12-21T10:00:01Z A7/B12 car-1",
        "2026-12-21T10:00:20Z A7/B12 car-1",
        "2026-12-21T10:00:30Z A7/B12 car-2",
        "2026-12-21T10:00:50Z C3/B12 car-1",
        "2026-12-21T10:01:10Z A7/B12 car-2",
    ];
    let log = file(&folder, &reports.map(str::to_owned));
    let answers = live(&["cars", &log]);
    let mut answers: Vec<_> = answers.lines().collect();
    answers.sort_unstable();
    let expected = [
        "2026-12-21 10:01:00  A7/B12 2 cars",
        "2026-12-21 10:01:00  C3/B12 1 car",
        "2026-12-21 10:02:00  A7/B12 1 car",
    ];
    assert_eq!(answers, expected);
}

#[test]
fn silent_and_busy_machines_are_reported() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut lines = vec!["2026-12-21 09:59:40 db deploy 2.4.1".to_owned()];
    for second in (0..180).step_by(10) {
        let time = format!("2026-12-21 10:{:02}:{:02}", second / 60, second % 60);
        lines.push(format!(
            "{time} db cpu {}",
            if second < 60 { 95 } else { 40 }
        ));
        if !(60..120).contains(&second) {
            lines.push(format!("{time} web cpu 5"));
        }
    }
    let answers = live(&["monitor", &file(&folder, &lines)]);
    let mut answers: Vec<_> = answers.lines().collect();
    answers.sort_unstable();
    let expected = [
        "2026-12-21 10:01:00  db cpu is 95.0, more than 90, 80 s after deploy 2.4.1",
        "2026-12-21 10:01:20  web is silent since 2026-12-21 10:00:50",
        "2026-12-21 10:02:00  web is back after 70 s",
    ];
    assert_eq!(answers, expected);
}

#[test]
fn visitor_address_is_not_confused_with_virtual_host_or_proxy() {
    let folder = tempfile::tempdir().expect("a folder");
    let rest = "- - [21/Dec/2026:10:00:30 +0000] \"GET / HTTP/1.1\" 200 1";
    let lines = [
        "example.org:443 192.0.2.1",
        "example.org:443 192.0.2.2",
        "example.org:80 2001:db8::1",
        "www.example.org:80 pc.example.net",
        "192.0.2.1, 198.51.100.7",
        "2001:db8::1",
        "pc.example.net",
    ];
    let log = file(&folder, &lines.map(|before| format!("{before} {rest}")));
    let answers = live(&["visitors", &log]);
    assert!(
        answers.starts_with("2026-12-21 10:01:00  4 visitors\n"),
        "{answers}"
    );
}

#[test]
fn numbers_may_have_a_decimal_comma() {
    let folder = tempfile::tempdir().expect("a folder");
    let values = ["95,5", "96.5", "95,5%", "96.5 %"];
    let line = |(second, value)| format!("2026-12-21 10:00:{second:02} web-1 cpu {value}");
    let mut lines: Vec<_> = (10..).zip(values).map(line).collect();
    // "1,234" is ambiguous, because the comma could separate thousands or decimals.
    lines.push("2026-12-21 10:00:40 web-1 cpu 1,234".to_owned());
    let log = file(&folder, &lines);
    let answers = live(&["monitor", "--above", "cpu=95,9", &log]);
    let answer = "2026-12-21 10:01:00  web-1 cpu is 96.0, more than 95.9\n";
    assert!(answers.contains(answer), "{answers}");
    assert!(
        answers.contains("1 lines have a different format"),
        "{answers}"
    );
}

#[test]
fn pipes_and_compressed_files_match_plain_files() {
    let folder = tempfile::tempdir().expect("a folder");
    let posts = (0..300).map(|minute| {
        let (hour, minute) = (10 + minute / 60, minute % 60);
        format!("2026-12-21T{hour}:{minute:02}:00Z I like #rust")
    });
    let posts: Vec<_> = posts.collect();
    let log = file(&folder, &posts);
    let expected = live(&["trending", "--minutes", "2", &log]);
    assert_eq!(expected.lines().count(), 301);
    let shell = |command: &str| {
        let command = command.replace("LIVE", env!("CARGO_BIN_EXE_live"));
        let command = command.replace("LOG", &log);
        cli::succeed("bash", &["-c", &format!("set -o pipefail; {command}")])
    };
    for command in [
        "cat LOG | LIVE trending --minutes 2 -",
        "LIVE trending --minutes 2 <(cat LOG)",
        "gzip -k LOG && LIVE trending --minutes 2 LOG.gz",
    ] {
        assert_eq!(shell(command), expected, "{command}");
    }
    // A reader that closes the pipe after one line must still receive the first answer.
    let first = shell("LIVE trending --minutes 2 LOG | head -1");
    assert_eq!(Some(&first[..]), expected.split_inclusive('\n').next());
}

#[test]
fn invalid_utf8_does_not_drop_line() {
    let folder = tempfile::tempdir().expect("a folder");
    let log = folder.path().join("posts");
    let posts = b"2026-12-21T10:00:01Z caf\xe9 #tea\n2026-12-21T10:00:02Z #tea\n";
    fs::write(&log, posts).expect("a file");
    let answers = live(&["trending", "--minutes", "1", log.to_str().expect("text")]);
    assert_eq!(answers, "2026-12-21 10:01:00  #tea 2\n");
}

#[test]
fn far_future_line_is_skipped() {
    let folder = tempfile::tempdir().expect("a folder");
    let line = |minute| format!("2020-12-21 10:{minute:02}:00 web-1 cpu 95");
    let mut lines: Vec<_> = (0..30).map(line).collect();
    lines.insert(6, "2096-12-21 10:05:00 web-1 cpu 95".to_owned());
    let monitor = |lines: &[String]| {
        let answers = live(&["monitor", "--silent", "90", &file(&folder, lines)]);
        let alerts = answers.lines().filter(|line| line.contains("is 95.0"));
        (alerts.count(), answers)
    };
    let (alerts, answers) = monitor(&lines);
    assert_eq!(alerts, 30, "{answers}");
    assert!(answers.contains("1 lines are dated more than"), "{answers}");
    // A file that is dated entirely in the future, as from a simulation, is accepted.
    let later = lines.iter().map(|line| line.replace("2020-", "2096-"));
    let (alerts, answers) = monitor(&later.collect::<Vec<_>>());
    assert_eq!((alerts, answers.lines().count()), (30, 30), "{answers}");
}

#[test]
fn state_directory_is_bound_to_one_query() {
    let folder = tempfile::tempdir().expect("a folder");
    let log = file(&folder, &["2020-12-21T10:00:01Z web-1 cpu #5".to_owned()]);
    let keep = folder.path().join("kept");
    let keep = keep.to_str().expect("text");
    live(&["trending", "--keep", keep, &log]);
    let arguments = ["monitor", "--keep", keep, &log];
    let (code, printed) = cli::run(env!("CARGO_BIN_EXE_live"), &arguments);
    assert_eq!(code, Some(1), "{printed}");
    assert!(printed.contains("use a different folder"), "{printed}");
    // The log that was read has been replaced by another one.
    fs::write(&log, "2020-12-21T11:00:01Z #snow\n").expect("a file");
    let mut arguments = vec!["trending", "--keep", keep, &log];
    let (code, printed) = cli::run(env!("CARGO_BIN_EXE_live"), &arguments);
    assert_eq!(code, Some(1), "{printed}");
    assert!(printed.contains("--restart-when-cut"), "{printed}");
    arguments.push("--restart-when-cut");
    let restarted = cli::output_with_warnings(env!("CARGO_BIN_EXE_live"), &arguments);
    let errors = String::from_utf8_lossy(&restarted.stderr);
    assert!(restarted.status.success(), "{errors}");
    assert!(errors.contains("lines may be skipped"), "{errors}");
}

#[test]
fn unrecognized_input_is_an_error() {
    let folder = tempfile::tempdir().expect("a folder");
    let log = file(&folder, &["hello".to_owned(), "world".to_owned()]);
    for question in ["visitors", "cars", "trending", "monitor"] {
        cli::ends_with(1, env!("CARGO_BIN_EXE_live"), &[question, &log]);
        cli::ends_with(2, env!("CARGO_BIN_EXE_live"), &[question]);
    }
}

#[cfg(not(feature = "kafka"))]
#[test]
fn missing_kafka_feature_is_explained() {
    let arguments = ["trending", "--kafka", "127.0.0.1:9092/posts"];
    let (code, printed) = cli::run(env!("CARGO_BIN_EXE_live"), &arguments);
    assert_eq!(code, Some(1), "{printed}");
    assert!(printed.contains("--features kafka"), "{printed}");
}
