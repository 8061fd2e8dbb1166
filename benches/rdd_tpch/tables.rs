//! Access to the tables, and the steps that several queries share.

use std::io::Result;
use std::ops::Add;
use std::path::{Path, PathBuf};

use rdd::operators::Order;
use rdd::{Condition, Context, Date, Decimal, Label, Rdd, ReadOptions, Row, SortKey, Text};

/// The number of workers, and of the partitions of each table.
pub(crate) const WORKERS: usize = 2;

/// Declares a struct for rows. Only the columns that it names are read.
macro_rules! row {
    ($name:ident { $($field:ident: $type:ty),* $(,)? }) => {
        #[derive(Clone, rdd::Row)]
        struct $name { $($field: $type),* }
    };
}
pub(crate) use row;

pub(crate) struct Tables {
    context: Context,
    directory: PathBuf,
}

row! { Nation { n_nationkey: i64, n_regionkey: i64, n_name: Label } }

impl Tables {
    pub(crate) fn new(context: &Context, directory: &Path) -> Self {
        Self {
            context: context.clone(),
            directory: directory.to_owned(),
        }
    }

    pub(crate) fn read<T: Row>(&self, table: &str) -> Result<Rdd<T>> {
        self.read_with(table, ReadOptions::default())
    }

    pub(crate) fn select<T: Row>(&self, table: &str, condition: Condition) -> Result<Rdd<T>> {
        self.read_with(table, ReadOptions::default().filter(condition))
    }

    fn read_with<T: Row>(&self, table: &str, options: ReadOptions) -> Result<Rdd<T>> {
        let path = self.directory.join(table).with_extension("parquet");
        self.context
            .read_parquet_with(path, &options.partitions(WORKERS))
    }

    /// Returns the names of all nations, by key.
    pub(crate) fn nations(&self) -> Result<Rdd<(i64, Label)>> {
        Ok(self
            .read::<Nation>("nation")?
            .map(|n| (n.n_nationkey, n.n_name)))
    }

    pub(crate) fn nations_named(&self, names: &[&str]) -> Result<Rdd<i64>> {
        let nations =
            self.select::<Nation>("nation", Condition::is_in("n_name", names.iter().copied()))?;
        Ok(nations.map(|n| n.n_nationkey))
    }

    pub(crate) fn nations_in(&self, region: &str) -> Result<Rdd<i64>> {
        row! { Region { r_regionkey: i64 } }
        let regions = self.select::<Region>("region", Condition::eq("r_name", region))?;
        Ok(self
            .read::<Nation>("nation")?
            .map(|n| (n.n_regionkey, n.n_nationkey))
            .broadcast_semi_join(&regions.map(|r| r.r_regionkey))
            .values())
    }

    /// Returns the keys of the suppliers in `nations`, each with its nation.
    pub(crate) fn suppliers_in(&self, nations: &Rdd<i64>) -> Result<Rdd<(i64, i64)>> {
        row! { Supplier { s_suppkey: i64, s_nationkey: i64 } }
        Ok(self
            .read::<Supplier>("supplier")?
            .map(|s| (s.s_nationkey, s.s_suppkey))
            .broadcast_semi_join(nations)
            .map(swap))
    }

    /// Returns the keys of the customers in `nations`, each with its nation.
    pub(crate) fn customers_in(&self, nations: &Rdd<i64>) -> Result<Rdd<(i64, i64)>> {
        row! { Customer { c_custkey: i64, c_nationkey: i64 } }
        Ok(self
            .read::<Customer>("customer")?
            .map(|c| (c.c_nationkey, c.c_custkey))
            .broadcast_semi_join(nations)
            .map(swap))
    }

    pub(crate) fn parts(&self, condition: Condition) -> Result<Rdd<i64>> {
        row! { Part { p_partkey: i64 } }
        Ok(self.select::<Part>("part", condition)?.map(|p| p.p_partkey))
    }

    pub(crate) fn part_names(&self) -> Result<Rdd<(i64, Text)>> {
        row! { Part { p_partkey: i64, p_name: Text } }
        Ok(self.read::<Part>("part")?.map(|p| (p.p_partkey, p.p_name)))
    }
}

pub(crate) fn during(column: &str, start: Date, months: i32) -> Condition {
    Condition::ge(column, start).and(Condition::lt(column, start.add_months(months)))
}

pub(crate) fn discounted(price: Decimal, discount: Decimal) -> Decimal {
    price * (Decimal::ONE - discount)
}

pub(crate) fn quotient(dividend: Decimal, divisor: impl Into<Decimal>) -> Decimal {
    dividend.divide(divisor, 12)
}

/// SQL's `text LIKE '%first%second%'`.
pub(crate) fn mentions(text: &str, first: &str, second: &str) -> bool {
    // `contains` is much faster than `split_once`, and rejects most texts.
    text.contains(first)
        && text
            .split_once(first)
            .is_some_and(|(_, rest)| rest.contains(second))
}

pub(crate) fn swap<A, B>((a, b): (A, B)) -> (B, A) {
    (b, a)
}

pub(crate) fn add_pairs<A: Add, B: Add>(a: (A, B), b: (A, B)) -> (A::Output, B::Output) {
    (a.0 + b.0, a.1 + b.1)
}

/// Sorts a small result into one partition.
pub(crate) fn order_by<T: Row, K: SortKey>(
    rows: &Rdd<T>,
    key: impl Fn(&T) -> K + Send + Sync + 'static,
) -> Rdd<T> {
    rows.coalesce(1)
        .sort_within_partitions(Order::Ascending, key)
}
