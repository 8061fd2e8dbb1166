//! A shop's orders, which use all of serde's data model.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// An order, as it was stored.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Order {
    /// The order's number.
    pub id: u64,
    /// The price.
    pub cents: u32,
    paid: Paid,
    numbers: Primitives,
    items: BTreeMap<String, Vec<u16>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    note: Option<String>,
    extra: Value,
}

/// A later version of [`Order`]: reordered, widened, renamed, and with a new field.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LaterOrder {
    extra: Value,
    /// The price.
    #[serde(alias = "cents")]
    pub amount: i64,
    id: u64,
    paid: Paid,
    numbers: Primitives,
    items: BTreeMap<String, Vec<u32>>,
    note: Option<String>,
    refund: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Paid {
    Cash,
    Card(u16),
    Split(Box<Paid>, Box<Paid>),
    Invoice { days: i32 },
}

/// The stored schema has a tuple here.
type Primitives = (u8, i8, u16, i16, i32, i64, u128, i128, f32, f64, bool, char);

/// Returns the order with the number `id`, which must be below 65,536.
pub fn order(id: u64) -> Order {
    let number = u16::try_from(id).expect("the archives have fewer orders");
    let paid = match id % 4 {
        0 => Paid::Cash,
        1 => Paid::Card(number),
        2 => Paid::Split(Paid::Cash.into(), Paid::Card(number).into()),
        _ => Paid::Invoice {
            days: -i32::from(number),
        },
    };
    let extra = match id % 3 {
        0 => json!(null),
        1 => json!(id),
        _ => json!({"tags": ["a", -1, 2.5, true]}),
    };
    let items = (0..number % 3).map(|item| (format!("thé {item}"), vec![number; item.into()]));
    Order {
        id,
        cents: 1000 + u32::from(number) * 37,
        paid,
        numbers: (
            200,
            -100,
            number,
            -300,
            -70_000,
            i64::MIN,
            u128::MAX - u128::from(number),
            -1 << 100,
            0.5,
            f64::from(number) / 3.0,
            number < 50,
            '茶',
        ),
        items: items.collect(),
        note: (id % 5 == 1).then(|| format!("Grüße {id}")),
        extra,
    }
}
