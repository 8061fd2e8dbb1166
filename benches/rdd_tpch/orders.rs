//! Queries about orders and their shipping.

use std::cmp::Reverse;
use std::io::Result;
use std::ops::Add;

use rdd::operators::Order::Ascending;
use rdd::{Condition, Date, Decimal, Label, Rdd, Row};

use crate::tables::{Tables, WORKERS, add_pairs, discounted, during, order_by, quotient, row};

row! { Priority { o_orderkey: i64, o_orderpriority: Label } }

/// Pricing summary report.
pub(crate) fn q1(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Line {
        l_returnflag: char, l_linestatus: char, l_quantity: Decimal, l_extendedprice: Decimal,
        l_discount: Decimal, l_tax: Decimal,
    } }
    let shipped = Condition::le("l_shipdate", Date::new(1998, 12, 1).add_days(-90));
    let amounts = tables.select::<Line>("lineitem", shipped)?.map(|l| {
        let net = discounted(l.l_extendedprice, l.l_discount);
        let charge = net * (Decimal::ONE + l.l_tax);
        let amounts = [l.l_quantity, l.l_extendedprice, net, charge, l.l_discount];
        ((l.l_returnflag, l.l_linestatus), (amounts, 1))
    });
    Ok(pricing_summary(&amounts))
}

/// A line's flag and status, its five amounts, and the count 1.
type Amounts = ((char, char), ([Decimal; 5], i64));

pub(crate) fn pricing_summary(amounts: &Rdd<Amounts>) -> Rdd<impl Row + use<>> {
    row! { Answer {
        l_returnflag: String, l_linestatus: String, sum_qty: Decimal, sum_base_price: Decimal,
        sum_disc_price: Decimal, sum_charge: Decimal, avg_qty: Decimal, avg_price: Decimal,
        avg_disc: Decimal, count_order: i64,
    } }
    fn add(totals: &mut ([Decimal; 5], i64), (amounts, count): ([Decimal; 5], i64)) {
        for (total, amount) in totals.0.iter_mut().zip(amounts) {
            *total += amount;
        }
        totals.1 += count;
    }
    let rows = amounts.combine_by_key(1, |first| first, add, add).map(
        |((flag, status), (sums, count_order))| {
            let [
                sum_qty,
                sum_base_price,
                sum_disc_price,
                sum_charge,
                sum_disc,
            ] = sums;
            Answer {
                l_returnflag: flag.into(),
                l_linestatus: status.into(),
                sum_qty,
                sum_base_price,
                sum_disc_price,
                sum_charge,
                avg_qty: quotient(sum_qty, count_order),
                avg_price: quotient(sum_base_price, count_order),
                avg_disc: quotient(sum_disc, count_order),
                count_order,
            }
        },
    );
    order_by(&rows, |a| (a.l_returnflag.clone(), a.l_linestatus.clone()))
}

/// Shipping priority.
pub(crate) fn q3(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Customer { c_custkey: i64 } }
    row! { Order { o_orderkey: i64, o_custkey: i64, o_orderdate: Date, o_shippriority: i32 } }
    row! { Line { l_orderkey: i64, l_extendedprice: Decimal, l_discount: Decimal } }
    row! { Answer {
        l_orderkey: i64, revenue: Decimal, o_orderdate: Date, o_shippriority: i32,
    } }
    let day = Date::new(1995, 3, 15);
    let customers = tables
        .select::<Customer>("customer", Condition::eq("c_mktsegment", "BUILDING"))?
        .map(|c| c.c_custkey);
    let orders = tables
        .select::<Order>("orders", Condition::lt("o_orderdate", day))?
        .key_by(|o| o.o_custkey)
        .broadcast_semi_join(&customers)
        .map(|(_, o)| (o.o_orderkey, (o.o_orderdate, o.o_shippriority)));
    Ok(tables
        .select::<Line>("lineitem", Condition::gt("l_shipdate", day))?
        .key_by(|l| l.l_orderkey)
        .broadcast_join(&orders)
        .map(|(key, (l, order))| ((key, order), discounted(l.l_extendedprice, l.l_discount)))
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

/// Order priority checking.
pub(crate) fn q4(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Line { l_orderkey: i64, l_commitdate: Date, l_receiptdate: Date } }
    row! { Answer { o_orderpriority: Label, order_count: i64 } }
    let orders = tables
        .select::<Priority>("orders", during("o_orderdate", Date::new(1993, 7, 1), 3))?
        .map(|o| (o.o_orderkey, o.o_orderpriority))
        .partition_by(WORKERS);
    let late = tables
        .read::<Line>("lineitem")?
        .filter(|l| l.l_commitdate < l.l_receiptdate)
        .map(|l| (l.l_orderkey, ()))
        .broadcast_semi_join(&orders.keys());
    let rows = orders
        .semi_join(&late.keys(), WORKERS)
        .map(|(_, priority)| (priority, 1))
        .reduce_by_key(1, Add::add)
        .map(|(o_orderpriority, order_count)| Answer {
            o_orderpriority,
            order_count,
        });
    Ok(order_by(&rows, |a| a.o_orderpriority.clone()))
}

/// Shipping modes and order priority.
pub(crate) fn q12(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Line {
        l_orderkey: i64, l_shipmode: Label, l_shipdate: Date, l_commitdate: Date,
        l_receiptdate: Date,
    } }
    row! { Answer { l_shipmode: Label, high_line_count: i64, low_line_count: i64 } }
    let received = during("l_receiptdate", Date::new(1994, 1, 1), 12)
        .and(Condition::is_in("l_shipmode", ["MAIL", "SHIP"]));
    let modes = tables
        .select::<Line>("lineitem", received)?
        .filter(|l| l.l_shipdate < l.l_commitdate && l.l_commitdate < l.l_receiptdate)
        .map(|l| (l.l_orderkey, l.l_shipmode));
    let rows = tables
        .read::<Priority>("orders")?
        .map(|o| {
            (
                o.o_orderkey,
                matches!(&*o.o_orderpriority, "1-URGENT" | "2-HIGH"),
            )
        })
        .broadcast_join(&modes)
        .map(|(_, (is_high, mode))| (mode, (i64::from(is_high), i64::from(!is_high))))
        .reduce_by_key(1, add_pairs)
        .map(|(l_shipmode, (high_line_count, low_line_count))| Answer {
            l_shipmode,
            high_line_count,
            low_line_count,
        });
    Ok(order_by(&rows, |a| a.l_shipmode.clone()))
}
