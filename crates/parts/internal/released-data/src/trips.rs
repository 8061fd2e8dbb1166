//! A bicycle hire's trips, whose texts need CSV's quoting.

use std::collections::BTreeMap;

use rdd::Serde;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// A trip, which fits a row of CSV.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, rdd::Row)]
pub struct Trip {
    /// The trip's number, and the time of its start.
    pub id: u64,
    /// One of five stations.
    pub station: String,
    /// The distance.
    pub metres: u32,
    fare: f64,
    refund: Option<i64>,
    plan: Plan,
    note: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, rdd::Row)]
enum Plan {
    Single,
    Day,
    Year,
}

/// A trip with nested values, which only a self-describing format can hold.
#[derive(Clone, Debug, PartialEq, rdd::Row)]
pub struct Audit {
    trip: Trip,
    docks: BTreeMap<String, Vec<i16>>,
    reading: Serde<Reading>,
    extra: Serde<Value>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Reading {
    Count(u64),
    Text(String),
}

/// Returns the trip with the number `id`, which must be below 65,536.
pub fn trip(id: u64) -> Trip {
    let number = u16::try_from(id).expect("the archives have fewer trips");
    let index = usize::from(number);
    Trip {
        id,
        station: ["Süd", "Quay, east", "\"Old\" mill", "007", "駅"][index % 5].to_owned(),
        metres: 400 + u32::from(number) * 13,
        fare: f64::from(number) / 7.0,
        refund: (id % 4 == 1).then(|| -i64::from(number)),
        plan: [Plan::Single, Plan::Day, Plan::Year][index % 3],
        note: [None, Some("two\nlines"), Some("NA"), Some(" a;b ")][index % 4].map(str::to_owned),
    }
}

/// Returns the audit of the trip `id`, which must be below 32,768.
pub fn audit(id: u64) -> Audit {
    let number = i16::try_from(id).expect("the archives have fewer audits");
    let docks = 0..usize::from(number.unsigned_abs() % 3);
    let docks = docks.map(|dock| (format!("dock {dock}"), vec![-number; dock]));
    let reading = match id % 2 {
        0 => Reading::Count(u64::MAX - id),
        _ => Reading::Text(id.to_string()),
    };
    let extra = match id % 3 {
        0 => json!(null),
        1 => json!([id, -1, 0.25]),
        _ => json!({"lit": true}),
    };
    Audit {
        trip: trip(id),
        docks: docks.collect(),
        reading: Serde::new(&reading).expect("a number or a text is serializable"),
        extra: Serde::new(&extra).expect("JSON is serializable"),
    }
}
