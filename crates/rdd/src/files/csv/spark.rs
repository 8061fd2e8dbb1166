//! Recognizes Spark's backslash escapes in a file that is read without `CsvFormat::escape`.

use std::path::Path;

use super::tokenizer::{Field, Quoting, Record};

pub(super) const ESCAPE_ERROR: &str = "this row seems to have Spark's escapes: set \
    CsvFormat::escape to a backslash, or to the quote if backslashes are ordinary text";

/// Returns whether the name has the form `part-00000-UUID-c000.csv`, or `.c000` in its place.
pub(super) fn is_part_file(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let stem = name.split_once(".csv").map_or("", |parts| parts.0);
    let stem = stem.trim_end_matches(|c: char| c.is_ascii_digit());
    stem.starts_with("part-") && (stem.ends_with("-c") || stem.ends_with(".c"))
}

/// Returns whether a quoted cell has backslashes, and all of them in pairs.
pub(super) fn has_escaped_backslash(record: &Record<'_>) -> bool {
    record.fields.iter().any(|field| {
        let cell = &record.bytes[field.start..field.end];
        field.quoting == Quoting::Quoted
            && cell.contains(&b'\\')
            && cell
                .split(|byte| *byte != b'\\')
                .all(|run| run.len().is_multiple_of(2))
    })
}

/// Returns whether text follows a closing quote that comes after a backslash.
pub(super) fn has_escaped_quote(record: &Record<'_>) -> bool {
    let ends_in_backslash = |field: &Field| {
        field.quoting != Quoting::None && record.bytes[field.start..field.end].ends_with(b"\\")
    };
    record.has_stray_quote && record.fields.iter().any(ends_in_backslash)
}
