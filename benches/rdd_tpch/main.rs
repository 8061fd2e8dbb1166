//! The 22 queries of TPC-H, from Parquet to Parquet, for `peers/tpch/run.py`.
//!
//! They are written and built as a user would: structs with `Date` and `Decimal` fields, the
//! default allocator, the plain release profile. Each is a single job, so that `Processes` can run
//! it. Their parameters are the specification's validation values.

mod customers;
mod orders;
mod plain;
mod revenue;
mod suppliers;
mod tables;

use std::io;
use std::path::Path;
use std::sync::Arc;

use rdd::executor::{ProcessOptions, Processes, serve_if_worker};
use rdd::internal::runner::collect_job;
use rdd::{Context, ParquetFormat, Rdd, Row, ThreadOptions, Threads};

use crate::tables::{Tables, WORKERS};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const USAGE: &str = "usage: rdd-tpch (threads | processes) BUDGET_MIB [plain-]qN INPUT OUTPUT";

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [executor, budget, query, input, output] = &arguments[..] else {
        return Err(USAGE.into());
    };
    let settings = Settings {
        executor,
        memory_bytes: budget.parse::<usize>()?.saturating_mul(1 << 20),
        input: Path::new(input),
        output: Path::new(output),
    };
    match query.as_str() {
        "q1" => settings.run(orders::q1),
        "q2" => settings.run(suppliers::q2),
        "q3" => settings.run(orders::q3),
        "q4" => settings.run(orders::q4),
        "q5" => settings.run(revenue::q5),
        "q6" => settings.run(revenue::q6),
        "q7" => settings.run(revenue::q7),
        "q8" => settings.run(revenue::q8),
        "q9" => settings.run(revenue::q9),
        "q10" => settings.run(customers::q10),
        "q11" => settings.run(suppliers::q11),
        "q12" => settings.run(orders::q12),
        "q13" => settings.run(customers::q13),
        "q14" => settings.run(revenue::q14),
        "q15" => settings.run(suppliers::q15),
        "q16" => settings.run(suppliers::q16),
        "q17" => settings.run(revenue::q17),
        "q18" => settings.run(customers::q18),
        "q19" => settings.run(revenue::q19),
        "q20" => settings.run(suppliers::q20),
        "q21" => settings.run(suppliers::q21),
        "q22" => settings.run(customers::q22),
        "plain-q1" => settings.run(plain::q1),
        "plain-q3" => settings.run(plain::q3),
        "plain-q5" => settings.run(plain::q5),
        "plain-q6" => settings.run(plain::q6),
        _ => Err(USAGE.into()),
    }
}

struct Settings<'a> {
    executor: &'a str,
    memory_bytes: usize,
    input: &'a Path,
    output: &'a Path,
}

impl Settings<'_> {
    fn run<T: Row>(&self, query: fn(&Tables) -> io::Result<Rdd<T>>) -> Result<()> {
        let build = |context: &Context| query(&Tables::new(context, self.input));
        let (workers, memory_bytes) = (WORKERS.try_into()?, self.memory_bytes);
        let rows = match self.executor {
            "threads" => {
                let threads = Threads::new(ThreadOptions {
                    workers,
                    memory_bytes,
                    ..ThreadOptions::default()
                })?;
                build(&Context::new(Arc::new(threads), WORKERS))?
            }
            "processes" => {
                serve_if_worker(|context| collect_job(&build(context).expect("as in the driver")));
                let processes = Processes::new(ProcessOptions {
                    workers,
                    memory_bytes,
                    ..ProcessOptions::default()
                })?;
                // These workers can only collect, so the driver saves the rows.
                let rows = build(&Context::new(Arc::new(processes), WORKERS))?.collect()?;
                Context::local(1)?.parallelize(rows, 1)
            }
            _ => return Err(USAGE.into()),
        };
        let format = ParquetFormat::default().decimals(38, 12);
        Ok(rows.save_as_parquet_rows_with(self.output, &format)?)
    }
}
