//! Writes the delay patch, as a unified diff.

use std::collections::BTreeMap;
use std::fmt::Write;

use super::statements::{self, Kind};
use super::{PatchProblem, SourceFile};

/// A delay to insert before or after the statement at a given line.
pub(super) struct Insertion {
    pub(super) file: SourceFile,
    pub(super) line: usize,
    pub(super) is_after: bool,
    pub(super) milliseconds: u32,
}

/// The lines to insert at one point of a file. They are written in the order of the fields.
#[derive(Default)]
struct InsertedLines {
    /// If set, a delay of this many milliseconds is inserted, followed by a closing brace. A value
    /// of 0 inserts only the brace.
    closing: Option<u32>,
    opens_brace: bool,
    delay: u32,
    /// Whether the delay must be written as a declaration. Until 6.5, Linux did not allow a
    /// statement before a declaration.
    is_declaration: bool,
    indentation: String,
}

/// Returns the patch, unless it would be empty.
pub(super) fn build_patch(
    insertions: &[Insertion],
    missing: &mut Vec<PatchProblem>,
) -> Option<String> {
    let mut files: BTreeMap<&str, (&str, BTreeMap<usize, InsertedLines>)> = BTreeMap::new();
    for insertion in insertions {
        let SourceFile { name, text } = &insertion.file;
        let (_, gaps) = files.entry(name).or_insert((text, BTreeMap::new()));
        if add_insertion(insertion, gaps).is_none() {
            missing.push(PatchProblem::Statement(name.clone(), insertion.line));
        }
    }
    files.retain(|_, (_, gaps)| !gaps.is_empty());
    let mut patch = INTRODUCTION.to_owned();
    for (name, (text, gaps)) in &files {
        let lines: Vec<_> = text.split_inclusive('\n').collect();
        let added = gaps.iter().map(|(at, gap)| (*at, gap.render(*at)));
        let mut added: BTreeMap<_, _> = added.collect();
        let definition = added.entry(first_include_line(&lines)).or_default();
        definition.insert_str(0, RACE_DELAY_DEFINITION);
        // In a diff header, a file name that contains spaces must end with a tab.
        let end = if name.contains(' ') { "\t" } else { "" };
        let _ = write!(patch, "--- a/{name}{end}\n+++ b/{name}{end}\n");
        write_hunks(&lines, &added, &mut patch);
    }
    (!files.is_empty()).then_some(patch)
}

/// Records the lines to insert for a delay in `gaps`, which maps a line number to the lines
/// inserted after it. Returns `None` if no statement is found at the delay's line.
fn add_insertion(insertion: &Insertion, gaps: &mut BTreeMap<usize, InsertedLines>) -> Option<()> {
    let text = &insertion.file.text;
    let statement = statements::statement_at_line(text, insertion.line)?;
    let line = text.lines().nth(statement.first - 1)?;
    let indentation = &line[..line.len() - line.trim_start().len()];
    // Insert the delay before a jump statement, because a delay after it would never run.
    let after = statement.last;
    let after = after.filter(|_| insertion.is_after && statement.kind != Kind::Jump);
    let mut change = |at: usize, change: &dyn Fn(&mut InsertedLines)| {
        let gap = gaps.entry(at).or_default();
        indentation.clone_into(&mut gap.indentation);
        change(gap);
    };
    let milliseconds = insertion.milliseconds;
    if let (true, Some(last)) = (statement.is_unbraced, statement.last) {
        change(statement.first - 1, &|gap| gap.opens_brace = true);
        let delay = after.map_or(0, |_| milliseconds);
        change(last, &|gap| gap.closing = gap.closing.max(Some(delay)));
    }
    if !statement.is_unbraced || after.is_none() {
        change(after.unwrap_or(statement.first - 1), &|gap| {
            gap.delay = gap.delay.max(milliseconds);
            gap.is_declaration |= statement.kind == Kind::Declaration;
        });
    }
    Some(())
}

impl InsertedLines {
    fn render(&self, line: usize) -> String {
        let call = |milliseconds| format!("race_delay({milliseconds});");
        let mut lines = Vec::new();
        if let Some(delay) = self.closing {
            lines.extend((delay > 0).then(|| call(delay)));
            lines.push("}".to_owned());
        }
        lines.extend(self.opens_brace.then(|| "{".to_owned()));
        lines.extend((self.delay > 0).then(|| match self.is_declaration {
            true => format!("int race_{line} __maybe_unused = {}", call(self.delay)),
            false => call(self.delay),
        }));
        let lines = lines.iter();
        lines.fold(String::new(), |all, line| {
            all + &self.indentation + line + "\n"
        })
    }
}

/// Returns the line number of the first `#include` outside any `#if`, or 0 if there is none. Macros
/// that configure headers, such as `pr_fmt`, are defined before that line.
fn first_include_line(lines: &[&str]) -> usize {
    let mut depth = 0_usize;
    let include = lines.iter().position(|line| {
        let directive = line.trim_start_matches('\u{feff}').strip_prefix('#');
        let directive = directive.unwrap_or("").trim_start();
        depth += usize::from(directive.starts_with("if"));
        depth = depth.saturating_sub(directive.starts_with("endif").into());
        depth == 0 && directive.starts_with("include") && line.rfind("/*") <= line.rfind("*/")
    });
    include.map_or(0, |at| at + 1)
}

/// Writes the diff hunks. `added` maps a line number to the text to insert after that line.
fn write_hunks(lines: &[&str], added: &BTreeMap<usize, String>, patch: &mut String) {
    let gaps: Vec<_> = added.keys().copied().collect();
    let mut shift = 0;
    // Insertions whose context lines touch or overlap share a hunk.
    for near in gaps.chunk_by(|one, next| next - one <= 2 * CONTEXT_LINES) {
        let start = near[0].saturating_sub(CONTEXT_LINES);
        let end = (near[near.len() - 1] + CONTEXT_LINES).min(lines.len());
        let new: usize = near.iter().map(|at| added[at].lines().count()).sum();
        let (first, old) = (start + 1, end - start);
        let _ = writeln!(
            patch,
            "@@ -{first},{old} +{},{} @@",
            first + shift,
            old + new
        );
        for at in start..=end {
            let text = added.get(&at).filter(|_| near.contains(&at));
            for line in text.iter().flat_map(|text| text.lines()) {
                let _ = writeln!(patch, "+{line}");
            }
            if let Some(line) = lines[..end].get(at) {
                let _ = write!(patch, " {line}");
                if !line.ends_with('\n') {
                    patch.push_str("\n\\ No newline at end of file\n");
                }
            }
        }
        shift += new;
    }
}

const CONTEXT_LINES: usize = 3;
const INTRODUCTION: &str = "\
For testing only: widen a race with delays

Correct code tolerates a delay anywhere. The lengths are random, so that
two loops cannot fall into a rhythm in which they miss each other.

";
/// The C definition of `race_delay`. It chooses between sleeping and spinning at run time, because
/// a function may be called both with and without a spin lock.
const RACE_DELAY_DEFINITION: &str = "\
#include <linux/delay.h>
#include <linux/random.h>
#include <linux/sched.h>
#define race_delay(max_ms) ({ static unsigned long last; race_wait(max_ms, &last); })
static int race_wait(unsigned int max_ms, unsigned long *last)
{
\tunsigned int us = get_random_u32() % (1000 * max_ms);

\tif (*last == jiffies) /* Let an inner loop finish. */
\t\treturn 0;
\tif (preemptible() && !rcu_preempt_depth() && task_is_running(current))
\t\tusleep_range(us, us + 1);
\telse
\t\tmdelay(us / 1000);
\t*last = jiffies;
\treturn 0;
}
";
