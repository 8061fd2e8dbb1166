//! The walk of `two-stages.walk`, and invalid descriptions.

use example_support::cli::{self, ends_quietly_unread, ends_with, fails_on_a_full_disk, succeed};

const PROGRAM: &str = env!("CARGO_BIN_EXE_nested-walk");

#[test]
fn walk_reaches_expected_address_and_is_drawn() {
    let folder = tempfile::tempdir().unwrap();
    let drawing = folder.path().join("walk.svg");
    let printed = succeed(PROGRAM, &["--svg", drawing.to_str().unwrap()]);
    for word in ["0x5123", "0xc123", "26"] {
        assert!(printed.contains(word), "{word}: {printed}");
    }
    for arguments in [&[][..], &["--help"]] {
        ends_quietly_unread(PROGRAM, arguments);
        fails_on_a_full_disk(PROGRAM, arguments);
    }
    let drawing = std::fs::read_to_string(drawing).unwrap();
    assert!(drawing.trim_end().ends_with("</svg>"));
    for result in ["entry at GPA 0x7014 is 0x8067", "GPA 0x8123 is UPA 0xc123"] {
        assert!(drawing.contains(result), "{result}: {drawing}");
    }
}

#[test]
fn each_field_of_the_merged_block_has_its_source() {
    let printed = succeed(PROGRAM, &["--control-blocks"]);
    for (field, merged) in [
        ("guest RIP", "0x202000"),
        ("host RIP", "0xf000"),
        ("exits on", "interrupt, CPUID, HLT"),
        ("EPT root", "0x28000"),
        ("TSC offset", "1200"),
    ] {
        assert_eq!(cli::cells(&printed, field)[3], merged, "{printed}");
    }
    assert!(printed.contains("interrupt in L2: L0 handles"), "{printed}");
    assert!(printed.contains("HLT in L2: L0 passes the exit on to L1, at 0x10f000"));
}

#[test]
fn migration_changes_only_host_tables() {
    let here = |name: &str| format!("{}/{name}", env!("CARGO_MANIFEST_DIR"));
    let printed = succeed(PROGRAM, &[&here("moved.walk")]);
    let places = ["HPA 0x36000", "HPA 0x35004", "0x31067", "HPA 0x33123"];
    assert!(places.iter().all(|at| printed.contains(at)), "{printed}");
    // The page of a guest's table has not been migrated yet.
    let (code, printed) = cli::run(PROGRAM, &[&here("post-copy.walk")]);
    assert_eq!(code, Some(1), "{printed}");
    assert!(printed.contains("nested page fault at 0x7014"), "{printed}");
}

#[test]
fn merged_stages_shorten_walk_to_same_address() {
    let folder = tempfile::tempdir().unwrap();
    let merged = folder.path().join("merged.walk");
    let merged = merged.to_str().unwrap();
    let printed = succeed(PROGRAM, &["--merge", merged]);
    assert!(printed.ends_with("8 references, not 26\n"), "{printed}");
    let printed = succeed(PROGRAM, &[merged]);
    assert!(printed.contains("0xc123 after 8 references"), "{printed}");
    // There is only one stage below the guest's afterwards.
    ends_with(2, PROGRAM, &[merged, "--merge", merged]);
    // Other formats.
    let deep = "stage 4-level 0\nstage ept4 0x10000\nstage 4-level 0x20000\nwalk 0x5123 read\n";
    let identity = |table: u64, flags: u64, page: u64| {
        let next = |at: u64| format!("entry64 {at:#x} {:#x}\n", (at + 0x1000) | flags);
        let tables = [0, 0x1000].map(|level| next(table + level)).concat();
        format!("{tables}entry64 {:#x} {page:#x}\n", table + 0x2000)
    };
    // 2 MiB pages, each mapped to the same address.
    let tables = [
        identity(0, 0x27, 0xe7),
        identity(0x1_0000, 0x107, 0x3b7),
        identity(0x2_0000, 0x27, 0xe7),
    ];
    std::fs::write(merged, deep.to_owned() + &tables.concat()).unwrap();
    let printed = succeed(PROGRAM, &[merged, "--merge", merged]);
    assert!(printed.contains("0x5123 after 19 references"), "{printed}");
}

#[test]
fn arm_tables_are_walked_and_merged() {
    let folder = tempfile::tempdir().unwrap();
    let [file, merged] = ["arm.walk", "merged.walk"].map(|name| folder.path().join(name));
    // Three dimensions: each has three-level tables that map one 2 MiB block to the same address.
    let tables = [0u64, 0x1_0000, 0x2_0000].map(|root| {
        let leaf = if root == 0 { 0x741 } else { 0x7fd };
        format!(
            "entry64 {root:#x} {:#x}\nentry64 {:#x} {:#x}\nentry64 {:#x} {leaf:#x}\n",
            (root + 0x1000) | 3,
            root + 0x1000,
            (root + 0x2000) | 3,
            root + 0x2000,
        )
    });
    let text = "stage arm 0\nstage arm 0x10000\nstage arm 0x20000\nwalk 0x5123 read\n";
    std::fs::write(&file, text.to_owned() + &tables.concat()).unwrap();
    let merged = merged.to_str().unwrap();
    let printed = succeed(PROGRAM, &[file.to_str().unwrap(), "--merge", merged]);
    // (3 + 1) ^ 3 - 1, and 3 tables with merged ones of 4 levels.
    assert!(printed.contains("0x5123 after 63 references"), "{printed}");
    assert!(printed.ends_with("19 references, not 63\n"), "{printed}");
    let registers = succeed(PROGRAM, &["--arm-registers"]);
    assert!(registers.contains("TTBR0_EL2"), "{registers}");
}

#[test]
fn description_file_is_decoded_or_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("tables");
    let path = path.to_str().unwrap();
    // A walk through missing tables finds no translation: exit code 1.
    let text = "stage legacy 0\nwalk 0 read\n";
    let utf16 = |text: &str| -> Vec<u8> {
        let units = std::iter::once(0xfeff).chain(text.encode_utf16());
        units.flat_map(u16::to_le_bytes).collect()
    };
    for saved in [
        text.into(),
        format!("\u{feff}{}", text.replace('\n', "\r\n")).into_bytes(),
    ] {
        std::fs::write(path, saved).unwrap();
        ends_with(1, PROGRAM, &[path]);
    }
    std::fs::write(path, utf16(text)).unwrap();
    ends_with(2, PROGRAM, &[path]);
    std::fs::write(path, "stage legacy no-number\n").unwrap();
    ends_with(2, PROGRAM, &[path]);
    ends_with(2, PROGRAM, &["no-such-file"]);
}

#[test]
fn quick_course_commands_run() {
    cli::run_course_commands(PROGRAM);
}
