//! Four queries as a newcomer would write them: one struct for each table, `filter` in place of
//! conditions, and no broadcasts. Each struct has the columns that any of the four needs.

use std::cmp::Reverse;
use std::io::Result;
use std::ops::{Add, RangeInclusive};

use rdd::operators::Order::Ascending;
use rdd::{Date, Decimal, Label, Rdd, Row};

use crate::orders::pricing_summary;
use crate::tables::{Tables, WORKERS, discounted, order_by, row};

#[derive(Clone, Row)]
struct Line {
    l_orderkey: i64,
    l_suppkey: i64,
    l_quantity: Decimal,
    l_extendedprice: Decimal,
    l_discount: Decimal,
    l_tax: Decimal,
    l_returnflag: char,
    l_linestatus: char,
    l_shipdate: Date,
}

impl Line {
    fn revenue(&self) -> Decimal {
        discounted(self.l_extendedprice, self.l_discount)
    }
}

#[derive(Clone, Row)]
struct Order {
    o_orderkey: i64,
    o_custkey: i64,
    o_orderdate: Date,
    o_shippriority: i32,
}

#[derive(Clone, Row)]
struct Customer {
    c_custkey: i64,
    c_nationkey: i64,
    c_mktsegment: Label,
}

#[derive(Clone, Row)]
struct Supplier {
    s_suppkey: i64,
    s_nationkey: i64,
}

#[derive(Clone, Row)]
struct Nation {
    n_nationkey: i64,
    n_regionkey: i64,
    n_name: Label,
}

#[derive(Clone, Row)]
struct Region {
    r_regionkey: i64,
    r_name: Label,
}

pub(crate) fn q1(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    const LAST_DAY: Date = Date::new(1998, 12, 1).add_days(-90);
    let amounts = tables
        .read::<Line>("lineitem")?
        .filter(|l| l.l_shipdate <= LAST_DAY)
        .map(|l| {
            let net = l.revenue();
            let charge = net * (Decimal::ONE + l.l_tax);
            let amounts = [l.l_quantity, l.l_extendedprice, net, charge, l.l_discount];
            ((l.l_returnflag, l.l_linestatus), (amounts, 1))
        });
    Ok(pricing_summary(&amounts))
}

pub(crate) fn q3(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Answer {
        l_orderkey: i64, revenue: Decimal, o_orderdate: Date, o_shippriority: i32,
    } }
    const DAY: Date = Date::new(1995, 3, 15);
    let customers = tables
        .read::<Customer>("customer")?
        .filter(|c| c.c_mktsegment == "BUILDING")
        .map(|c| (c.c_custkey, ()));
    let orders = tables
        .read::<Order>("orders")?
        .filter(|o| o.o_orderdate < DAY)
        .key_by(|o| o.o_custkey)
        .join(&customers, WORKERS)
        .map(|(_, (o, ()))| (o.o_orderkey, (o.o_orderdate, o.o_shippriority)));
    Ok(tables
        .read::<Line>("lineitem")?
        .filter(|l| l.l_shipdate > DAY)
        .map(|l| (l.l_orderkey, l.revenue()))
        .join(&orders, WORKERS)
        .map(|(key, (revenue, order))| ((key, order), revenue))
        .reduce_by_key(WORKERS, Add::add)
        .map(
            |((l_orderkey, (o_orderdate, o_shippriority)), revenue)| Answer {
                l_orderkey,
                revenue,
                o_orderdate,
                o_shippriority,
            },
        )
        .sorted_limit(10, Ascending, |a| (Reverse(a.revenue), a.o_orderdate)))
}

pub(crate) fn q5(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Answer { n_name: Label, revenue: Decimal } }
    let asia = tables
        .read::<Region>("region")?
        .filter(|r| r.r_name == "ASIA")
        .map(|r| (r.r_regionkey, ()));
    let nations = tables
        .read::<Nation>("nation")?
        .key_by(|n| n.n_regionkey)
        .join(&asia, WORKERS)
        .map(|(_, (n, ()))| (n.n_nationkey, n.n_name));
    let customers = tables
        .read::<Customer>("customer")?
        .map(|c| (c.c_nationkey, c.c_custkey))
        .join(&nations, WORKERS)
        .map(|(nation, (customer, name))| (customer, (nation, name)));
    let orders = tables
        .read::<Order>("orders")?
        .filter(|o| o.o_orderdate.year() == 1994)
        .map(|o| (o.o_custkey, o.o_orderkey))
        .join(&customers, WORKERS)
        .values();
    let suppliers = tables
        .read::<Supplier>("supplier")?
        .map(|s| ((s.s_suppkey, s.s_nationkey), ()));
    let rows = tables
        .read::<Line>("lineitem")?
        .map(|l| (l.l_orderkey, (l.l_suppkey, l.revenue())))
        .join(&orders, WORKERS)
        .map(|(_, ((supplier, revenue), (nation, name)))| ((supplier, nation), (name, revenue)))
        .join(&suppliers, WORKERS)
        .map(|(_, (revenue_of_nation, ()))| revenue_of_nation)
        .reduce_by_key(WORKERS, Add::add)
        .map(|(n_name, revenue)| Answer { n_name, revenue });
    Ok(order_by(&rows, |a| Reverse(a.revenue)))
}

pub(crate) fn q6(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Answer { revenue: Decimal } }
    const DISCOUNTS: RangeInclusive<Decimal> = Decimal::new(5, 2)..=Decimal::new(7, 2);
    const LIMIT: Decimal = Decimal::new(24, 0);
    let lines = tables.read::<Line>("lineitem")?.filter(|l| {
        l.l_shipdate.year() == 1994 && DISCOUNTS.contains(&l.l_discount) && l.l_quantity < LIMIT
    });
    Ok(lines
        .map(|l| ((), l.l_extendedprice * l.l_discount))
        .reduce_by_key(1, Add::add)
        .map(|((), revenue)| Answer { revenue }))
}
