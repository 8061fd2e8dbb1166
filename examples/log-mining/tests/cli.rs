//! Queries on logs while a worker is lost, and logs as people save them.

use example_support::cli::{ends_quietly_unread, ends_with, succeed};

const PROGRAM: &str = env!("CARGO_BIN_EXE_log-mining");

#[test]
fn worker_loss_does_not_change_results() {
    // The program compares each result with that of a simple loop over the same log.
    succeed(PROGRAM, &["--lines", "20000"]);
    succeed(PROGRAM, &["--lines", "20000", "--kill-worker-at", "0"]);
    let printed = succeed(PROGRAM, &["--lines", "20000", "--copies", "2"]);
    let last = "; 0 lines were read again for 1 lost workers\n";
    assert!(printed.ends_with(last), "{printed}");
    ends_quietly_unread(PROGRAM, &["--lines", "2000"]);
}

#[test]
fn user_supplied_log_is_decoded() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("own.log");
    let path = path.to_str().unwrap();
    let text = "ERROR\t10:00\tHDFS\tgone\nno tabs\nERROR\n";
    for saved in [
        text.to_owned(),
        format!("\u{feff}{}", text.replace('\n', "\r\n")),
    ] {
        std::fs::write(path, saved).unwrap();
        assert!(succeed(PROGRAM, &["--log", path]).contains("10:00 to 10:00"));
    }
    let hadoop = "2026-12-01 10:00:01,000 ERROR [main] store.Disk: cannot write\n\tat store.Disk\n";
    std::fs::write(path, hadoop.repeat(2)).unwrap();
    let printed = succeed(PROGRAM, &["--log", path]);
    assert!(
        printed.contains("| errors                      | 2 "),
        "{printed}"
    );
    assert!(printed.contains("2 of 4 lines have no level"), "{printed}");
    // A level worse than an error, in colour, and a letter in another encoding.
    let fatal = b"\x1b[31m2026-12-01 10:00:01 FATAL\x1b[0m HDFS: Stra\xdfe gone\n";
    std::fs::write(path, fatal.repeat(3)).unwrap();
    let printed = succeed(PROGRAM, &["--log", path]);
    assert!(
        printed.contains("| 3: 2026-12-01 10:00:01 to 2026-12-01 10:00:01 "),
        "{printed}"
    );
    std::fs::write(path, "one\ntwo\n").unwrap();
    ends_with(2, PROGRAM, &["--log", path]);
    std::fs::write(path, b"\x1f\x8b\x08 packed").unwrap();
    ends_with(2, PROGRAM, &["--log", path]);
    ends_with(2, PROGRAM, &["--log", "no-such-file"]);
    ends_with(2, PROGRAM, &["--lines", "0"]);
}
