//! Delay patches and landmarks, with made-up debug information.

use std::process::Command;

use machine::Machine;
use machine::boot::StartState;
use race_finder::{
    Certainty, Environment, Fault, Finding, Landmark, Location, PatchProblem, Report, SourceFile,
    SourceLine, Sources,
};

use crate::common::{CODE, MEMSET, MODULE, assemble_at, kernel};

const SOURCE: &str = "\
#ifdef NEVER
#include <never.h>
#endif
#include <linux/slab.h>
struct thing { int size; } *shared;

int work(int drops)
{
\tstruct thing *thing = shared;
\tint size = thing->size;

\tif (drops)
\t\tkfree(thing);
\telse
\t\treturn thing->size;
\tthing->size = 0;
\treturn size;
}";

/// Fake debug information. It maps offset n in the module to line n, where a function from a header
/// is inlined.
struct Module<'a> {
    has_lines: bool,
    source: Option<&'a str>,
}

impl Sources for Module<'_> {
    fn lines(&self, addresses: &[(u64, Location<'_>)]) -> Vec<Vec<SourceLine>> {
        let line = |function: &str, path: &str, number: u64| SourceLine {
            function: function.to_owned(),
            path: path.to_owned(),
            number: number.try_into().unwrap(),
        };
        let lines = |(_, location): &(_, Location<'_>)| match self.has_lines
            && location.function == "work"
        {
            true => vec![
                line("get", "/a/list.h", 3),
                line("work", "/a/mine.c", location.offset),
            ],
            false => Vec::new(),
        };
        addresses.iter().map(lines).collect()
    }

    fn file(&self, path: &str) -> Option<SourceFile> {
        assert_eq!(path, "/a/mine.c");
        Some(SourceFile {
            name: "mine.c".to_owned(),
            text: self.source?.to_owned(),
        })
    }
}

fn module(source: &str) -> Module<'_> {
    Module {
        has_lines: true,
        source: Some(source),
    }
}

/// Builds the report for a use after free, with the free at line `freed` and the use at line
/// `used`.
fn report(used: u64, freed: u64, module: &Module<'_>) -> Report {
    let finding = Finding {
        fault: Fault::UseAfterFree {
            write: false,
            offset: 0,
            size: 8,
        },
        certainty: Certainty::Certain,
        processor: 0,
        stack: vec![MEMSET + 1, MODULE + used + 1],
        origin: Some((1, vec![MODULE + freed + 1])),
    };
    Report::new(&kernel("").1, &finding, &[], module)
}

/// Applies a patch with git and compiles the result.
fn apply_and_compile_patch(patch: &str, source: &str) -> String {
    let directory = tempfile::tempdir().unwrap();
    let write = |name, text| std::fs::write(directory.path().join(name), text).unwrap();
    write("mine.c", source);
    write("delay.patch", patch);
    std::fs::create_dir(directory.path().join("linux")).unwrap();
    for header in ["linux/slab.h", "linux/delay.h", "linux/random.h"] {
        write(header, "#define __maybe_unused\nvoid kfree(void *);\n");
    }
    write(
        "linux/sched.h",
        "unsigned long jiffies; int current, get_random_u32(void), preemptible(void), rcu_preempt_depth(void), \
         task_is_running(int), usleep_range(int, int), mdelay(int);\n",
    );
    let compile = "cc -I. -fsyntax-only -Werror -Wdeclaration-after-statement mine.c";
    for command in ["git apply --no-index delay.patch", compile] {
        let words: Vec<_> = command.split(' ').collect();
        let mut command = Command::new(words[0]);
        let output = command
            .args(&words[1..])
            .current_dir(&directory)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}\n{patch}");
    }
    let text = std::fs::read_to_string(directory.path().join("mine.c")).unwrap();
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
#[ignore = "system test"]
fn generated_patch_inserts_delays_before_use_and_after_free() {
    test_support::require!(program "git");
    test_support::require!(program "cc");
    let windows = SOURCE.replace('\n', "\r\n");
    for (used, freed, source, expected) in [
        (
            16,
            13,
            SOURCE,
            "if (drops) { kfree(thing); race_delay(5); } else",
        ),
        (
            16,
            13,
            &windows,
            "thing->size; race_delay(5); thing->size = 0;",
        ),
        (
            15,
            16,
            SOURCE,
            "{ race_delay(5); return thing->size; } thing->size = 0; race_delay(5);",
        ),
        (
            10,
            17,
            SOURCE,
            "shared; int race_9 __maybe_unused = race_delay(5); int size",
        ),
        (
            16,
            15,
            SOURCE,
            "return thing->size; } race_delay(5); thing->size = 0;",
        ),
    ] {
        let report = report(used, freed, &module(source));
        assert_eq!(report.missing(), []);
        let patch = report.patch().unwrap();
        let text = report.text(&Environment::default());
        assert!(
            text.contains("Subject: mine: race: use of freed memory in work\n"),
            "{text}"
        );
        assert!(text.ends_with(patch));
        let text = apply_and_compile_patch(patch, source);
        assert!(text.contains(expected), "{text}");
    }
}

#[test]
fn report_explains_missing_patch() {
    let no_statement = PatchProblem::Statement("mine.c".to_owned(), 16);
    for (has_lines, source, missing) in [
        (
            false,
            None,
            PatchProblem::DebugInformation(Some("mine".to_owned())),
        ),
        (true, None, PatchProblem::Source("/a/mine.c".to_owned())),
        (true, Some("int other;\n"), no_statement),
    ] {
        let report = report(16, 16, &Module { has_lines, source });
        assert_eq!(report.missing(), [missing]);
        assert_eq!((report.patch(), report.landmarks().len()), (None, 1));
        assert!(
            report
                .text(&Environment::default())
                .contains("There is no delay patch")
        );
    }
}

#[test]
fn landmark_resolves_to_moved_line_or_function() {
    let report = report(16, 13, &module(SOURCE));
    let file = Landmark::write_all(report.landmarks());
    let landmarks = Landmark::parse_all(&format!("\u{feff}{}", file.replace('\n', "\r\n")));
    assert_eq!(landmarks.as_deref(), Ok(report.landmarks()));
    let wrong = Landmark::parse_all(&format!("{file}work\n")).unwrap_err();
    assert!(wrong.to_string().starts_with("line 4 "), "{wrong}");

    let (ram, kernel) = kernel(&format!("{:x} t other [mine]\n", MODULE + 30));
    assemble_at(&ram, MODULE, |a| a.db(&[0x90; 30]).unwrap());
    let mut machine = Machine::loaded(ram, StartState::linux_64(CODE))
        .build()
        .unwrap();
    let mut find = |landmark: &Landmark, module: &Module<'_>| {
        let code = landmark.find(&kernel, &mut machine, module);
        (code.line, code.addresses)
    };
    let used = &report.landmarks()[0];
    let moved = SOURCE.replace("\tif (drops)", "\tlock();\n\n\tif (drops)");
    assert_eq!(find(used, &module(&moved)), (Some(18), vec![MODULE + 18]));
    let whole = (None, (MODULE..MODULE + 30).collect());
    assert_eq!(find(used, &module(&SOURCE.replace("= 0", "= 1"))), whole);
    let stripped = Module {
        has_lines: false,
        source: None,
    };
    assert_eq!(find(used, &stripped), whole);
    let renamed = Landmark::parse_all(&file.replace("work", "play")).unwrap();
    assert_eq!(find(&renamed[0], &module(SOURCE)), (None, Vec::new()));
}
