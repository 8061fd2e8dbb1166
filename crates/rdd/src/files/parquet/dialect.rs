//! The writers whose dates and timestamps do not mean what the format says.

use parquet::file::metadata::FileMetaData;
use rdd_types::calendar::DAY_SECONDS;

use super::column::Column;
use super::format::TimeUnit;
use super::kind::Kind;
use crate::row::value::{Result, RowError, Value, Zone};

/// 1582-10-15, the first day of the Gregorian calendar, in days since 1970.
const GREGORIAN_START: i64 = -141_427;
/// 1900-01-01. Java's old classes have other offsets from UTC before that day.
const TIME_ZONES_START: i64 = -25_567;

/// The timestamps of a column that stand for another value.
#[derive(Clone, Copy)]
pub(super) enum FalseTimestamps {
    /// Those before this day are in Spark's legacy calendar, and depend on the writer's time zone.
    Before(i64),
    /// The largest magnitude is an infinity of `DuckDB`.
    Infinite,
}

impl FalseTimestamps {
    pub(super) fn check(self, value: Value<'_>) -> Result<()> {
        let Value::Timestamp(time, _) = value else {
            return Ok(());
        };
        let nanos = || TimeUnit::Nanoseconds.count(time).map(i64::unsigned_abs);
        let message = match self {
            Self::Before(day) if time.seconds < day * DAY_SECONDS => {
                "so early a timestamp differs in Spark's legacy calendar: write the file with the \
                 rebase mode CORRECTED, or read the column as an i64"
            }
            Self::Infinite if nanos() == Some(i64::MAX.unsigned_abs()) => {
                "the timestamp is infinite: read the column as an i64"
            }
            _ => return Ok(()),
        };
        Err(RowError::value(message))
    }
}

/// Adapts `columns` and their members to the writer that the footer names.
pub(super) fn adapt(columns: &mut [Column], footer: &FileMetaData) {
    let spark = |key| {
        let mut entries = footer.key_value_metadata()?.iter();
        let entry =
            entries.find(|entry| entry.key.strip_prefix("org.apache.spark.") == Some(key))?;
        Some(entry.value.as_deref().unwrap_or(""))
    };
    let version = spark("version").unwrap_or("");
    let is_legacy = version.starts_with("2.") || spark("legacyDateTime").is_some();
    let is_legacy_int96 =
        version.starts_with("2.") || version.starts_with("3.0.") || spark("legacyINT96").is_some();
    let early = FalseTimestamps::Before(match spark("timeZone") {
        Some("UTC" | "Etc/UTC" | "GMT") => GREGORIAN_START,
        _ => TIME_ZONES_START,
    });
    let is_duckdb = footer
        .created_by()
        .is_some_and(|name| name.starts_with("DuckDB"));
    let mut pending = Vec::from_iter(columns);
    while let Some(column) = pending.pop() {
        match column.kind {
            Kind::Date if is_legacy => column.kind = Kind::HybridDate,
            Kind::Timestamp(_, Zone::UTC) if is_legacy => column.false_timestamps = Some(early),
            Kind::Int96 if is_legacy_int96 => column.false_timestamps = Some(early),
            // In the other units, an infinity is the greatest or least `Timestamp`.
            Kind::Timestamp(TimeUnit::Nanoseconds, _) if is_duckdb => {
                column.false_timestamps = Some(FalseTimestamps::Infinite);
            }
            _ => pending.extend(&mut column.children),
        }
    }
}

/// Returns the Gregorian day with the year, month and day that `days` has in the hybrid calendar.
/// As in Spark, a February 29 that only the Julian calendar has becomes March 1.
pub(super) fn rebase(days: i64) -> i64 {
    const JULIAN_MARCH_OF_YEAR_0: i64 = -719_470;
    const JULIAN_CENTURY_DAYS: i64 = 36_525;
    if days >= GREGORIAN_START {
        return days;
    }
    // The calendars agree in the third century, and differ by three leap days in four centuries.
    let centuries = (days - JULIAN_MARCH_OF_YEAR_0).div_euclid(JULIAN_CENTURY_DAYS);
    days + 2 - (centuries - centuries.div_euclid(4))
}
