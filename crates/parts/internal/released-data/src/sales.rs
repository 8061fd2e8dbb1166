//! Sales as derived rows, whose dates, times and decimals are stored as integers.

use chrono::{DateTime, FixedOffset, NaiveDate, NaiveDateTime, NaiveTime, TimeDelta, Utc};
use rust_decimal::Decimal;

/// A sale.
#[derive(Clone, Debug, PartialEq, rdd::Row)]
pub struct Sale {
    /// A stored field.
    pub id: u32,
    /// A stored field.
    pub town: String,
    /// A stored field.
    pub day: NaiveDate,
    opening: NaiveTime,
    ordered: NaiveDateTime,
    paid: DateTime<Utc>,
    delivered: Option<DateTime<FixedOffset>>,
    /// A stored field.
    pub price: Decimal,
    refund: Option<Decimal>,
}

/// Returns the sale with the number `id`. The first sales are from before 1970.
pub fn sale(id: u32) -> Sale {
    let number = i64::from(id);
    let paid = DateTime::UNIX_EPOCH
        + TimeDelta::days(number * 400 - 3_000)
        + TimeDelta::seconds(number * 1_001)
        + TimeDelta::nanoseconds(number * 7);
    // An offset with seconds does not survive chrono's own text.
    let amsterdam = FixedOffset::east_opt(19 * 60 + 32).expect("it is less than a day");
    Sale {
        id,
        town: format!("Köln {}", id % 7),
        day: paid.date_naive(),
        opening: paid.time(),
        ordered: paid.naive_utc() - TimeDelta::hours(30),
        paid,
        delivered: (id % 3 == 1).then(|| paid.with_timezone(&amsterdam)),
        price: Decimal::new(number * 1_250 - 9_000, id % 5),
        refund: (id % 4 == 2).then(|| Decimal::MAX - Decimal::from(id)),
    }
}
