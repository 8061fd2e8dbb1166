//! The directories in which other programs record which files of a table count.

pub(super) const ICEBERG_LOG: &str = "metadata";
/// The directory of each kind of commit log, and what it governs.
pub(super) const COMMIT_LOGS: [(&str, &str); 4] = [
    ("_delta_log", "a Delta table"),
    (ICEBERG_LOG, "an Iceberg table"),
    (".hoodie", "a Hudi table"),
    ("_spark_metadata", "the output of a Spark stream"),
];

/// Returns whether an entry with this `name` shows that its `directory` is a commit log.
pub(super) fn is_log_entry(directory: &str, name: &str) -> bool {
    match directory {
        // Other programs use this name too.
        ICEBERG_LOG => is_iceberg_metadata(name),
        _ => COMMIT_LOGS.iter().any(|(log, _)| *log == directory),
    }
}

/// Matches `v3.metadata.json` and `00003-<UUID>.metadata.json`, also with `.gz`.
fn is_iceberg_metadata(name: &str) -> bool {
    let is_number = |text: &str| text.parse::<u64>().is_ok();
    let name = name.trim_end_matches(".gz").strip_suffix(".metadata.json");
    name.map(|name| name.trim_end_matches(".gz"))
        .is_some_and(|name| {
            name.strip_prefix('v').is_some_and(is_number)
                || name
                    .split_once('-')
                    .is_some_and(|(version, id)| is_number(version) && id.len() == 36)
        })
}
