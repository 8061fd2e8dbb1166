//! Formats the report: a table of counts, and a list of the counts that differ from the baseline.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use comfy_table::{CellAlignment, Table, presets};
use indicatif::HumanCount;

use super::results::{Counts, Results, Section};

/// Results, and an optional baseline.
#[derive(Debug)]
pub(super) struct Comparison<'a> {
    now: &'a Results,
    before: Option<&'a Results>,
    /// In percent.
    threshold: f64,
}

impl<'a> Comparison<'a> {
    pub(super) fn new(now: &'a Results, before: Option<&'a Results>, threshold: f64) -> Self {
        Self {
            now,
            before,
            threshold,
        }
    }

    /// The number of sections that have grown by more than the threshold.
    pub(super) fn regression_count(&self) -> usize {
        let pairs = self.common_sections();
        pairs
            .filter(|(section, before)| growth_percent(&section.counts, before) > self.threshold)
            .count()
    }

    /// Whether there is a baseline, but no count to compare with it.
    pub(super) fn has_unrelated_baseline(&self) -> bool {
        self.before.is_some() && self.common_sections().next().is_none()
    }

    /// Returns each section that both runs have, together with its counts in the baseline.
    fn common_sections(&self) -> impl Iterator<Item = (&Section, &Counts)> {
        let sections = self.now.sections.iter();
        sections.filter_map(|section| Some((section, self.before?.section(&section.name)?)))
    }

    fn table(&self) -> Table {
        let mut table = Table::new();
        table.load_style(presets::ASCII_MARKDOWN);
        let change = self.before.map(|_| "change");
        table.set_header(COLUMNS.into_iter().chain(change));
        for Section { name, counts } in &self.now.sections {
            let numbers = [
                counts.instructions(),
                counts.program,
                counts.kernel,
                counts.system_calls.values().sum(),
                counts.page_faults,
                counts.allocations.values().sum(),
            ];
            let numbers = numbers.map(|number| HumanCount(number).to_string());
            let change = self.before.map(|before| match before.section(name) {
                None => "new".to_owned(),
                Some(before) if before.instructions() == counts.instructions() => "0".to_owned(),
                Some(before) => format!("{:+.2} %", growth_percent(counts, before)),
            });
            table.add_row(
                [sanitize_for_terminal(name)]
                    .into_iter()
                    .chain(numbers)
                    .chain(change),
            );
        }
        for column in table.column_iter_mut().skip(1) {
            column.set_cell_alignment(CellAlignment::Right);
        }
        table
    }

    fn write_system_calls(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut heading = "\nsystem calls:\n";
        for Section { name, counts } in &self.now.sections {
            let mut calls: Vec<_> = counts.system_calls.iter().collect();
            calls.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
            let calls = calls.into_iter();
            let calls = calls.map(|(call, count)| format!("{call} {}", HumanCount(*count)));
            let calls = calls.collect::<Vec<_>>().join(", ");
            if !calls.is_empty() {
                let heading = std::mem::take(&mut heading);
                writeln!(f, "{heading}- {}: {calls}", sanitize_for_terminal(name))?;
            }
        }
        Ok(())
    }

    fn write_changes(&self, f: &mut fmt::Formatter<'_>, before: &Results) -> fmt::Result {
        let mut lines = Vec::new();
        for (section, before) in self.common_sections() {
            let changes = describe_count_changes(&section.counts, before).join(", ");
            let is_regression = growth_percent(&section.counts, before) > self.threshold;
            let mark = if is_regression { " (regression)" } else { "" };
            if !changes.is_empty() {
                lines.push(format!("{}{mark}: {changes}", section.name));
            }
        }
        let earlier = before.sections.iter();
        let gone = earlier.filter(|section| self.now.section(&section.name).is_none());
        lines.extend(gone.map(|section| format!("{}: no longer counted", section.name)));
        for (name, was) in &before.setting {
            if self.now.setting.get(name) != Some(was) {
                lines.push(format!("the {name} was {was}"));
            }
        }
        if !lines.is_empty() {
            writeln!(f, "\nchanges:")?;
        }
        for line in lines {
            writeln!(f, "- {}", sanitize_for_terminal(&line))?;
        }
        let (regressions, compared) = (self.regression_count(), self.common_sections().count());
        let threshold = self.threshold;
        writeln!(
            f,
            "\n{regressions} of {compared} counts grew by more than {threshold} %"
        )
    }
}

impl fmt::Display for Comparison<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f)?;
        for (name, value) in &self.now.setting {
            writeln!(f, "- {name}: {}", sanitize_for_terminal(value))?;
        }
        if !self.now.sections.is_empty() {
            writeln!(f, "\n{}", self.table())?;
        }
        self.write_system_calls(f)?;
        match self.before {
            Some(before) => self.write_changes(f, before),
            None => Ok(()),
        }
    }
}

/// The growth of the instruction count, in percent.
fn growth_percent(now: &Counts, before: &Counts) -> f64 {
    let (now, before) = (now.instructions() as f64, before.instructions() as f64);
    (now - before) * 100.0 / before.max(1.0)
}

/// Lists the counts that differ between the runs, such as `system call read +2`.
fn describe_count_changes(now: &Counts, before: &Counts) -> Vec<String> {
    let mut all = vec![
        ("program".to_owned(), now.program, before.program),
        ("kernel".to_owned(), now.kernel, before.kernel),
        (
            "page faults".to_owned(),
            now.page_faults,
            before.page_faults,
        ),
    ];
    for (kind, now, before) in [
        ("system call", &now.system_calls, &before.system_calls),
        ("allocation", &now.allocations, &before.allocations),
    ] {
        let count = |counts: &BTreeMap<String, u64>, name| counts.get(name).copied().unwrap_or(0);
        let names: BTreeSet<_> = now.keys().chain(before.keys()).collect();
        for name in names {
            all.push((
                format!("{kind} {name}"),
                count(now, name),
                count(before, name),
            ));
        }
    }
    all.retain(|(_, now, before)| now != before);
    let change = |(name, now, before): (String, u64, u64)| {
        let sign = if now > before { '+' } else { '-' };
        format!("{name} {sign}{}", HumanCount(now.abs_diff(before)))
    };
    all.into_iter().map(change).collect()
}

/// Sanitizes a name for the terminal. Names come from the guest and from files, and may contain
/// control characters.
fn sanitize_for_terminal(text: &str) -> String {
    text.replace(char::is_control, " ")
}

const COLUMNS: [&str; 7] = [
    "name",
    "instructions",
    "program",
    "kernel",
    "system calls",
    "page faults",
    "allocations",
];

#[cfg(test)]
mod tests {
    use super::*;

    fn results(kernel: &str, sections: &[(&str, u64, u64)]) -> Results {
        let sections = sections.iter().map(|&(name, program, reads)| Section {
            name: name.to_owned(),
            counts: Counts {
                program,
                system_calls: [("read".to_owned(), reads)].into(),
                ..Counts::default()
            },
        });
        let setting = [("kernel".to_owned(), kernel.to_owned())];
        Results::new(setting.into(), sections.collect())
    }

    #[test]
    fn regression_requires_growth_above_threshold() {
        let before = results(
            "6.1",
            &[("a", 1000, 1), ("b", 1000, 1), ("c", 1000, 2), ("d", 1, 1)],
        );
        let now = results(
            "6.12",
            &[("a", 1010, 1), ("b", 1011, 2), ("c", 5, 1), ("e", 9, 1)],
        );
        let comparison = Comparison::new(&now, Some(&before), 1.0);
        assert_eq!(comparison.regression_count(), 1);
        let expected = "\
changes:
- a: program +10
- b (regression): program +11, system call read +1
- c: program -995, system call read -1
- d: no longer counted
- the kernel was 6.1

1 of 3 counts grew by more than 1 %
";
        assert!(comparison.to_string().ends_with(expected), "{comparison}");
        assert_eq!(
            Comparison::new(&now, Some(&before), 0.0).regression_count(),
            2
        );
        assert_eq!(Comparison::new(&now, None, 0.0).regression_count(), 0);
    }
}
