//! Further jobs, on other data: long keys, a large input, text formats, a sort and a spill.

use std::ops::Add;
use std::path::Path;
use std::sync::Arc;

use rdd::operators::Order::Ascending;
use rdd::{Context, Decimal, Label, LocalTimestamp, Text, ThreadOptions, Threads};

use crate::{PARTITIONS, Result, save};

const TRIPS: &str = "trips.parquet";

row! { Trip {
    id: i64, start: LocalTimestamp, station: Text, plan: Label, km: f64, fare: Option<Decimal>,
    note: Option<Text>,
} }

pub(crate) fn run(context: &Context, job: &str, output: &Path) -> Result {
    match job {
        "long-keys" => long_keys(context, output),
        "large-sum" => large_sum(context, output),
        "csv" => save(&context.read_csv::<Trip>("trips.csv")?, output),
        "json" => save(&context.read_json_lines::<Trip>("trips.jsonl")?, output),
        "sort" => sort(context, output),
        "spilled-sort" => {
            let options = ThreadOptions {
                workers: 2,
                memory_bytes: 32 << 20,
                ..ThreadOptions::default()
            };
            sort(
                &Context::new(Arc::new(Threads::new(options)?), PARTITIONS),
                output,
            )
        }
        _ => Err(format!("there is no job {job}").into()),
    }
}

fn long_keys(context: &Context, output: &Path) -> Result {
    row! { Visits { station: Text, id: i64 } }
    let totals = context
        .read_parquet::<Visits>(TRIPS)?
        .map(|row| (row.station, row.id))
        .reduce_by_key(PARTITIONS, Add::add)
        .map(|(station, id)| Visits { station, id });
    save(&totals, output)
}

fn large_sum(context: &Context, output: &Path) -> Result {
    row! { Amount { city: Label, amount: i64 } }
    let totals = context
        .read_parquet::<Amount>("large.parquet")?
        .map(|row| (row.city, row.amount))
        .reduce_by_key(PARTITIONS, Add::add)
        .map(|(city, amount)| Amount { city, amount });
    save(&totals, output)
}

fn sort(context: &Context, output: &Path) -> Result {
    let trips = context.read_parquet::<Trip>(TRIPS)?;
    save(
        &trips.sorted_by(PARTITIONS, Ascending, |trip| (trip.km, trip.id))?,
        output,
    )
}
