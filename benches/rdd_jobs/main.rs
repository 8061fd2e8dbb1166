//! Everyday jobs on tables, for `peers/table_jobs/run.py`.
//!
//! They use the obvious operator, the default options, the default allocator and the plain release
//! profile. The same ten jobs run with the field types of `rdd`, and with `String`, `chrono` and
//! `rust_decimal`.

use std::path::Path;

use rdd::{ParquetFormat, Rdd, Row};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

const PARTITIONS: usize = 2;

macro_rules! row {
    ($name:ident { $($field:ident: $type:ty),* $(,)? }) => {
        #[derive(Clone, rdd::Row)]
        struct $name { $($field: $type),* }
    };
}

mod more;

mod own {
    use rdd::{Date, Decimal, Label, Text, Timestamp};
    include!("jobs.rs");
}

mod standard {
    use std::string::{String as Label, String as Text};

    use chrono::NaiveDate as Date;
    use rust_decimal::Decimal;

    type Timestamp = chrono::DateTime<chrono::Utc>;
    include!("jobs.rs");
}

fn save<T: Row>(rows: &Rdd<T>, output: &Path) -> Result {
    Ok(rows.save_as_parquet_rows_with(output, &ParquetFormat::default().decimals(12, 2))?)
}

fn main() -> Result {
    let usage =
        "usage: rdd-jobs (own | standard | more) JOB OUTPUT, in the directory of the tables";
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [jobs, job, output] = &arguments[..] else {
        return Err(usage.into());
    };
    let run = match jobs.as_str() {
        "own" => own::run,
        "standard" => standard::run,
        "more" => more::run,
        _ => return Err(usage.into()),
    };
    run(&rdd::Context::local(2)?, job, Path::new(output))
}
