//! The tables and the checkpoints of `rdd`.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use rdd::{BadRows, Context, CsvFormat, Directory, ReadOptions, Row, Serde};
use released_data::orders::{Order, order};
use released_data::sales::{Sale, sale};
use released_data::trips::{Audit, Trip, audit, trip};

use crate::archive::{Unpacked, unpack};

const TRIPS: u64 = 90;

#[test]
fn csv_and_json_lines() {
    let data = unpack("1c9822df/data.tar.xz", &["tables"]);
    let context = Context::local(2).unwrap();
    let trips = Vec::from_iter((0..TRIPS).map(trip));
    let csv = context.read_csv::<Trip>(data.path("tables/csv")).unwrap();
    assert_eq!(csv.collect().unwrap(), trips);

    let bad_rows = BadRows::new(&context);
    let options = ReadOptions::default().partitions(7);
    let options = options.skip_bad_rows(&bad_rows);
    let format = CsvFormat::default().delimiter(b';');
    let format = format.header(false).null("NA");
    let dialect = context.read_csv_with::<Trip>(data.path("tables/dialect"), &format, &options);
    assert_eq!(dialect.unwrap().collect().unwrap(), trips);
    assert_eq!(bad_rows.count(), 0);

    let json = context.read_json_lines::<Audit>(data.path("tables/json"));
    let audits = Vec::from_iter((0..TRIPS).map(audit));
    assert_eq!(json.unwrap().collect().unwrap(), audits);
}

#[test]
fn column_in_a_directory_name() {
    #[derive(Clone, Debug, PartialEq, Row)]
    struct Place {
        city: String,
        id: u64,
    }

    let data = unpack("1c9822df/data.tar.xz", &["tables"]);
    let context = Context::local(2).unwrap();
    let places = context.read_csv::<Place>(data.path("tables/csv/*/*.csv"));
    let expected = (0..TRIPS).map(|id| Place {
        city: "Köln".into(),
        id,
    });
    assert_eq!(places.unwrap().collect().unwrap(), Vec::from_iter(expected));
}

#[test]
fn checkpoint_in_postcard() {
    let data = unpack("df08319/datasets.tar.xz", &["checkpoints"]);
    let context = Context::local(2).unwrap();
    let words = context.restore::<String>(checkpoints(&data), "words");
    let expected = (0..60).map(|number| format!("wörd {}", number * number));
    assert_eq!(words.unwrap().collect().unwrap(), Vec::from_iter(expected));
}

#[test]
fn checkpoint_in_cbor() {
    let data = unpack("8a5bd37b/data.tar.xz", &["blocks"]);
    let storage = Arc::new(Directory::new(data.path("blocks")).unwrap());
    let orders = Context::local(2)
        .unwrap()
        .restore::<Serde<Order>>(storage, "orders");
    let orders = orders.unwrap().map(|order| format!("{order:?}")).collect();
    assert_eq!(orders.unwrap(), debug_lines((0..120).map(order)));
}

#[test]
fn checkpoint_with_a_schema() {
    let data = unpack("1c9822df/data.tar.xz", &["checkpoints"]);
    // The type has moved and adopted the derive since.
    let audits = Context::local(2)
        .unwrap()
        .restore::<Audit>(checkpoints(&data), "audits");
    assert_eq!(
        audits.unwrap().collect().unwrap(),
        Vec::from_iter((0..TRIPS).map(audit))
    );
}

/// A join must find every key, whichever partition held it when it was stored.
#[test]
fn checkpoint_of_pairs_can_be_joined() {
    let data = unpack("1c9822df/data.tar.xz", &["checkpoints"]);
    let mut expected = BTreeMap::new();
    for trip in (0..TRIPS).map(trip) {
        *expected.entry(trip.station).or_insert(0) += u64::from(trip.metres);
    }
    let context = Context::local(2).unwrap();
    let totals = context.restore::<(String, u64)>(checkpoints(&data), "totals");
    let joined = totals.unwrap().join(&context.parallelize(expected, 2), 4);
    let joined = joined.collect().unwrap();
    assert_eq!(joined.len(), 5);
    for (station, (stored, expected)) in joined {
        assert_eq!(stored, expected, "{station}");
    }
}

#[test]
fn checkpoint_of_derived_rows() {
    let data = unpack("d621f630/datasets.tar.xz", &["checkpoints"]);
    let context = Context::local(2).unwrap();
    let sales = context.restore::<Sale>(checkpoints(&data), "sales");
    let sales = sales.unwrap().collect().unwrap();
    // `==` ignores the offset of a time and the scale of a decimal.
    assert_eq!(debug_lines(sales), debug_lines((0..40).map(sale)));
}

fn checkpoints(data: &Unpacked) -> Arc<Directory> {
    Arc::new(Directory::new(data.path("checkpoints")).unwrap())
}

fn debug_lines(rows: impl IntoIterator<Item = impl Debug>) -> Vec<String> {
    rows.into_iter().map(|row| format!("{row:?}")).collect()
}

/// The checkpoint has the path of another type, and the integers of `chrono` and `rust_decimal`.
#[test]
fn checkpoint_of_derived_rows_with_other_field_types() {
    #[derive(Clone, Row)]
    struct Moved {
        id: u64,
        town: rdd::Label,
        day: rdd::Date,
        price: rdd::Decimal,
    }

    let data = unpack("d621f630/datasets.tar.xz", &["checkpoints"]);
    let moved = Context::local(2)
        .unwrap()
        .restore::<Moved>(checkpoints(&data), "sales");
    let texts = moved
        .unwrap()
        .map(|it| format!("{} {} {} {}", it.id, it.town, it.day, it.price));
    let expected = (0..40)
        .map(sale)
        .map(|it| format!("{} {} {} {}", it.id, it.town, it.day, it.price));
    assert_eq!(texts.collect().unwrap(), Vec::from_iter(expected));
}
