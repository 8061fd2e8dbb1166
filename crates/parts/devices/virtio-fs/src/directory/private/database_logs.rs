//! A database and its log, which count as one file.
//!
//! A database's program applies any log that it finds. One side's log would therefore undo the
//! other side's commits, although the two sides have left no file in common.

/// The logs of SQLite and `DuckDB` have their database's name, followed by one of these.
const SUFFIXES: [&[u8]; 3] = [b"-wal", b"-journal", b".wal"];

pub(super) fn is_log(name: &[u8]) -> bool {
    SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}

/// The names of the database that `name` may belong to, and of its logs.
pub(super) fn related_names(name: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let database = SUFFIXES
        .iter()
        .find_map(|suffix| name.strip_suffix(*suffix));
    let database = database.unwrap_or(name);
    let logs = SUFFIXES
        .iter()
        .map(move |suffix| [database, suffix].concat());
    logs.chain([database.to_vec()])
}
