// The jobs. `main.rs` includes this file once for each set of field types.

use std::ops::Add;
use std::path::Path;

use rdd::operators::Order::Descending;
use rdd::Context;

use crate::{PARTITIONS, Result, save};

const EVENTS: &str = "events.parquet";

row! { Sale { id: i64, day: Date, time: Timestamp, price: Decimal, city: Label } }
row! { Visit { url: Text } }
row! { Count { n: i64 } }

pub(crate) fn run(context: &Context, job: &str, output: &Path) -> Result {
    match job {
        "copy" => save(&context.read_parquet::<Sale>(EVENTS)?, output),
        "wide" => wide(context, output),
        "latest" => latest(context, output),
        "sum" => sum(context, output),
        "join" => join(context, output),
        "convert" => save(&context.read_csv::<Sale>("sales.csv")?, output),
        "six-keys" => six_keys(context, output),
        "substring" => substring(context, output),
        "frequent" => frequent(context, output),
        "distinct" => distinct(context, output),
        _ => Err(format!("there is no job {job}").into()),
    }
}

fn save_count(context: &Context, count: u64, output: &Path) -> Result {
    let n = count.try_into()?;
    save(&context.parallelize([Count { n }], 1), output)
}

fn wide(context: &Context, output: &Path) -> Result {
    row! { Wide {
        n0: i64, n1: i64, n2: i64, n3: i64, n4: i64, n5: i64, n6: i64, n7: i64, n8: i64,
        n9: i64, n10: i64, n11: i64, n12: i64, n13: i64, n14: i64, n15: i64, x0: f64,
        x1: f64, x2: f64, x3: f64, x4: f64, x5: f64, x6: f64, x7: f64, x8: f64, x9: f64,
        x10: f64, x11: f64, x12: f64, x13: f64, x14: f64, x15: f64, s0: Text,
        s1: Text, s2: Text, s3: Text, s4: Text, s5: Text, s6: Text,
        s7: Text,
    } }
    let rows = context.read_parquet::<Wide>("wide.parquet")?;
    save(&rows.filter(|row| row.n1 % 4 != 0), output)
}

fn latest(context: &Context, output: &Path) -> Result {
    let sales = context.read_parquet::<Sale>(EVENTS)?;
    let latest = sales.sorted_limit(10, Descending, |sale| (sale.time, sale.id));
    save(&latest, output)
}

fn sum(context: &Context, output: &Path) -> Result {
    row! { Amount { city: Label, amount: i64 } }
    let totals = context
        .read_parquet::<Amount>(EVENTS)?
        .map(|row| (row.city, row.amount))
        .reduce_by_key(PARTITIONS, Add::add)
        .map(|(city, amount)| Amount { city, amount });
    save(&totals, output)
}

fn join(context: &Context, output: &Path) -> Result {
    row! { Purchase { customer: i64, amount: i64 } }
    row! { Customer { customer: i64, country: Label } }
    row! { Total { country: Label, amount: i64 } }
    let countries = context
        .read_parquet::<Customer>("customers.parquet")?
        .map(|row| (row.customer, row.country));
    let totals = context
        .read_parquet::<Purchase>(EVENTS)?
        .map(|row| (row.customer, row.amount))
        .join(&countries, PARTITIONS)
        .map(|(_, (amount, country))| (country, amount))
        .reduce_by_key(PARTITIONS, Add::add)
        .map(|(country, amount)| Total { country, amount });
    save(&totals, output)
}

fn six_keys(context: &Context, output: &Path) -> Result {
    row! { Group {
        city: Label, channel: Label, product: Label, day: Date, store: i32, size: i32,
        amount: i64,
    } }
    let totals = context
        .read_parquet::<Group>(EVENTS)?
        .map(|g| {
            (
                (g.city, g.channel, g.product, g.day, g.store, g.size),
                g.amount,
            )
        })
        .reduce_by_key(PARTITIONS, Add::add)
        .map(
            |((city, channel, product, day, store, size), amount)| Group {
                city,
                channel,
                product,
                day,
                store,
                size,
                amount,
            },
        );
    save(&totals, output)
}

fn substring(context: &Context, output: &Path) -> Result {
    let visits = context.read_parquet::<Visit>(EVENTS)?;
    let count = visits.filter(|visit| visit.url.contains("abc")).count()?;
    save_count(context, count, output)
}

fn frequent(context: &Context, output: &Path) -> Result {
    row! { Page { url: Text, n: i64 } }
    let pages = context
        .read_parquet::<Visit>(EVENTS)?
        .map(|visit| (visit.url, 1))
        .reduce_by_key(PARTITIONS, Add::add)
        .map(|(url, n)| Page { url, n })
        .sorted_limit(10, Descending, |page| (page.n, page.url.clone()));
    save(&pages, output)
}

fn distinct(context: &Context, output: &Path) -> Result {
    row! { Session { session: i64 } }
    let sessions = context.read_parquet::<Session>(EVENTS)?;
    let count = sessions
        .map(|row| row.session)
        .distinct(PARTITIONS)
        .count()?;
    save_count(context, count, output)
}
