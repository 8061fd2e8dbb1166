//! The directories in which other programs record which files of a table count.

pub(super) const ICEBERG_LOG: &str = "metadata";
/// The directory of each kind of commit log, and what it governs.
pub(super) const COMMIT_LOGS: [(&str, &str); 4] = [
    ("_delta_log", "a Delta table"),
    (ICEBERG_LOG, "an Iceberg table"),
    (".hoodie", "a Hudi table"),
    ("_spark_metadata", "the output of a Spark stream"),
];

/// Returns whether the name alone identifies a commit log. Iceberg's also needs a listing.
pub(super) fn is_log_name(name: &str) -> bool {
    name != ICEBERG_LOG && COMMIT_LOGS.iter().any(|(log, _)| *log == name)
}
