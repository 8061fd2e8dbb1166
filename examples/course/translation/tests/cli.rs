//! The program as a user runs it.

use example_support::cli::{self, ends_with, run, succeed};
use test_support::require;

const PROGRAM: &str = env!("CARGO_BIN_EXE_translation");

#[test]
fn executed_blocks_of_is_prime_are_shown() {
    let shown = succeed(PROGRAM, &[]);
    assert!(shown.contains("it answered 0x0,"), "{shown}");
    assert!(
        shown.contains("idiv esi") && shown.contains("the same"),
        "{shown}"
    );
    assert_eq!(shown.matches("block at ").count(), 3, "{shown}");
    assert!(shown.contains("JCC: ") && shown.contains("(saves the flags)"));
    assert!(!shown.contains("lahf"), "{shown}");
    // A constant must not be shown as a field of the vCPU.
    assert!(!shown.contains("],last_operand"), "{shown}");
    // 49 is not prime.
    assert!(!shown.contains("101a: mov eax,1"), "{shown}");
    assert!(shown.contains("`prime` (0x101a) has never run"), "{shown}");
    // The host jumps where the guest does, and otherwise falls through to the next instruction.
    let mut rows = shown.lines().skip_while(|row| !row.contains("1009: jge"));
    assert_eq!(
        cli::cells(rows.next().unwrap(), "1009")[2],
        "jge further on"
    );
    assert_eq!(cli::cells(rows.next().unwrap(), "100b")[2], "mov eax,ecx");
    let shown = succeed(PROGRAM, &["--argument", "7", "--bits", "32"]);
    assert!(shown.contains("it answered 0x1,"), "{shown}");
    // The exit for numbers that are not prime was never executed.
    assert!(!shown.contains("1020: xor eax,eax"), "{shown}");
    assert!(shown.contains("101a: mov eax,1"), "{shown}");
    // The first branch is always taken, and its block continues at its target.
    let shown = succeed(PROGRAM, &["--argument", "2"]);
    assert!(shown.contains("101a: mov eax,1"), "{shown}");
}

#[test]
fn hottest_guest_code_is_shown() {
    require!(program "apt-get");
    let folder = tempfile::tempdir().unwrap();
    let page = folder.path().join("hot.html");
    let page = page.to_str().unwrap();
    let commands = "dd if=/dev/zero bs=64k count=64 2>/dev/null | md5sum";
    let shown = succeed(PROGRAM, &["--run", commands, "--top", "2", "--html", page]);
    assert!(shown.contains("of the time: a program"), "{shown}");
    let [here, published] = ["translated: 0 blocks of 16-bit", "published for Windows XP"];
    assert!(shown.contains(here) && shown.contains(published), "{shown}");
    let page = std::fs::read_to_string(page).unwrap();
    assert_eq!(page.matches("<table>").count(), 2, "{page}");
}

#[test]
fn errors_set_exit_code() {
    let folder = tempfile::tempdir().unwrap();
    let empty = folder.path().join("empty");
    std::fs::write(&empty, "").unwrap();
    ends_with(1, PROGRAM, &[empty.to_str().unwrap()]);
    std::fs::write(&empty, "55 48 89 e5 c3").unwrap();
    let (code, said) = run(PROGRAM, &[empty.to_str().unwrap()]);
    assert!(code == Some(1) && said.contains("is text"), "{said}");
    ends_with(1, PROGRAM, &["no such file"]);
    ends_with(1, PROGRAM, &["--html", "no such folder/page.html"]);
    ends_with(2, PROGRAM, &["--bits", "8"]);
    ends_with(2, PROGRAM, &["--top", "3"]);
}

#[test]
fn quick_course_commands_run() {
    cli::run_course_commands(PROGRAM);
}

#[test]
fn a_store_is_interpreted_only_while_it_traps() {
    let shown = succeed(PROGRAM, &["--adapt"]);
    let stores = shown
        .lines()
        .filter(|line| line.contains("1000: mov [edi],ecx"));
    let how: Vec<_> = stores.map(|line| cli::cells(line, "1000")[1]).collect();
    let same = "the same, after a look into the TLB";
    assert_eq!(
        how,
        [same, "SIMULATE: interpreted: it often traps", same],
        "{shown}"
    );
}

#[test]
#[ignore = "long test"]
fn long_translation_slows_system_calls_and_shadow_paging_slows_page_faults() {
    require!(program "apt-get");
    let folder = tempfile::tempdir().unwrap();
    let svg = folder.path().join("bars.svg");
    // 10,000 system calls, and new processes.
    let commands = "dd if=/dev/zero bs=1 count=5000 of=/dev/null; seq 20 | xargs -n 1 /bin/true";
    let arguments = [
        "--overheads",
        "--run",
        commands,
        "--svg",
        svg.to_str().unwrap(),
    ];
    let shown = succeed(PROGRAM, &arguments);
    let counts = |cause| [1, 3, 5].map(|at| cli::cells(&shown, cause)[at].parse::<u64>().unwrap());
    let [translated, shadow, nested] = counts("system calls");
    assert!((10_000..12_000).contains(&translated), "{shown}");
    assert_eq!((shadow, nested), (0, 0), "{shown}");
    let [_, shadow, nested] = counts("page faults");
    assert!(shadow > 2 * nested && nested > 0, "{shown}");
    let [_, shadow, nested] = counts("control registers");
    assert!(shadow > 40 && nested == 0, "{shown}");
    // The background, the legend, and a bar for each design and cause.
    let drawn = std::fs::read_to_string(svg).unwrap();
    assert_eq!(drawn.matches("<rect").count(), 1 + 3 + 3 * 7);
}
