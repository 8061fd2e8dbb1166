//! The table, and the scanner with a program and with another file.

use example_support::cli::{cells, ends_quietly_unread, ends_with, run, succeed};

const PROGRAM: &str = env!("CARGO_BIN_EXE_popek-goldberg");

#[test]
fn the_table_is_printed_and_programs_are_scanned() {
    // One of the seventeen instructions that Robin and Irvine found.
    assert!(succeed(PROGRAM, &[]).contains("SIDT"));
    ends_quietly_unread(PROGRAM, &[]);
    succeed(PROGRAM, &["scan", PROGRAM]);
}

#[test]
fn non_executable_input_is_rejected() {
    ends_with(2, PROGRAM, &["scan", "no-such-file"]);
    ends_with(2, PROGRAM, &["scan", "Cargo.toml"]);
}

/// Any bytes decode as code, so these would have a wrong count.
#[test]
fn raw_mode_rejects_text_and_compressed_files() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("code");
    let scan = |bytes: &[u8]| {
        std::fs::write(&path, bytes).unwrap();
        run(PROGRAM, &["scan", path.to_str().unwrap(), "--flat", "32"])
    };
    // POPF, SGDT [EAX], RET
    let (code, counted) = scan(&[0x9d, 0x0f, 0x01, 0x00, 0xc3]);
    assert_eq!(code, Some(0), "{counted}");
    assert!(counted.contains("2 places need more"), "{counted}");
    for (bytes, cause) in [
        (&b"\x1f\x8b\x08\0packed\xff"[..], "gzip -d"),
        (b"\x7fELF\x02", "leave out --flat"),
        (b"9d 0f 01 00 c3\r\n", "xxd -r -p"),
        (b"", "is empty"),
    ] {
        let (code, said) = scan(bytes);
        assert!(code == Some(2) && said.contains(cause), "{said}");
    }
}

#[test]
fn ring_1_hypervisor_needs_more_than_traps() {
    let out = succeed(PROGRAM, &["monitor"]);
    let line = |name: &str| out.lines().find(|line| line.contains(name)).unwrap();
    assert!(line("trap and emulate").contains("NO"), "{out}");
    for works in ["of its own machine", "translated", "changed kernel", "SVM"] {
        assert!(line(works).contains("yes"), "{out}");
    }
    for broken in [
        "should turn interrupts on, and leaves them as they are",
        "stores that interrupts are on",
        "stores where the monitor's descriptors are",
    ] {
        assert!(out.contains(broken), "{broken}: {out}");
    }
}

#[test]
fn quick_course_commands_run() {
    example_support::cli::run_course_commands(PROGRAM);
}

#[test]
fn static_scan_differs_from_execution() {
    let printed = succeed(PROGRAM, &["static"]);
    let misses = "misses an instruction";
    for row in [
        [
            "plain code",
            "pushfd at 0x1000",
            "pushfd at 0x1000",
            "is right",
        ],
        [
            "data between code",
            "popfd at 0x1002",
            "none",
            "overwrites data",
        ],
        [
            "a jump into an instruction",
            "none",
            "pushfd at 0x1003",
            misses,
        ],
        ["code that is patched", "none", "pushfd at 0x1009", misses],
        [
            "a module that is loaded",
            "none",
            "pushfd at 0x2000",
            misses,
        ],
        [
            "code that runs in 16-bit mode",
            "none",
            "pushf at 0x1003",
            misses,
        ],
    ] {
        assert_eq!(cells(&printed, row[0]), row);
    }
}
