//! `softmetal count`: exact counts of programs. Skipped without apt or gcc.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use test_support::require;

use crate::common::{RunOutput, TempFile, compile, count_command};

const PROGRAM: &str = r#"
#include <dirent.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/random.h>
#include <sys/stat.h>
#include <unistd.h>
#define MARK(request, name) { unsigned a = 0x4000c071, c = request; \
    asm volatile("cpuid" : "+a"(a), "+c"(c) : "S"(name), "D"(sizeof name - 1) : "rbx", "rdx", "memory"); }
static void *spin(void *rounds) { for (volatile long i = 0; i < (long)rounds; i++); return 0; }
int main(int count, char **words) {
    char loop[] = "loop", calls[] = "calls", threads[] = "threads";
    int times = atoi(words[1]);
    if (!times) return 7;
    /* Longer than two ticks of the timer. */
    asm volatile("mov $0x4000c071, %%eax; mov $1, %%ecx; cpuid;"
        "mov $3000000, %%ecx; 1: dec %%ecx; jnz 1b;"
        "mov $0x4000c071, %%eax; mov $2, %%ecx; cpuid"
        :: "S"(loop), "D"(4L) : "rax", "rbx", "rcx", "rdx", "memory");
    void *volatile memory = malloc(8);
    MARK(1, calls);
    for (int i = 0; i < times; i++) { getppid(); memory = malloc(8); }
    MARK(2, calls);
    unsigned short seed;
    getrandom(&seed, sizeof seed, 0);
    pthread_t other;
    MARK(1, threads);
    pthread_create(&other, 0, spin, (void *)(long)seed);
    spin((void *)100000);
    pthread_join(other, 0);
    MARK(2, threads);
    struct stat own;
    stat("program", &own);
    printf("%lu", own.st_ino);
    DIR *folder = opendir("data");
    for (struct dirent *entry; (entry = readdir(folder));) printf(" %s", entry->d_name);
    printf(" %d %d %s\n", seed, !fopen("new", "wx"), getenv("OUTSIDE"));
    return 0;
}
"#;

fn count(dir: &Path, arguments: &[&str]) -> RunOutput {
    let mut command = count_command(&[&["--cpus=2"], arguments].concat());
    let command = command.current_dir(dir);
    let command = command.env("OUTSIDE", arguments.join(" "));
    command.output().unwrap().into()
}

fn sections(file: &Path) -> Value {
    let results: Value = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
    results["sections"].clone()
}

#[test]
#[ignore = "system test"]
fn counts_are_deterministic_and_show_regressions() {
    let given = TempFile::new("work.c", PROGRAM.as_bytes());
    require!(program "apt-get");
    if compile(&given, &["-O1", "-pthread"]).is_none() {
        return;
    }
    let dir = given.dir();
    for name in ["data/c", "data/a", "data/d", "data/b"] {
        fs::create_dir_all(dir.join(name)).unwrap();
    }
    let first = count(dir, &["--results=a.json", "--", "./program", "1"]);
    assert_eq!(first.code, Some(0), "{first:?}");
    // The program's output shows that it could create its file and did not inherit our environment.
    assert!(first.out.ends_with(" 0 (null)\n"), "{first:?}");
    assert!(first.out.contains(" . .. a b c d "), "{first:?}");
    assert!(first.errors.contains("kernel: vmlinuz"), "{first:?}");
    assert!(!dir.join("new").exists());
    let counts = sections(&dir.join("a.json"));
    assert_eq!(counts[0]["name"], "loop");
    assert_eq!(counts[0]["program"], 6_000_004);
    assert!(counts[0]["interrupts"].as_u64() > Some(0));
    assert_eq!(counts[1]["system_calls"], json!({ "getppid": 1 }));
    assert_eq!(counts[1]["allocations"], json!({ "malloc": 1 }));
    assert!(counts[1]["kernel"].as_u64() > Some(50));

    // Replace the program with a copy that has a new inode and new timestamps, as a rebuild would.
    fs::copy(dir.join("program"), dir.join("copy")).unwrap();
    fs::rename(dir.join("copy"), dir.join("program")).unwrap();
    let again = count(dir, &["--results=b.json", "--", "./program", "1"]);
    assert_eq!((again.code, &again.out), (Some(0), &first.out), "{again:?}");
    assert_eq!(sections(&dir.join("b.json")), counts);

    let more = count(dir, &["--results=a.json", "--", "./program", "2"]);
    assert_eq!((more.code, &more.out), (Some(1), &first.out), "{more:?}");
    let line = more
        .errors
        .lines()
        .find(|line| line.contains("(regression)"));
    let line = line.unwrap_or_default();
    assert!(line.starts_with("- calls"), "{more:?}");
    assert!(line.ends_with("system call getppid +1, allocation malloc +1"));
    assert_eq!(sections(&dir.join("a.json")), counts, "the baseline stays");

    let failed = count(dir, &["--results=c.json", "--", "./program", "0"]);
    assert_eq!(failed.code, Some(7), "{failed:?}");
    assert!(!dir.join("c.json").exists());
}

/// A program that imitates criterion's output and clock reads for `--list`, `--test` and
/// `--profile-time`. Its benchmarks also print lines that look like criterion's.
const BENCH: &str = r#"
use std::hint::black_box;
use std::time::{Duration, Instant};
#[inline(never)]
fn call(iterations: u32, measured: &mut dyn FnMut(u32)) -> Duration {
    let all = Instant::now();
    black_box(std::process::id());
    measured(iterations);
    black_box(all.elapsed())
}
fn bench(name: &str, measured: &mut dyn FnMut(u32)) {
    if std::env::args().any(|word| word == "--list") {
        return println!("{name}: benchmark");
    }
    if std::env::args().any(|word| word == "--test") {
        println!("Testing {name}");
        call(1, measured);
        return println!("Success");
    }
    assert!(std::env::args().any(|word| word == "--profile-time=1"));
    let one_write = format!("Benchmarking {name}: Profiling for 1.0000 s");
    eprintln!("{one_write}");
    let (mut iterations, mut elapsed) = (1, Duration::ZERO);
    while elapsed.as_secs() < 1 {
        elapsed += call(iterations, measured);
        iterations *= 2;
    }
    println!("Benchmarking {name}: Complete (Analysis Disabled)");
}
fn main() {
    assert!(std::env::var("CRITERION_HOME").is_ok());
    let once = std::sync::Once::new();
    bench("parent", &mut |iterations| {
        let start = Instant::now();
        for _ in 0..iterations {
            once.call_once(std::thread::yield_now);
            black_box(std::os::unix::process::parent_id());
        }
        black_box(start.elapsed());
    });
    println!("Testing prints");
    black_box(Instant::now().elapsed());
    println!("Success");
    print!("preparing... ");
    bench("prints", &mut |iterations| {
        let start = Instant::now();
        for _ in 0..iterations {
            println!("Success");
            println!("Testing something");
            black_box(std::os::unix::process::parent_id());
        }
        black_box(start.elapsed());
        print!("unfinished");
    });
    let mut counted = None;
    bench("marked", &mut |iterations| {
        let work = || (0..iterations).for_each(|_| drop(black_box(Box::new(1))));
        counted = count_all::measure("", work).1;
    });
    println!("{}", counted.unwrap_or(0));
}
"#;

#[test]
#[ignore = "system test"]
fn counts_cargo_benchmarks() {
    require!(program "apt-get");
    let given = TempFile::new("timed.rs", BENCH.as_bytes());
    let markers = concat!(env!("CARGO_MANIFEST_DIR"), "/../parts/guests/count-all");
    let manifest = format!(
        "[package]\nname = 'mine'\nedition = '2021'\n[workspace]\n\
         [dependencies]\ncount-all = {{ path = {markers:?}, default-features = false }}\n\
         [[bench]]\nname = 'timed'\npath = 'timed.rs'\nharness = false\n"
    );
    fs::write(given.dir().join("Cargo.toml"), manifest).unwrap();
    let cargo = [env!("CARGO"), "bench", "--offline", "--target-dir=target"];
    let ended = count(given.dir(), &[&["--results=a", "--"], &cargo[..]].concat());
    assert_eq!(ended.code, Some(0), "{ended:?}");
    let mut counts = sections(&given.dir().join("a"));
    for (index, name, calls) in [(4, "prints (warm x2)", 2), (1, "prints", 1)] {
        let section = counts.as_array_mut().unwrap().remove(index);
        assert_eq!(section["name"], format!("mine/timed: {name}"));
        assert_eq!(
            section["system_calls"],
            json!({ "getppid": calls, "write": 2 * calls })
        );
    }
    assert_eq!(counts[0]["name"], "mine/timed: parent");
    assert_eq!(
        counts[0]["system_calls"],
        json!({ "getppid": 1, "sched_yield": 1 })
    );
    assert_eq!(counts[1]["name"], "mine/timed: marked");
    assert_eq!(counts[1]["allocations"], json!({ "malloc": 1 }));
    let sum = ["program", "kernel"].map(|part| counts[1][part].as_u64().unwrap());
    let told = format!("Success\n{}\n", sum[0] + sum[1]);
    assert!(ended.out.ends_with(&told), "{ended:?}");
    assert_eq!(counts[2]["name"], "mine/timed: parent (warm x2)");
    assert_eq!(counts[2]["system_calls"], json!({ "getppid": 2 }));
    assert_eq!(counts[3]["allocations"], json!({ "malloc": 2 }));
    assert_eq!(counts[4], Value::Null);
}

#[test]
#[ignore = "long test"]
fn long_counts_whole_program_without_markers() {
    require!(program "apt-get");
    let dir = tempfile::tempdir().unwrap();
    let dd = [
        "dd",
        "if=/dev/zero",
        "of=/dev/null",
        "count=100",
        "status=none",
    ];
    let ended = count(dir.path(), &[&["--results=a", "--"], &dd[..]].concat());
    assert_eq!(ended.code, Some(0), "{ended:?}");
    let counts = &sections(&dir.path().join("a"))[0];
    assert_eq!(counts["name"], "dd");
    assert_eq!(counts["system_calls"]["write"], 100);
    assert_eq!(counts["system_calls"]["execve"], 1);
    assert!(counts["page_faults"].as_u64() > Some(10));
    assert!(!ended.errors.contains("warning"), "{ended:?}");

    // Count a different program, which has no section in common with the baseline. Its standard
    // input is not forwarded.
    let mut other = count_command(&["--cpus=2", "--baseline=a", "--results=b", "--", "wc"]);
    other
        .current_dir(&dir)
        .stdin(fs::File::open(dir.path().join("a")).unwrap());
    let other = RunOutput::from(other.output().unwrap());
    assert_eq!(other.code, Some(1), "{other:?}");
    assert!(other.errors.contains("nothing was compared"), "{other:?}");
    assert!(other.errors.contains("standard input"), "{other:?}");
    assert_eq!(sections(&dir.path().join("b"))[0]["name"], "wc");
}

#[test]
fn invalid_input_fails_before_boot() {
    let other = TempFile::new("other.json", b"{}");
    let newer = TempFile::new("newer.json", b"\xef\xbb\xbf{\"format\": 2}\r\n");
    for (arguments, expected) in [
        (&[][..], "<PROGRAM>"),
        (&["--", "./none"], "not an executable file"),
        (&["--threshold=x", "--", "true"], "a percentage"),
        (&["--env=NOT_SET_", "--", "true"], "not set here"),
        (&["--baseline=none", "--", "true"], "cannot read none"),
        (&["--results", other.path(), "--", "true"], "no results"),
        (
            &["--baseline", newer.path(), "--", "true"],
            "update softmetal",
        ),
    ] {
        let ended = RunOutput::from(count_command(arguments).output().unwrap());
        assert_eq!(ended.code, Some(2), "{ended:?}");
        assert!(ended.errors.contains(expected), "{ended:?}");
    }
}

#[test]
#[ignore = "system test"]
fn overwritten_output_fails_run_but_keeps_counts() {
    require!(program "apt-get");
    for (script, error) in [
        ("echo one; echo two > /dev/fd/1", "may have overwritten"),
        (
            "echo one >> /proc/self/fd/2; echo two >&2",
            "may have overwritten",
        ),
        ("echo one > /dev/stdout", "/dev/stdout is lost"),
        ("exec cp /proc/sys/kernel/ostype /dev/fd/1", ""),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("counts.json");
        let mut command = count_command(&[
            "--results",
            file.to_str().unwrap(),
            "--",
            "sh",
            "-c",
            script,
        ]);
        let ended = RunOutput::from(command.output().unwrap());
        assert_eq!(ended.code, Some(i32::from(!error.is_empty())), "{ended:?}");
        assert!(ended.errors.contains(error), "{ended:?}");
        assert_eq!(ended.out == "Linux\n", error.is_empty(), "{ended:?}");
        let stored = fs::read_to_string(file).unwrap();
        assert!(
            stored.contains("execve") && !stored.contains("lost_output"),
            "{stored}"
        );
    }
}
