//! Values that are read as the type that wrote them.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt::Debug;
use std::sync::atomic::{AtomicUsize, Ordering};

use proptest::prelude::*;
use schema_codec::{RowEncoder, from_bytes, take_row, to_bytes, to_canonical_bytes};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

/// Checks both encodings; returns their bytes.
fn round_trip<T: Debug + PartialEq + Serialize + DeserializeOwned>(values: &[T]) -> [Vec<u8>; 2] {
    let batch = to_canonical_bytes(values).unwrap();
    assert_eq!(from_bytes::<T>(&batch).unwrap(), values);
    let (mut encoder, mut rows) = (RowEncoder::new(), Vec::new());
    for value in values {
        let start = rows.len();
        encoder.append(value, &mut rows).unwrap();
        let mut rest = &rows[start..];
        assert_eq!((&take_row::<T>(&mut rest).unwrap(), rest.len()), (value, 0));
    }
    [batch, rows]
}

type Scalars = (bool, (u8, i8), u16, i32, u64, u128, i128, char, String, f32);

proptest! {
    #[test]
    fn positional_form_equals_postcard(value: (Scalars, BTreeMap<u8, Result<Option<i64>, ()>>)) {
        let mut bytes = Vec::new();
        prop_assert!(RowEncoder::new().append_positional(&value, &mut bytes));
        prop_assert_eq!(bytes, postcard::to_vec(&value).unwrap());
    }
}

#[test]
fn equal_hash_tables_give_equal_bytes() {
    let plain = || {
        let sets = (0..20u32).map(|n| (n.to_string(), (0..n).collect::<HashSet<_>>()));
        round_trip(&[sets.collect::<HashMap<_, _>>()])
    };
    let keys = [
        json!(0),
        json!(false),
        json!(""),
        json!([]),
        json!({"a": 1}),
        json!(null),
    ];
    let irregular = || round_trip(&[HashSet::from(keys.clone())]);
    for _ in 0..10 {
        assert_eq!((plain(), irregular()), (plain(), irregular()));
    }
}

#[test]
fn round_trip_works_if_only_later_values_need_a_schema() {
    types! {
        struct Sparse { #[serde(skip_serializing_if = "Option::is_none")] a: Option<u8>, b: u8 }
    }
    round_trip(&[
        None,
        Some(vec![]),
        Some(vec![Ok(1)]),
        Some(vec![Ok(1), Err(json!(2))]),
    ]);
    round_trip(&[Some(1), None, Some(2)].map(|a| Sparse { a, b: 0 }));
    round_trip(&[None, Some(Value::Null), Some(Value::Null)]);
}

#[test]
fn types_with_different_serialize_and_deserialize_names_round_trip() {
    types! {
        #[serde(rename_all(deserialize = "UPPERCASE"))]
        struct Row { cents: Option<u64>, side: Option<Side> }
        #[serde(rename_all(deserialize = "UPPERCASE"))]
        enum Side { Buy, Sell }
    }
    round_trip(&[None, Some(Side::Sell), Some(Side::Buy)].map(|side| Row {
        cents: Some(7),
        side,
    }));
}

#[test]
fn lossy_value_is_refused_even_after_lossless_values() {
    types! {
        #[serde(untagged)] enum Number { Small(u8), Large(u64) }
        struct Cached { #[serde(skip_deserializing)] total: u64 }
    }
    let numbers = [1_000, 1].map(Number::Large);
    round_trip(&numbers[..1]);
    assert!(to_bytes(&numbers).is_err());
    let mut bytes = Vec::new();
    assert!(RowEncoder::new().append(&numbers[1], &mut bytes).is_err() && bytes.is_empty());

    let cached = [0, 5].map(|total| Cached { total });
    assert!(to_canonical_bytes(&cached).is_err());
    assert_eq!(
        from_bytes(&to_bytes(&cached).unwrap()),
        Ok(vec![Cached { total: 0 }; 2])
    );
}

#[test]
fn row_encoder_verifies_each_combination_of_variants_only_once() {
    static READS: AtomicUsize = AtomicUsize::new(0);
    fn counted<'de, D: Deserializer<'de>>(input: D) -> Result<u32, D::Error> {
        READS.fetch_add(1, Ordering::Relaxed);
        u32::deserialize(input)
    }
    types! {
        struct Row { #[serde(deserialize_with = "counted")] id: u32, note: Option<String> }
    }
    let mut encoder = RowEncoder::new();
    for id in 0..100 {
        let note = (id % 3 == 1).then(|| id.to_string());
        encoder.append(&Row { id, note }, &mut Vec::new()).unwrap();
    }
    assert_eq!(READS.load(Ordering::Relaxed), 2);
}

#[test]
fn damaged_bytes_do_not_panic() {
    types! {
        struct Row { id: u8, set: HashSet<i16>, rest: Option<Value> }
    }
    let rows = [None, Some(json!({"a": [1, "b"]}))].map(|rest| Row {
        id: 1,
        set: [1, 2].into(),
        rest,
    });
    let [bytes, _] = round_trip(&rows);
    for position in 0..bytes.len() {
        assert!(from_bytes::<Row>(&bytes[..position]).is_err());
        for byte in (0..24).chain([0xff]) {
            let mut damaged = bytes.clone();
            damaged[position] = byte;
            _ = (from_bytes::<Row>(&damaged), from_bytes::<Value>(&damaged));
        }
    }
}
