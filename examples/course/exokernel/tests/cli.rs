//! The five applications, and packet filters from a user.

use example_support::cli::{self, ends_quietly_unread, ends_with, succeed};

const PROGRAM: &str = env!("CARGO_BIN_EXE_exokernel");

#[test]
fn applications_get_only_their_own_resources() {
    ends_quietly_unread(PROGRAM, &[]);
    let out = succeed(PROGRAM, &[]);
    for expected in [
        "with 36",
        "block 3 belongs to another application",
        "0x12345000 is not its memory",
        "with 30",
        "with 50",
    ] {
        assert!(out.contains(expected), "{expected}:\n{out}");
    }
    // Name, blocks, blocks written.
    for (name, blocks, written) in [
        ("a store", "8", "8"),
        ("the same with a file system's log", "24", "24"),
    ] {
        let rows = out.lines().map(|row| row.split(['│', '┆']).map(str::trim));
        let mut rows = rows.map(|row| row.skip(1).take(3).collect::<Vec<_>>());
        assert!(
            rows.any(|row| row == [name, blocks, written]),
            "{name}:\n{out}"
        );
    }
}

#[test]
fn check_verifies_filter_and_rejects_other_files() {
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &[u8]| {
        let path = folder.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.into_os_string().into_string().unwrap()
    };
    let fine = file("fine", b"\xef\xbb\xbfldabsb 23\r\nexit\r\n");
    assert!(succeed(PROGRAM, &["--check", &fine]).contains("2 instructions"));
    let endless = file("endless", b"mov r0, 1\nja -2\nexit\n");
    ends_with(1, PROGRAM, &["--check", &endless]);
    let other = file("other", b"Dear all,\n");
    ends_with(2, PROGRAM, &["--check", &other]);
    ends_with(2, PROGRAM, &["--check", "no-such-file"]);
}

#[test]
fn quick_course_commands_run() {
    cli::run_course_commands(PROGRAM);
}
