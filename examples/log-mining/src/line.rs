//! Parses the lines of a log, in the formats of common logging libraries.
//!
//! The level is a separate field before the message: `ERROR`, or in any case in brackets, after a
//! comma, after `level=`, or right after the time, as in `[error]`. The text before it is the time,
//! and the text after it that ends with a colon is the service.

/// Returns whether a line is an error; `None` if it has no level, like the lines of a stack trace.
pub(crate) fn is_error(line: &str) -> Option<bool> {
    match line.split('\t').next() {
        Some("ERROR" | "FATAL") => Some(true),
        Some("INFO" | "WARN") => Some(false),
        _ => level(line).map(|(level, _)| level == Level::Error),
    }
}

/// The time at which the line was written.
pub(crate) fn time(line: &str) -> Option<String> {
    if let Some(time) = column(line, 1) {
        return Some(time);
    }
    let (_, field) = level(line)?;
    let before = line[..field.start].trim_matches(|end: char| !end.is_alphanumeric());
    (!before.is_empty()).then(|| before.to_owned())
}

/// The service that wrote the line.
pub(crate) fn service(line: &str) -> Option<String> {
    if let Some(service) = column(line, 2) {
        return Some(service);
    }
    let (_, field) = level(line)?;
    let mut fields = fields(&line[field.end..]).map(|(_, field)| field);
    let named = fields.find(|field| !field.starts_with(['[', '(', '-']))?;
    let name = named.strip_suffix(':').filter(|name| !name.is_empty());
    name.map(str::to_owned)
}

/// A column of a line with tabs between level, time, service and message.
fn column(line: &str, number: usize) -> Option<String> {
    let mut columns = line.split('\t');
    named(columns.next()?)?;
    columns.nth(number - 1).map(str::to_owned)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Level {
    Error,
    Other,
}

/// Number of fields within which the level must appear, because the message may contain the same
/// words.
const FIELDS_MAX: usize = 8;

/// The level, and the position of its field.
fn level(line: &str) -> Option<(Level, std::ops::Range<usize>)> {
    let mut after_comma = false;
    // Whether all fields so far begin with a digit, as those of a time do.
    let mut after_time = false;
    for (start, field) in fields(line).take(FIELDS_MAX) {
        let word = field.trim_matches(|end: char| !end.is_ascii_alphabetic());
        // `[core:error]`, as in Apache's logs.
        let word = word.rsplit(':').next().unwrap_or_default();
        let (key, word) = word.split_once('=').unwrap_or(("", word));
        let word = word.trim_start_matches('"');
        let is_marked = after_comma
            || after_time
            || field.starts_with(['[', '<', '('])
            || matches!(key, "level" | "lvl" | "severity");
        let is_level = is_marked || !word.bytes().any(|letter| letter.is_ascii_lowercase());
        if is_level && let Some(level) = named(word) {
            return Some((level, start..start + field.len()));
        }
        after_comma = field.ends_with(',');
        after_time =
            (start == 0 || after_time) && field.starts_with(|first: char| first.is_ascii_digit());
    }
    None
}

fn named(word: &str) -> Option<Level> {
    let is = |level: &str| word.eq_ignore_ascii_case(level);
    if ERRORS.iter().any(|level| is(level)) {
        return Some(Level::Error);
    }
    OTHERS.iter().any(|level| is(level)).then_some(Level::Other)
}

/// Levels for errors, and worse ones.
const ERRORS: [&str; 10] = [
    "error",
    "err",
    "fatal",
    "critical",
    "crit",
    "severe",
    "alert",
    "emerg",
    "emergency",
    "panic",
];

const OTHERS: [&str; 9] = [
    "info", "warn", "warning", "debug", "trace", "notice", "verbose", "fine", "config",
];

/// The words between blanks, with their positions.
fn fields(line: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut end = 0;
    line.split_inclusive(char::is_whitespace)
        .filter_map(move |part| {
            let start = end;
            end += part.len();
            let field = part.trim_end();
            (!field.is_empty()).then_some((start, field))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_levels_are_found_in_common_formats() {
        for (line, error, time_of, service_of) in [
            ("ERROR\t10:00\tHDFS\tgone", true, "10:00", "HDFS"),
            (
                "2026-12-01 10:00:01,000 ERROR [main] store.Disk: cannot write",
                true,
                "2026-12-01 10:00:01,000",
                "store.Disk",
            ),
            (
                "081109 203615 148 INFO dfs.DataNode$PacketResponder: an ERROR that was none",
                false,
                "081109 203615 148",
                "dfs.DataNode$PacketResponder",
            ),
            (
                "2015-07-29 17:41:44,747 - WARN  [SendWorker:1@679] - Interrupted",
                false,
                "2015-07-29 17:41:44,747",
                "",
            ),
            (
                "[Sun Dec 04 04:47:44 2005] [error] mod_jk child in error state 6",
                true,
                "Sun Dec 04 04:47:44 2005",
                "",
            ),
            (
                "[Sun Dec 04 04:47:44.1 2005] [core:error] [pid 7] no such file",
                true,
                "Sun Dec 04 04:47:44.1 2005",
                "",
            ),
            (
                "2016-09-28 04:30:31, Error        CBS    Failed",
                true,
                "2016-09-28 04:30:31",
                "",
            ),
            (
                "2026-12-21 10:00:00,000 FATAL [main] hdfs.NameNode: no space left",
                true,
                "2026-12-21 10:00:00,000",
                "hdfs.NameNode",
            ),
            (
                "2026-12-21T10:00:00.123Z error db/store.go:17: cannot write",
                true,
                "2026-12-21T10:00:00.123Z",
                "db/store.go:17",
            ),
            (
                "2026/12/21 10:00:00 info http: no error",
                false,
                "2026/12/21 10:00:00",
                "http",
            ),
            (
                r#"time="2026-12-21T10:00:00Z" level=error msg="cannot write""#,
                true,
                r#"time="2026-12-21T10:00:00Z"#,
                "",
            ),
            (
                "[Mon Dec 21 10:00:00 2026] [emerg] cannot bind",
                true,
                "Mon Dec 21 10:00:00 2026",
                "",
            ),
        ] {
            assert_eq!(is_error(line), Some(error), "{line}");
            assert_eq!(time(line).unwrap_or_default(), time_of);
            assert_eq!(service(line).unwrap_or_default(), service_of);
        }
        for line in [
            "",
            "\tat org.example.Disk.write(Disk.java:7)",
            "Dec 10 06:55:46 host sshd[7]: an error occurred",
        ] {
            assert_eq!(is_error(line), None, "{line}");
        }
    }
}
