//! Values that serde does not restore, or restores only from text, are the same with any budget.

use std::fmt::Debug;

use rdd::{Data, StorageLevel};
use serde::{Deserialize, Serialize};

use super::with_budget;

/// Passes rows through each kind of buffer. `Debug` also shows scales and offsets, unlike `==`.
fn assert_unchanged<T: Data + Debug>(row: fn(u32) -> T) {
    let rows = Vec::from_iter((0..600).map(|n| (n, row(n))));
    for bytes in [1, 4_000, 1 << 30] {
        let pairs = with_budget(bytes).parallelize(rows.clone(), 1);
        let persisted = pairs.filter(|_| true).persist(StorageLevel::DiskOnly);
        let in_order = [
            persisted.clone(),
            persisted,
            pairs.partition_by(1),
            pairs
                .sorted_by_key(1, rdd::operators::Order::Ascending)
                .unwrap(),
        ];
        let mut results = Vec::from(in_order.map(|pairs| pairs.collect().unwrap()));
        for pairs in [
            pairs.reduce_by_key(2, |a, _| a),
            pairs.join(&pairs, 1).map_values(|both| both.1),
        ] {
            let mut result = pairs.collect().unwrap();
            result.sort_by_key(|pair| pair.0);
            results.push(result);
        }
        for (index, result) in results.iter().enumerate() {
            assert!(
                format!("{result:?}") == format!("{rows:?}"),
                "{index} with {bytes} bytes"
            );
        }
    }
}

#[test]
fn skipped_fields_are_kept() {
    #[derive(Clone, Debug, Serialize, Deserialize)]
    struct Row {
        name: String,
        #[serde(skip)]
        _score: u32,
    }

    #[derive(Clone, Debug, Serialize, Deserialize)]
    enum Event {
        Scored {
            id: u32,
            #[serde(skip)]
            _note: String,
        },
    }

    fn row(n: u32) -> Row {
        Row {
            name: n.to_string(),
            _score: n,
        }
    }

    assert_unchanged(|n| Some(row(n)));
    assert_unchanged(|id| Event::Scored {
        id,
        _note: id.to_string(),
    });
    // Earlier rows are on disk when the first such field appears.
    assert_unchanged(|n| (n % 200 == 199).then(|| row(n)));
    assert_unchanged(|n| (n == 599).then(|| row(n)));
}

/// The feature `chrono` must not matter, because a program can use that crate without it.
#[test]
fn offset_with_seconds_is_refused_with_any_features() {
    let old_berlin = chrono::FixedOffset::east_opt(3_208).unwrap();
    let time = chrono::DateTime::UNIX_EPOCH.with_timezone(&old_berlin);
    let rows = with_budget(1 << 30).parallelize([time], 1);
    let directory = tempfile::tempdir().unwrap();
    let saved = rows.save_as_json_lines(directory.path().join("a"));
    crate::datasets::assert_fails(saved, "whole minutes");
}

/// Results, replicas and the updates of accumulators all have this encoder.
#[test]
#[should_panic = "whole minutes"]
fn offset_with_seconds_is_not_encoded_for_another_process() {
    let old_berlin = chrono::FixedOffset::east_opt(3_208).unwrap();
    let time = chrono::DateTime::UNIX_EPOCH.with_timezone(&old_berlin);
    rdd::internal::block::Output::of(vec![vec![time]]).bytes();
}

/// The feature provides the two crates.
#[cfg(feature = "parquet")]
mod dates_and_decimals {
    use chrono::{DateTime, FixedOffset, NaiveDate, NaiveTime};
    use rust_decimal::Decimal;

    use super::*;
    use crate::datasets::assert_fails;
    use crate::workers::{collect_case, processes, rerun_in_child_process};

    #[derive(Clone, Debug, Serialize, Deserialize)]
    struct Row {
        price: Decimal,
        limits: Vec<Result<Decimal, Option<NaiveDate>>>,
        time: NaiveTime,
        instant: DateTime<FixedOffset>,
    }

    fn row(n: u32) -> Row {
        let instant = DateTime::from_timestamp((i64::from(n) - 300) << 30, n).unwrap();
        Row {
            // Row 7 has a negative zero.
            price: -Decimal::new(i64::from(n) * 100 - 700, n % 29),
            limits: vec![
                Ok(Decimal::MIN),
                Err(Some(instant.date_naive())),
                Err(Some(NaiveDate::MIN)),
                Err(Some(NaiveDate::MAX)),
            ],
            // Later rows are in a leap second.
            time: NaiveTime::from_hms_nano_opt(23, 59, 59, n * 3_000_001).unwrap(),
            instant: instant.with_timezone(&FixedOffset::west_opt(12_600).unwrap()),
        }
    }

    #[test]
    fn survive_spills_without_a_schema() {
        assert_unchanged(row);
        assert!(rdd::internal::block::encode(&[row(7)]).starts_with(b"RDB1"));
    }

    #[test]
    fn offsets_with_seconds_are_kept_or_refused() {
        fn in_old_berlin(n: u32) -> Box<DateTime<FixedOffset>> {
            Box::new(
                row(n)
                    .instant
                    .with_timezone(&FixedOffset::east_opt(3_208).unwrap()),
            )
        }
        if rerun_in_child_process().is_some() {
            return;
        }
        let moved = collect_case(&processes(), 0, |context, _| {
            context.parallelize([0], 1).map(in_old_berlin)
        });
        assert_fails(moved, "whole minutes");
        assert_unchanged(in_old_berlin);
        let rows = with_budget(1 << 30).parallelize([in_old_berlin(0)], 1);
        let directory = tempfile::tempdir().unwrap();
        assert_fails(
            rows.save_as_csv(directory.path().join("a")),
            "whole minutes",
        );
        assert_fails(
            rows.save_as_json_lines(directory.path().join("b")),
            "whole minutes",
        );
    }

    #[test]
    fn survive_processes() {
        if rerun_in_child_process().is_some() {
            return;
        }
        let rows = Vec::from_iter((0..600).map(|n| (n, row(n))));
        let moved = collect_case(&processes(), 0, |context, _| {
            context.parallelize(rows.clone(), 2).partition_by(1)
        });
        assert!(format!("{:?}", moved.unwrap()) == format!("{rows:?}"));
    }
}
