//! The program that `doc/guide.md` builds and explains.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use rdd::operators::Order;
use rdd::{Context, CsvFormat, Decimal, Label, Location, Rdd, Row, Text, ThreadOptions, Threads};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[derive(Clone, Row)]
struct Sale {
    town: Text,
    /// An empty cell means that the sale was cancelled.
    price: Option<Decimal>,
}

#[derive(Clone, Row)]
struct Town {
    name: Text,
    region: Label,
}

fn revenue_by_town(sales: &Rdd<Sale>, minimum: Decimal) -> Rdd<(Text, Decimal)> {
    sales
        .flat_map(|sale| sale.price.map(|price| (sale.town, price)))
        .with(&minimum)
        .filter(|minimum, (_, price)| price >= minimum)
        .reduce_by_key(4, |a, b| a + b)
}

fn revenue_by_region(context: &Context, input: &Path) -> Result<Rdd<(Label, Decimal)>> {
    let sales = context.read_csv::<Sale>(input.join("sales-*.csv"))?;
    let towns = context.read_csv::<Town>(input.join("towns.csv"))?;
    let regions = towns.map(|town| (town.name, town.region));
    Ok(revenue_by_town(&sales, Decimal::ONE)
        .join(&regions, 4)
        .map(|(_, (revenue, region))| (region, revenue))
        .reduce_by_key(2, |a, b| a + b))
}

fn report(context: &Context, input: &Path, output: &Path) -> Result<Vec<(Label, Decimal)>> {
    let ranking = revenue_by_region(context, input)?
        .sorted_by(1, Order::Descending, |(_, revenue)| *revenue)?
        .cache();
    ranking.save_as_json_lines(output)?;
    Ok(ranking.collect()?)
}

fn export_towns(context: &Context, input: &Path, output: &Path) -> Result<()> {
    let towns = context.read_csv::<Town>(input.join("towns.csv"))?;
    let by_region = Location::from(output).partition_by(["region"]);
    let for_spreadsheets = CsvFormat::default().escape_formulas(true);
    Ok(towns.save_as_csv_with(by_region, &for_spreadsheets)?)
}

fn main() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let input = directory.path();
    fs::write(
        input.join("sales-1.csv"),
        "town,price\nBern,5.25\nLugano,9.00\nThun,\n",
    )?;
    fs::write(
        input.join("sales-2.csv"),
        "town,price\nThun,7.10\nLugano,0.50\n",
    )?;
    fs::write(
        input.join("towns.csv"),
        "name,region\nBern,north\nThun,north\nLugano,south\n",
    )?;

    let mut options = ThreadOptions::default();
    options.faults.lose_worker_at = Some(3);
    let threads = Arc::new(Threads::new(options)?);
    let context = Context::new(threads.clone(), 2);

    let ranking = report(&context, input, &input.join("report"))?;
    assert_eq!(ranking[0], ("north".into(), "12.35".parse()?));
    assert_eq!(ranking[1], ("south".into(), 9.into()));
    assert_eq!(threads.counters().workers_lost, 1);

    export_towns(&context, input, &input.join("towns"))?;
    let north = context.read_csv::<Town>(input.join("towns/region=north"))?;
    assert_eq!(north.map(|town| town.name).collect()?, ["Bern", "Thun"]);
    Ok(())
}

#[test]
fn guide_shows_this_program_and_it_works() {
    let blocks = include_str!("../doc/guide.md").split("```rust\n").skip(1);
    let blocks = blocks.filter_map(|block| block.split("```").next());
    let program = format!("\n\n{}\n#[test]", Vec::from_iter(blocks).join("\n"));
    let is_same = include_str!("sales_report.rs").contains(&program);
    assert!(is_same, "change doc/guide.md and this file together");
    main().unwrap();
}
