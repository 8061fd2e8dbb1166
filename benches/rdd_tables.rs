//! Group, join and sort on CSV files with string keys, for `peers/spark/tables.py`.
//!
//! The jobs are written and built as a user would: structs with `Text` fields, the default
//! allocator, the plain release profile.
#![expect(clippy::print_stdout, reason = "its output is what it is for")]

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;

use benches::{cpu_seconds, spread};
use rdd::operators::Order;
use rdd::{Context, Label, Row, Text};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const PARTITIONS: usize = 4;

#[derive(Clone, Row)]
struct Sale {
    id: u64,
    customer: Text,
    city: Label,
    product: Text,
    cents: u64,
}

#[derive(Clone, Row)]
struct Customer {
    customer: Text,
    country: Text,
}

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let usage = "usage: rdd-tables (generate ROWS | rdd JOB) DIRECTORY";
    let [command, argument, directory] = &arguments[..] else {
        return Err(usage.into());
    };
    let directory = Path::new(directory);
    let totals = match command.as_str() {
        "generate" => return generate(argument.parse()?, directory),
        "rdd" => run(argument, directory)?,
        _ => return Err(usage.into()),
    };
    println!("{}", cpu_seconds());
    let Some(mut totals) = totals else {
        return Ok(());
    };
    totals.sort();
    let rows = totals.iter().map(|(key, cents)| format!("{key},{cents}"));
    write(&directory.join("result"), "key,cents", rows)
}

/// Returns the totals of a job, unless it saves its result.
fn run(job: &str, directory: &Path) -> Result<Option<Vec<(Text, u64)>>> {
    let context = Context::local(2)?;
    let sales = context.read_csv::<Sale>(directory.join("sales.csv"))?;
    let by_customer = sales.map(|sale| (sale.customer, sale.cents));
    let amounts = match job {
        "group" => by_customer,
        "join" => {
            let countries = context
                .read_csv::<Customer>(directory.join("customers.csv"))?
                .map(|row| (row.customer, row.country));
            by_customer
                .join(&countries, PARTITIONS)
                .map(|(_, (cents, country))| (country, cents))
        }
        "sort" => {
            sales
                .sorted_by(PARTITIONS, Order::Ascending, |sale| {
                    (sale.customer.clone(), sale.id)
                })?
                .save_as_csv(directory.join("result"))?;
            return Ok(None);
        }
        _ => return Err("the jobs are group, join and sort".into()),
    };
    Ok(Some(
        amounts.reduce_by_key(PARTITIONS, |a, b| a + b).collect()?,
    ))
}

/// Writes `rows` sales of 53 bytes in random order, ten for each customer on average.
fn generate(rows: u64, directory: &Path) -> Result<()> {
    let customers = rows.div_ceil(10);
    let name = |number: u64| format!("user-{:012x}", spread(number));
    let sales = (0..rows).map(|id| {
        let draw = |column: u64, values: u64| spread(4 * id + column) % values;
        let (customer, city, product) = (name(draw(0, customers)), draw(1, 1_000), draw(2, 10_000));
        format!(
            "{id},{customer},city-{city},product-{product},{}",
            draw(3, 100_000)
        )
    });
    write(
        &directory.join("sales.csv"),
        "id,customer,city,product,cents",
        sales,
    )?;
    let countries =
        (0..customers).map(|number| format!("{},country-{}", name(number), number % 200));
    write(
        &directory.join("customers.csv"),
        "customer,country",
        countries,
    )
}

fn write(path: &Path, header: &str, mut rows: impl Iterator<Item = String>) -> Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    writeln!(file, "{header}")?;
    rows.try_for_each(|row| writeln!(file, "{row}"))?;
    Ok(file.flush()?)
}
