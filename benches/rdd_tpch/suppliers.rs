//! Queries about suppliers and their stock.

use std::cmp::Reverse;
use std::io::Result;
use std::ops::Add;

use rdd::operators::Order::{Ascending, Descending};
use rdd::{Condition, Date, Decimal, Label, Rdd, Row, Text};

use crate::tables::{Tables, WORKERS, discounted, during, mentions, order_by, row, swap};

row! { Contact {
    s_suppkey: i64, s_nationkey: i64, s_name: Text, s_address: Text, s_phone: Text,
} }

fn contacts_in(tables: &Tables, nation: &str) -> Result<Rdd<(i64, Contact)>> {
    Ok(tables
        .read::<Contact>("supplier")?
        .key_by(|s| s.s_nationkey)
        .broadcast_semi_join(&tables.nations_named(&[nation])?)
        .map(|(_, s)| (s.s_suppkey, s)))
}

/// Minimum cost supplier.
pub(crate) fn q2(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Part { p_partkey: i64, p_mfgr: Label, p_type: Label } }
    row! { Offer { ps_partkey: i64, ps_suppkey: i64, ps_supplycost: Decimal } }
    row! { Supplier {
        s_suppkey: i64, s_nationkey: i64, s_acctbal: Decimal, s_name: Text, s_address: Text,
        s_phone: Text, s_comment: Text,
    } }
    row! { Answer {
        s_acctbal: Decimal, s_name: Text, n_name: Label, p_partkey: i64, p_mfgr: Label,
        s_address: Text, s_phone: Text, s_comment: Text,
    } }
    let european = tables.suppliers_in(&tables.nations_in("EUROPE")?)?;
    let parts = tables
        .select::<Part>("part", Condition::eq("p_size", 15))?
        .filter(|p| p.p_type.ends_with("BRASS"))
        .map(|p| (p.p_partkey, p.p_mfgr));
    let cheapest = tables
        .read::<Offer>("partsupp")?
        .key_by(|ps| ps.ps_partkey)
        .broadcast_join(&parts)
        .map(|(part, (ps, maker))| (ps.ps_suppkey, ((part, maker), ps)))
        .broadcast_semi_join(&european.keys())
        .values()
        .group_by_key(WORKERS)
        .flat_map_values(|mut offers| {
            let minimum = offers.iter().map(|ps| ps.ps_supplycost).min();
            offers.retain(|ps| Some(ps.ps_supplycost) == minimum);
            offers
        })
        .map(|(part, ps)| (ps.ps_suppkey, part));
    Ok(tables
        .read::<Supplier>("supplier")?
        .key_by(|s| s.s_suppkey)
        .broadcast_join(&cheapest)
        .map(|(_, (s, part))| (s.s_nationkey, (s, part)))
        .broadcast_join(&tables.nations()?)
        .map(|(_, ((s, (p_partkey, p_mfgr)), n_name))| Answer {
            s_acctbal: s.s_acctbal,
            s_name: s.s_name,
            n_name,
            p_partkey,
            p_mfgr,
            s_address: s.s_address,
            s_phone: s.s_phone,
            s_comment: s.s_comment,
        })
        .sorted_limit(100, Ascending, |a| {
            (
                Reverse(a.s_acctbal),
                a.n_name.clone(),
                a.s_name.clone(),
                a.p_partkey,
            )
        }))
}

/// Important stock identification. The part's key breaks ties.
pub(crate) fn q11(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Stock { ps_partkey: i64, ps_suppkey: i64, ps_supplycost: Decimal, ps_availqty: i32 } }
    row! { Answer { ps_partkey: i64, value: Decimal } }
    let german = tables.suppliers_in(&tables.nations_named(&["GERMANY"])?)?;
    let values = tables
        .read::<Stock>("partsupp")?
        .key_by(|ps| ps.ps_suppkey)
        .broadcast_semi_join(&german.keys())
        .map(|(_, ps)| {
            (
                ps.ps_partkey,
                ps.ps_supplycost * Decimal::from(ps.ps_availqty),
            )
        })
        .reduce_by_key(WORKERS, Add::add)
        .map(|(ps_partkey, value)| ((), Answer { ps_partkey, value }));
    let limit = values
        .map_values(|a| a.value)
        .reduce_by_key(1, Add::add)
        .map_values(|total| total * Decimal::new(1, 4));
    let rows = values
        .broadcast_join(&limit)
        .flat_map(|((), (a, limit))| (a.value > limit).then_some(a));
    Ok(order_by(&rows, |a| (Reverse(a.value), a.ps_partkey)))
}

/// Top supplier.
pub(crate) fn q15(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Line { l_suppkey: i64, l_extendedprice: Decimal, l_discount: Decimal } }
    row! { Answer {
        s_suppkey: i64, s_name: Text, s_address: Text, s_phone: Text, total_revenue: Decimal,
    } }
    let revenues = tables
        .select::<Line>("lineitem", during("l_shipdate", Date::new(1996, 1, 1), 3))?
        .map(|l| (l.l_suppkey, discounted(l.l_extendedprice, l.l_discount)))
        .reduce_by_key(WORKERS, Add::add);
    let maximum = revenues.values().sorted_limit(1, Descending, |sum| *sum);
    let best = revenues.map(swap).broadcast_semi_join(&maximum).map(swap);
    let rows = tables
        .read::<Contact>("supplier")?
        .key_by(|s| s.s_suppkey)
        .broadcast_join(&best)
        .map(|(s_suppkey, (s, total_revenue))| Answer {
            s_suppkey,
            s_name: s.s_name,
            s_address: s.s_address,
            s_phone: s.s_phone,
            total_revenue,
        });
    Ok(order_by(&rows, |a| a.s_suppkey))
}

/// Parts/supplier relationship.
pub(crate) fn q16(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Supplier { s_suppkey: i64, s_comment: Text } }
    row! { Part { p_partkey: i64, p_brand: Label, p_type: Label, p_size: i32 } }
    row! { Offer { ps_partkey: i64, ps_suppkey: i64 } }
    row! { Answer { p_brand: Label, p_type: Label, p_size: i32, supplier_cnt: usize } }
    let excluded = tables
        .read::<Supplier>("supplier")?
        .filter(|s| mentions(&s.s_comment, "Customer", "Complaints"))
        .map(|s| s.s_suppkey);
    let wanted = Condition::is_in("p_size", [49, 14, 23, 45, 19, 3, 36, 9])
        .and(Condition::ne("p_brand", "Brand#45"));
    let kinds = tables
        .select::<Part>("part", wanted)?
        .filter(|p| !p.p_type.starts_with("MEDIUM POLISHED"))
        .map(|p| (p.p_partkey, (p.p_brand, p.p_type, p.p_size)));
    let counts = tables
        .read::<Offer>("partsupp")?
        .map(|ps| (ps.ps_suppkey, ps.ps_partkey))
        .broadcast_anti_join(&excluded)
        .map(swap)
        .broadcast_join(&kinds)
        .map(|(_, (supplier, kind))| (kind, supplier))
        .group_by_key(WORKERS)
        .map(|((p_brand, p_type, p_size), mut suppliers)| {
            suppliers.sort_unstable();
            suppliers.dedup();
            Answer {
                p_brand,
                p_type,
                p_size,
                supplier_cnt: suppliers.len(),
            }
        });
    Ok(order_by(&counts, |a| {
        (
            Reverse(a.supplier_cnt),
            a.p_brand.clone(),
            a.p_type.clone(),
            a.p_size,
        )
    }))
}

/// Potential part promotion.
pub(crate) fn q20(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Line { l_partkey: i64, l_suppkey: i64, l_quantity: Decimal } }
    row! { Stock { ps_partkey: i64, ps_suppkey: i64, ps_availqty: i32 } }
    row! { Answer { s_name: Text, s_address: Text } }
    let forest = tables
        .part_names()?
        .filter(|(_, name)| name.starts_with("forest"));
    let shipped = tables
        .select::<Line>("lineitem", during("l_shipdate", Date::new(1994, 1, 1), 12))?
        .key_by(|l| l.l_partkey)
        .broadcast_semi_join(&forest.keys())
        .map(|(part, l)| ((part, l.l_suppkey), l.l_quantity))
        .reduce_by_key(WORKERS, Add::add);
    let overstocked = tables
        .read::<Stock>("partsupp")?
        .map(|ps| ((ps.ps_partkey, ps.ps_suppkey), ps.ps_availqty))
        .broadcast_join(&shipped)
        .filter(|(_, (stock, shipped))| Decimal::from(*stock) > Decimal::new(5, 1) * *shipped)
        .map(|((_, supplier), _)| supplier);
    let rows = contacts_in(tables, "CANADA")?
        .broadcast_semi_join(&overstocked)
        .map(|(_, s)| Answer {
            s_name: s.s_name,
            s_address: s.s_address,
        });
    Ok(order_by(&rows, |a| a.s_name.clone()))
}

/// Suppliers who kept orders waiting.
pub(crate) fn q21(tables: &Tables) -> Result<Rdd<impl Row + use<>>> {
    row! { Order { o_orderkey: i64 } }
    row! { Line {
        l_orderkey: i64, l_suppkey: i64, l_commitdate: Date, l_receiptdate: Date,
    } }
    row! { Answer { s_name: Text, numwait: i64 } }
    let finished = tables
        .select::<Order>("orders", Condition::eq("o_orderstatus", "F"))?
        .map(|o| (o.o_orderkey, ()));
    let names = contacts_in(tables, "SAUDI ARABIA")?.map_values(|s| s.s_name);
    let delays = tables
        .read::<Line>("lineitem")?
        .map(|l| {
            let one = Suppliers::One {
                key: l.l_suppkey,
                lines: 1,
            };
            let is_late = l.l_receiptdate > l.l_commitdate;
            (
                l.l_orderkey,
                (one, if is_late { one } else { Suppliers::None }),
            )
        })
        .reduce_by_key(WORKERS, |a, b| (a.0.union(b.0), a.1.union(b.1)))
        .flat_map(|(order, all_and_late)| match all_and_late {
            (Suppliers::Several, Suppliers::One { key, lines }) => Some((key, (order, lines))),
            _ => None,
        })
        .broadcast_join(&names)
        .map(|(_, ((order, lines), name))| (order, (name, i64::from(lines))));
    Ok(finished
        .broadcast_join(&delays)
        .map(|(_, ((), delay))| delay)
        .reduce_by_key(1, Add::add)
        .map(|(s_name, numwait)| Answer { s_name, numwait })
        .sorted_limit(100, Ascending, |a| (Reverse(a.numwait), a.s_name.clone())))
}

/// The distinct suppliers of some lines.
#[derive(Clone, Copy, Row)]
enum Suppliers {
    None,
    One { key: i64, lines: u32 },
    Several,
}

impl Suppliers {
    fn union(self, other: Self) -> Self {
        match (self, other) {
            (Self::None, any) | (any, Self::None) => any,
            (Self::One { key, lines: a }, Self::One { key: k, lines: b }) if key == k => {
                Self::One { key, lines: a + b }
            }
            _ => Self::Several,
        }
    }
}
