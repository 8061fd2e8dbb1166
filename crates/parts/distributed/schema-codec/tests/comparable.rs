//! Equal values give equal bytes, in whichever order their maps list the entries.

use std::collections::{BTreeMap, HashMap};

use schema_codec::{
    Comparable, to_canonical_bytes, to_comparable_bytes, to_comparable_bytes_unchecked,
};
use serde_json::{Value, json};

types! {
    struct Settings {
        revision: u64,
        #[serde(flatten)]
        other: HashMap<String, Value>,
    }

    struct Iterated(#[serde(serialize_with = "iterate")] HashMap<u32, Option<bool>>);
}

fn iterate<S: serde::Serializer>(
    map: &HashMap<u32, Option<bool>>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(map.iter())
}

#[test]
fn order_of_a_flattened_map_does_not_matter_but_its_contents_do() {
    // The values have different types, so the order also changes the schema.
    let settings = |last: Value| {
        let values = [
            json!(1),
            json!("on"),
            json!([null, {"a": 2.5}]),
            json!(false),
            last,
        ];
        let other = (0..).map(|key| format!("key {key}")).zip(values).collect();
        to_comparable_bytes(&vec![Settings { revision: 7, other }]).unwrap()
    };
    let first = settings(json!([1, 2]));
    (0..50).for_each(|_| assert_eq!(settings(json!([1, 2])), first));
    for other in [json!([2, 1]), json!([1]), json!([[1], 2]), json!(null)] {
        assert_ne!(settings(other), first);
    }
}

#[test]
fn order_of_a_hash_tables_iterator_does_not_matter() {
    let bytes = || {
        let entries = (0..9).map(|key| (key, (key > 4).then_some(true)));
        to_comparable_bytes(&Iterated(entries.collect())).unwrap()
    };
    (0..50).for_each(|_| assert_eq!(bytes(), bytes()));
}

#[test]
fn other_values_keep_their_canonical_bytes() {
    let value = (BTreeMap::from([(1, 2)]), HashMap::from([(3, 4), (5, 6)]));
    let canonical = to_canonical_bytes(std::slice::from_ref(&value)).unwrap();
    assert_eq!(
        to_comparable_bytes(&value),
        Ok(Comparable::Canonical(canonical))
    );
}

#[test]
fn unchecked_bytes_equal_the_checked_ones() {
    let table = HashMap::<_, _>::from_iter((0..50).map(|key| (key, vec![Some(key); 2])));
    assert_eq!(
        to_comparable_bytes_unchecked(&table),
        to_comparable_bytes(&table)
    );
    let values = [table];
    assert_eq!(
        schema_codec::to_bytes_unchecked(&values),
        schema_codec::to_bytes(&values)
    );
}
