//! Queries about revenue and profit.

use std::cmp::Reverse;
use std::io::Result;
use std::ops::Add;

use rdd::{Condition, Date, Decimal, Label, Rdd, Row};

use crate::tables::{Tables, WORKERS, add_pairs, discounted, during, order_by, quotient, row};

row! { Order { o_orderkey: i64, o_custkey: i64 } }
row! { Total { revenue: Decimal } }

fn total(amounts: &Rdd<Decimal>) -> Rdd<Total> {
    amounts
        .key_by(|_| ())
        .reduce_by_key(1, Add::add)
        .map(|((), revenue)| Total { revenue })
}

/// Returns what `amount` adds to the numerator and the denominator of a share.
fn share(amount: Decimal, is_counted: bool) -> (Decimal, Decimal) {
    (if is_counted { amount } else { Decimal::ZERO }, amount)
}

/// Local supplier volume.
pub(crate) fn q5(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Line { l_orderkey: i64, l_suppkey: i64, l_extendedprice: Decimal, l_discount: Decimal } }
    row! { Answer { n_name: Label, revenue: Decimal } }
    let asia = tables.nations_in("ASIA")?;
    let nations_of_orders = tables
        .select::<Order>("orders", during("o_orderdate", Date::new(1994, 1, 1), 12))?
        .map(|o| (o.o_custkey, o.o_orderkey))
        .broadcast_join(&tables.customers_in(&asia)?)
        .values();
    let rows = tables
        .read::<Line>("lineitem")?
        .key_by(|l| l.l_orderkey)
        .broadcast_join(&nations_of_orders)
        .map(|(_, (l, nation))| ((l.l_suppkey, nation), l))
        .broadcast_semi_join(&tables.suppliers_in(&asia)?)
        .map(|((_, nation), l)| (nation, discounted(l.l_extendedprice, l.l_discount)))
        .reduce_by_key(1, Add::add)
        .broadcast_join(&tables.nations()?)
        .map(|(_, (revenue, n_name))| Answer { n_name, revenue });
    Ok(order_by(&rows, |a| Reverse(a.revenue)))
}

/// Forecasting revenue change.
pub(crate) fn q6(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Line { l_extendedprice: Decimal, l_discount: Decimal } }
    let condition = during("l_shipdate", Date::new(1994, 1, 1), 12)
        .and(Condition::ge("l_discount", Decimal::new(5, 2)))
        .and(Condition::le("l_discount", Decimal::new(7, 2)))
        .and(Condition::lt("l_quantity", Decimal::from(24)));
    let lines = tables.select::<Line>("lineitem", condition)?;
    Ok(total(&lines.map(|l| l.l_extendedprice * l.l_discount)))
}

/// Volume shipping.
pub(crate) fn q7(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Line {
        l_orderkey: i64, l_suppkey: i64, l_shipdate: Date, l_extendedprice: Decimal,
        l_discount: Decimal,
    } }
    row! { Answer { supp_nation: Label, cust_nation: Label, l_year: i32, revenue: Decimal } }
    let (pair, names) = (
        tables.nations_named(&["FRANCE", "GERMANY"])?,
        tables.nations()?,
    );
    let nations_of_orders = tables
        .read::<Order>("orders")?
        .map(|o| (o.o_custkey, o.o_orderkey))
        .broadcast_join(&tables.customers_in(&pair)?)
        .values();
    let rows = tables
        .select::<Line>("lineitem", during("l_shipdate", Date::new(1995, 1, 1), 24))?
        .key_by(|l| l.l_suppkey)
        .broadcast_join(&tables.suppliers_in(&pair)?)
        .map(|(_, (l, from))| (l.l_orderkey, (l, from)))
        .broadcast_join(&nations_of_orders)
        .flat_map(|(_, ((l, from), to))| {
            let revenue = discounted(l.l_extendedprice, l.l_discount);
            (from != to).then_some(((from, to, l.l_shipdate.year()), revenue))
        })
        .reduce_by_key(1, Add::add)
        .map(|((from, to, year), revenue)| (from, (to, year, revenue)))
        .broadcast_join(&names)
        .map(|(_, ((to, year, revenue), from))| (to, (from, year, revenue)))
        .broadcast_join(&names)
        .map(
            |(_, ((supp_nation, l_year, revenue), cust_nation))| Answer {
                supp_nation,
                cust_nation,
                l_year,
                revenue,
            },
        );
    Ok(order_by(&rows, |a| {
        (a.supp_nation.clone(), a.cust_nation.clone(), a.l_year)
    }))
}

/// National market share.
pub(crate) fn q8(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Order { o_orderkey: i64, o_custkey: i64, o_orderdate: Date } }
    row! { Line {
        l_orderkey: i64, l_partkey: i64, l_suppkey: i64, l_extendedprice: Decimal,
        l_discount: Decimal,
    } }
    row! { Answer { o_year: i32, mkt_share: Decimal } }
    let nations = tables.nations()?;
    let customers = tables.customers_in(&tables.nations_in("AMERICA")?)?;
    let years = tables
        .select::<Order>("orders", during("o_orderdate", Date::new(1995, 1, 1), 24))?
        .map(|o| (o.o_custkey, (o.o_orderkey, o.o_orderdate.year())))
        .broadcast_semi_join(&customers.keys())
        .values();
    let rows = tables
        .read::<Line>("lineitem")?
        .key_by(|l| l.l_partkey)
        .broadcast_semi_join(&tables.parts(Condition::eq("p_type", "ECONOMY ANODIZED STEEL"))?)
        .map(|(_, l)| (l.l_orderkey, l))
        .broadcast_join(&years)
        .map(|(_, (l, year))| {
            (
                l.l_suppkey,
                (year, discounted(l.l_extendedprice, l.l_discount)),
            )
        })
        .broadcast_join(&tables.suppliers_in(&nations.keys())?)
        .map(|(_, (sale, nation))| (nation, sale))
        .broadcast_join(&nations)
        .map(|(_, ((year, volume), nation))| (year, share(volume, nation == "BRAZIL")))
        .reduce_by_key(1, add_pairs)
        .map(|(o_year, (brazil, all))| Answer {
            o_year,
            mkt_share: quotient(brazil, all),
        });
    Ok(order_by(&rows, |a| a.o_year))
}

/// Product type profit measure.
pub(crate) fn q9(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Offer { ps_partkey: i64, ps_suppkey: i64, ps_supplycost: Decimal } }
    row! { Order { o_orderkey: i64, o_orderdate: Date } }
    row! { Line {
        l_orderkey: i64, l_partkey: i64, l_suppkey: i64, l_quantity: Decimal,
        l_extendedprice: Decimal, l_discount: Decimal,
    } }
    row! { Answer { nation: Label, o_year: i32, sum_profit: Decimal } }
    let nations = tables.nations()?;
    let green = tables
        .part_names()?
        .filter(|(_, name)| name.contains("green"));
    let offers = tables
        .read::<Offer>("partsupp")?
        .key_by(|ps| ps.ps_partkey)
        .broadcast_semi_join(&green.keys())
        .map(|(_, ps)| (ps.ps_suppkey, ps))
        .broadcast_join(&tables.suppliers_in(&nations.keys())?)
        .map(|(supplier, (ps, nation))| ((ps.ps_partkey, supplier), (ps.ps_supplycost, nation)));
    let profits = tables
        .read::<Line>("lineitem")?
        .key_by(|l| (l.l_partkey, l.l_suppkey))
        .broadcast_join(&offers)
        .map(|(_, (l, (cost, nation)))| {
            let profit = discounted(l.l_extendedprice, l.l_discount) - cost * l.l_quantity;
            (l.l_orderkey, (nation, profit))
        });
    let rows = tables
        .read::<Order>("orders")?
        .map(|o| (o.o_orderkey, o.o_orderdate.year()))
        .join(&profits, 8 * WORKERS)
        .map(|(_, (year, (nation, profit)))| ((nation, year), profit))
        .reduce_by_key(1, Add::add)
        .map(|((nation, year), profit)| (nation, (year, profit)))
        .broadcast_join(&nations)
        .map(|(_, ((o_year, sum_profit), nation))| Answer {
            nation,
            o_year,
            sum_profit,
        });
    Ok(order_by(&rows, |a| (a.nation.clone(), Reverse(a.o_year))))
}

/// Promotion effect.
pub(crate) fn q14(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Line { l_partkey: i64, l_extendedprice: Decimal, l_discount: Decimal } }
    row! { Part { p_partkey: i64, p_type: Label } }
    row! { Answer { promo_revenue: Decimal } }
    let sales = tables
        .select::<Line>("lineitem", during("l_shipdate", Date::new(1995, 9, 1), 1))?
        .map(|l| (l.l_partkey, discounted(l.l_extendedprice, l.l_discount)));
    Ok(tables
        .read::<Part>("part")?
        .map(|p| (p.p_partkey, p.p_type.starts_with("PROMO")))
        .broadcast_join(&sales)
        .map(|(_, (is_promoted, revenue))| ((), share(revenue, is_promoted)))
        .reduce_by_key(1, add_pairs)
        .map(|((), (promoted, all))| Answer {
            promo_revenue: quotient(Decimal::from(100) * promoted, all),
        }))
}

/// Small-quantity-order revenue.
pub(crate) fn q17(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Line { l_partkey: i64, l_quantity: Decimal, l_extendedprice: Decimal } }
    row! { Answer { avg_yearly: Decimal } }
    let boxes = Condition::eq("p_brand", "Brand#23").and(Condition::eq("p_container", "MED BOX"));
    let prices = tables
        .read::<Line>("lineitem")?
        .key_by(|l| l.l_partkey)
        .broadcast_semi_join(&tables.parts(boxes)?)
        .group_by_key(WORKERS)
        .map(|(_, lines)| {
            let quantity: Decimal = lines.iter().map(|l| l.l_quantity).sum();
            let limit = quotient(Decimal::new(2, 1) * quantity, lines.len() as u64);
            let small = lines.iter().filter(|l| l.l_quantity < limit);
            small.map(|l| l.l_extendedprice).sum()
        });
    Ok(total(&prices).map(|total| Answer {
        avg_yearly: quotient(total.revenue, 7),
    }))
}

/// Discounted revenue.
pub(crate) fn q19(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Part { p_partkey: i64, p_brand: Label, p_container: Label, p_size: i32 } }
    row! { Line {
        l_partkey: i64, l_quantity: Decimal, l_extendedprice: Decimal, l_discount: Decimal,
    } }
    let brands = Condition::is_in("p_brand", ["Brand#12", "Brand#23", "Brand#34"]);
    let minimums = tables.select::<Part>("part", brands)?.flat_map(|p| {
        let quantity = match (&*p.p_brand, &*p.p_container, p.p_size) {
            ("Brand#12", "SM CASE" | "SM BOX" | "SM PACK" | "SM PKG", 1..=5) => 1,
            ("Brand#23", "MED BAG" | "MED BOX" | "MED PKG" | "MED PACK", 1..=10) => 10,
            ("Brand#34", "LG CASE" | "LG BOX" | "LG PACK" | "LG PKG", 1..=15) => 20,
            _ => return None,
        };
        Some((p.p_partkey, Decimal::from(quantity)))
    });
    let delivery = Condition::is_in("l_shipmode", ["AIR", "AIR REG"])
        .and(Condition::eq("l_shipinstruct", "DELIVER IN PERSON"));
    let revenues = tables
        .select::<Line>("lineitem", delivery)?
        .key_by(|l| l.l_partkey)
        .broadcast_join(&minimums)
        .filter(|(_, (l, minimum))| {
            (*minimum..=*minimum + Decimal::from(10)).contains(&l.l_quantity)
        })
        .map(|(_, (l, _))| discounted(l.l_extendedprice, l.l_discount));
    Ok(total(&revenues))
}
