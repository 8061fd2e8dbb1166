//! Queries about customers.

use std::cmp::Reverse;
use std::io::Result;
use std::ops::Add;

use rdd::operators::Order::{Ascending, Descending};
use rdd::{Condition, Date, Decimal, Label, Rdd, Row, Text};

use crate::tables::{Tables, WORKERS, add_pairs, discounted, during, mentions, order_by, row};

/// Returned item reporting.
pub(crate) fn q10(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Order { o_orderkey: i64, o_custkey: i64 } }
    row! { Line { l_orderkey: i64, l_extendedprice: Decimal, l_discount: Decimal } }
    row! { Customer {
        c_custkey: i64, c_name: Text, c_acctbal: Decimal, c_nationkey: i64, c_address: Text,
        c_phone: Text, c_comment: Text,
    } }
    row! { Answer {
        c_custkey: i64, c_name: Text, revenue: Decimal, c_acctbal: Decimal, n_name: Label,
        c_address: Text, c_phone: Text, c_comment: Text,
    } }
    let orders = tables
        .select::<Order>("orders", during("o_orderdate", Date::new(1993, 10, 1), 3))?
        .map(|o| (o.o_orderkey, o.o_custkey));
    let losses = tables
        .select::<Line>("lineitem", Condition::eq("l_returnflag", "R"))?
        .key_by(|l| l.l_orderkey)
        .broadcast_join(&orders)
        .map(|(_, (l, customer))| (customer, discounted(l.l_extendedprice, l.l_discount)))
        .reduce_by_key(WORKERS, Add::add);
    Ok(tables
        .read::<Customer>("customer")?
        .key_by(|c| c.c_custkey)
        .broadcast_join(&losses)
        .map(|(_, (c, revenue))| (c.c_nationkey, (c, revenue)))
        .broadcast_join(&tables.nations()?)
        .map(|(_, ((c, revenue), n_name))| Answer {
            c_custkey: c.c_custkey,
            c_name: c.c_name,
            revenue,
            c_acctbal: c.c_acctbal,
            n_name,
            c_address: c.c_address,
            c_phone: c.c_phone,
            c_comment: c.c_comment,
        })
        .sorted_limit(20, Descending, |a| a.revenue))
}

/// Customer distribution.
pub(crate) fn q13(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Order { o_custkey: i64, o_comment: Text } }
    row! { Customer { c_custkey: i64 } }
    row! { Answer { c_count: i64, custdist: i64 } }
    let counts = tables
        .read::<Order>("orders")?
        .filter(|o| !mentions(&o.o_comment, "special", "requests"))
        .map(|o| (o.o_custkey, 1))
        .reduce_by_key(WORKERS, Add::add);
    let rows = tables
        .read::<Customer>("customer")?
        .map(|c| (c.c_custkey, ()))
        .left_outer_join(&counts, WORKERS)
        .map(|(_, ((), count))| (count.unwrap_or(0), 1))
        .reduce_by_key(1, Add::add)
        .map(|(c_count, custdist)| Answer { c_count, custdist });
    Ok(order_by(&rows, |a| Reverse((a.custdist, a.c_count))))
}

/// Large volume customer.
pub(crate) fn q18(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Line { l_orderkey: i64, l_quantity: Decimal } }
    row! { Order {
        o_orderkey: i64, o_custkey: i64, o_orderdate: Date, o_totalprice: Decimal,
    } }
    row! { Customer { c_custkey: i64, c_name: Text } }
    row! { Answer {
        c_name: Text, c_custkey: i64, o_orderkey: i64, o_orderdate: Date,
        o_totalprice: Decimal, quantity: Decimal,
    } }
    let large = tables
        .read::<Line>("lineitem")?
        .map(|l| (l.l_orderkey, l.l_quantity))
        .reduce_by_key(WORKERS, Add::add)
        .filter(|(_, quantity)| *quantity > Decimal::from(300));
    let orders = tables
        .read::<Order>("orders")?
        .key_by(|o| o.o_orderkey)
        .broadcast_join(&large)
        .map(|(_, (o, quantity))| (o.o_custkey, (o, quantity)));
    Ok(tables
        .read::<Customer>("customer")?
        .map(|c| (c.c_custkey, c.c_name))
        .broadcast_join(&orders)
        .map(|(c_custkey, (c_name, (o, quantity)))| Answer {
            c_name,
            c_custkey,
            o_orderkey: o.o_orderkey,
            o_orderdate: o.o_orderdate,
            o_totalprice: o.o_totalprice,
            quantity,
        })
        .sorted_limit(100, Ascending, |a| (Reverse(a.o_totalprice), a.o_orderdate)))
}

/// Global sales opportunity.
pub(crate) fn q22(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    const CODES: [&str; 7] = ["13", "31", "23", "29", "30", "18", "17"];
    row! { Customer { c_custkey: i64, c_phone: Text, c_acctbal: Decimal } }
    row! { Order { o_custkey: i64 } }
    row! { Answer { cntrycode: Text, numcust: i64, totacctbal: Decimal } }
    let customers = tables
        .select::<Customer>("customer", Condition::gt("c_acctbal", Decimal::ZERO))?
        .filter(|c| CODES.iter().any(|code| c.c_phone.starts_with(code)))
        .cache();
    let average = customers
        .map(|c| ((), (c.c_acctbal, Decimal::ONE)))
        .reduce_by_key(1, add_pairs)
        .map_values(|(sum, count)| sum.divide(count, 12));
    let orders = tables.read::<Order>("orders")?.map(|o| (o.o_custkey, ()));
    let rows = customers
        .key_by(|_| ())
        .broadcast_join(&average)
        .filter(|((), (c, average))| c.c_acctbal > *average)
        .map(|((), (c, _))| (c.c_custkey, c))
        .subtract_by_key(&orders, WORKERS)
        .map(|(_, c)| (Text::from(&c.c_phone[..2]), (1, c.c_acctbal)))
        .reduce_by_key(1, add_pairs::<i64, _>)
        .map(|(cntrycode, (numcust, totacctbal))| Answer {
            cntrycode,
            numcust,
            totacctbal,
        });
    Ok(order_by(&rows, |a| a.cntrycode.clone()))
}
