//! Changed types, and types that need a self-describing encoding.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::net::IpAddr;

use chandy_lamport::schema::{SchemaError, from_bytes, to_bytes};
use chandy_lamport::{KeyGroups, Keyed, KeyedTree, Trees};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

macro_rules! types {
    ($($item:item)*) => {$(
        #[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
        $item
    )*};
}

types! {
    struct Account { count: u64, cents: u64 }
    struct Reordered { cents: u64, count: u64 }
    struct Extended { count: u64, #[serde(default)] refunds: u64, cents: u64 }
    struct Reduced { cents: u64 }
    struct Renamed { count: u64, #[serde(default)] total: u64 }
    struct Aliased { count: u64, #[serde(alias = "cents")] total: u64 }
    struct Cents(u64);
    enum Status { Open, Paid(u32), Split { parts: Vec<Status> } }
    enum NewStatus { Paid(u64), Void, Open }
}

const ACCOUNT: Account = Account {
    count: 1,
    cents: 1_000,
};

/// The migrated value, or the path of the refused field.
fn migrate<New: DeserializeOwned>(old: impl Serialize + DeserializeOwned) -> Result<New, String> {
    let values = from_bytes(&to_bytes(&[old]).unwrap());
    values.map(|mut values| values.remove(0)).map_err(field)
}

fn field(error: SchemaError) -> String {
    match error {
        SchemaError::Incompatible { field, .. } => field,
        other => panic!("{other}"),
    }
}

fn groups() -> KeyGroups {
    KeyGroups::new(1).unwrap()
}

#[test]
fn compatible_changes_are_migrated() {
    let Account { count, cents } = ACCOUNT;
    assert_eq!(migrate(cents), Ok(1_000i64));
    assert_eq!(migrate(cents), Ok(Some(cents)));
    assert_eq!(migrate(cents), Ok(Cents(cents)));
    assert_eq!(migrate((200u8, -3i8, 0.5f32)), Ok((200u32, -3i128, 0.5f64)));
    assert_eq!(migrate(vec![ACCOUNT]), Ok(vec![Reordered { cents, count }]));
    assert_eq!(
        migrate(ACCOUNT),
        Ok(Extended {
            count,
            refunds: 0,
            cents
        })
    );
    assert_eq!(migrate(ACCOUNT), Ok(Reduced { cents }));
    assert_eq!(
        migrate(ACCOUNT),
        Ok(Aliased {
            count,
            total: cents
        })
    );
    assert_eq!(migrate(Status::Open), Ok(NewStatus::Open));
    assert_eq!(migrate(Status::Paid(7)), Ok(NewStatus::Paid(7)));
}

#[test]
fn incompatible_changes_name_the_field() {
    for (refused, expected) in [
        (migrate::<i64>(u64::MAX).err(), "record"),
        (migrate::<f64>(1u64).err(), "record"),
        (migrate::<String>(0u64).err(), "record"),
        (migrate::<i64>(Some(1u64)).err(), "record"),
        (migrate::<(u64, u32)>((1u32, 2u64)).err(), "record.1"),
        (migrate::<(u32,)>((1u32, 2u64)).err(), "record"),
        (migrate::<Account>((1u32, 2u64)).err(), "record"),
        (
            migrate::<Account>(Reduced { cents: 1 }).err(),
            "record.count",
        ),
        (migrate::<Renamed>(ACCOUNT).err(), "record.cents"),
        (migrate::<Status>(NewStatus::Void).err(), "record"),
        (migrate::<Status>(NewStatus::Paid(1)).err(), "record.Paid"),
    ] {
        assert_eq!(refused.as_deref(), Some(expected));
    }
}

#[test]
fn changed_keys_are_refused() {
    fn restore<K: Clone + Eq + Hash + Serialize + DeserializeOwned>(
        key: impl Clone + Eq + Hash + Serialize,
    ) -> Result<(), String> {
        let mut old = Keyed::new(groups(), 0..1);
        old.insert(key, ());
        Keyed::<K, ()>::new(groups(), 0..1)
            .restore(&old.to_bytes())
            .map_err(field)
    }
    assert_eq!(restore::<NewStatus>(NewStatus::Open), Ok(()));
    assert_eq!(restore::<NewStatus>(Status::Open), Err("key".into()));
    assert_eq!(restore::<Reordered>(ACCOUNT), Err("key".into()));
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Number(u64),
    Status(Status),
    Shadowed(u8),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Flattened {
    address: IpAddr,
    #[serde(flatten)]
    rest: HashMap<String, Value>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Irregular {
    #[serde(skip_serializing_if = "Option::is_none")]
    json: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    untagged: Option<Untagged>,
    flattened: Option<Flattened>,
}

fn irregular(n: u8) -> Irregular {
    let json = [
        json!(null),
        json!(-1),
        json!({"a": [1, "b", 0.5, {"c": true}]}),
    ];
    let json = &json[usize::from(n % 3)];
    let parts = vec![Status::Paid(n.into()), Status::Open];
    Irregular {
        json: n.is_multiple_of(2).then(|| json.clone()),
        untagged: match n % 5 {
            1 => Some(Untagged::Number(n.into())),
            2 => Some(Untagged::Status(Status::Split { parts })),
            _ => None,
        },
        flattened: (n % 7 == 3).then(|| Flattened {
            address: [192, 0, 2, n].into(),
            rest: (0..4).map(|key| (key.to_string(), json.clone())).collect(),
        }),
    }
}

#[test]
fn irregular_types_move_between_memory_and_disk() {
    let key = |n: u8| {
        if n.is_multiple_of(4) {
            json!(n.to_string())
        } else {
            json!(n)
        }
    };
    let mut table = Keyed::new(groups(), 0..1).verified();
    (0..210).for_each(|n| table.insert(key(n), irregular(n)));
    let directory = tempfile::tempdir().unwrap();
    let trees = Trees::open(directory.path(), 1 << 20).unwrap();
    let mut tree = KeyedTree::new(&trees, groups(), 0..1).unwrap();
    tree.load(&table.to_bytes()).unwrap();
    let (base, whole) = tree.snapshot(None);
    for n in 0..10 {
        assert_eq!(tree.remove(&key(n)).unwrap(), Some(irregular(n)));
    }
    let mut table = Keyed::new(groups(), 0..1);
    for file in whole.chain(tree.snapshot(Some(base)).1) {
        table.restore(&file.unwrap()).unwrap();
    }
    assert_eq!(table.len(), 200);
    for n in 10..210 {
        assert_eq!(table.get(&key(n)), Some(&irregular(n)));
    }
}

#[test]
fn value_that_reads_back_differently_is_not_written() {
    let error = to_bytes(&[Untagged::Number(1), Untagged::Shadowed(1)]).unwrap_err();
    assert!(error.to_string().contains("::Untagged` cannot be stored"));
}

#[test]
fn extreme_scalars_are_read_back() {
    let numbers = (u64::MAX, i64::MIN, i64::MAX, u128::MAX, i16::MIN);
    let value = (
        numbers,
        '\u{10ffff}',
        BTreeMap::from([(true, Some(None::<()>))]),
    );
    assert_eq!(migrate(value.clone()), Ok(value));
}

#[test]
fn truncated_bytes_are_refused_and_damaged_ones_do_not_panic() {
    let bytes = to_bytes(&[0, 1, 2].map(irregular)).unwrap();
    for position in 0..bytes.len() {
        assert!(from_bytes::<IgnoredAny>(&bytes[..position]).is_err());
        for byte in [0, 1, 21, 0xff] {
            let mut damaged = bytes.clone();
            damaged[position] = byte;
            _ = from_bytes::<IgnoredAny>(&damaged);
        }
    }
}

#[test]
fn stored_formats_are_stable() {
    let version_3 = b"CLKS\x03\0\0\0\0\x01\0\0\0\x07\xe8\x07";
    let version_4 = b"CLKS\x04\x01\x07\0\0\0\x01\x07\0\0\0\0\0\0\0\x01\0\0\0\x02\0\0\0\x07\xe8\x07";
    for file in [&version_3[..], version_4] {
        let mut table = Keyed::<u64, u64>::new(groups(), 0..1);
        table.restore(file).unwrap();
        assert_eq!(table.get(&7), Some(&1_000));
        assert_eq!(table.to_bytes(), version_4);
    }
}

#[test]
fn later_values_may_differ_from_the_first() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Sparse {
        #[serde(skip_serializing_if = "Option::is_none")]
        first: Option<i8>,
        second: (i64, f32, u16, bool),
    }
    let values = [Some(1), Some(-2), None, Some(3)].map(|first| Sparse {
        first,
        second: (-300, 0.5, 300, true),
    });
    assert_eq!(
        from_bytes::<Sparse>(&to_bytes(&values).unwrap()).unwrap(),
        values
    );

    let bytes = to_bytes(&[(vec![], Some(1u64)), (vec![2u64], None), (vec![3], Some(4))]).unwrap();
    assert_eq!(
        from_bytes::<(Vec<i64>, Option<u64>)>(&bytes).unwrap()[2].0,
        [3]
    );
    let bytes = to_bytes(&[None, Some(4u64), Some(4)]).unwrap();
    assert_eq!(from_bytes(&bytes), Ok(vec![None, Some(4i64), Some(4)]));
    assert_eq!(
        from_bytes(&to_bytes(&[300u128; 2]).unwrap()),
        Ok(vec![300u128; 2])
    );
}

#[test]
fn each_skipped_field_must_have_a_default() {
    #[derive(Serialize, Deserialize)]
    struct Sparse {
        #[serde(skip_serializing_if = "String::is_empty")]
        a: String,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        b: String,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        c: String,
    }
    let values = [["a", "b", ""], ["a", "", "c"], ["", "b", "c"]];
    let values = values
        .map(|fields| fields.map(String::from))
        .map(|[a, b, c]| Sparse { a, b, c });
    assert!(to_bytes(&values[..2]).is_ok());
    assert!(
        to_bytes(&values)
            .unwrap_err()
            .to_string()
            .contains("`value.a`")
    );
}

#[test]
fn numbers_widen_only_without_loss() {
    assert_eq!(
        migrate((-3i16, -4i32, 'a', 5u64)),
        Ok((-3f32, -4f64, "a".to_owned(), 5u128))
    );
    for refused in [
        migrate::<u32>(1i8).err(),
        migrate::<u32>(1u64).err(),
        migrate::<f32>(1u32).err(),
    ] {
        assert_eq!(refused.as_deref(), Some("record"));
    }
    let error = from_bytes::<String>(&to_bytes(&[0u64]).unwrap()).unwrap_err();
    assert!(
        error
            .to_string()
            .ends_with("written as u64 and is read as string")
    );
    let bytes = to_bytes(&[127u64, 128, 16_383, 16_384]).unwrap();
    assert!(
        bytes.ends_with(b"\x7f\x80\x01\xff\x7f\x80\x80\x01"),
        "LEB128"
    );
}

#[test]
fn recursive_type_has_a_finite_schema_and_is_skipped_to_a_limit() {
    let nested = |depth| {
        (0..depth).fold(Status::Open, |inner, _| Status::Split {
            parts: vec![inner],
        })
    };
    let [shallow, deep] = [40, 50].map(|depth| to_bytes(&[nested(depth)]).unwrap());
    // Each level adds a variant and a length, and takes three of the 128 levels of skipping.
    assert_eq!(deep.len() - shallow.len(), 2 * 10);
    assert_eq!(from_bytes(&deep), Ok(vec![nested(50)]));
    assert_eq!(from_bytes(&shallow), Ok(vec![IgnoredAny]));
    let error = from_bytes::<IgnoredAny>(&deep).unwrap_err();
    assert!(error.to_string().ends_with("too large to skip"));
}

#[test]
fn every_value_of_a_state_file_is_migrated() {
    let mut old = Keyed::<u64, u64>::new(groups(), 0..1);
    (1..4).for_each(|key| old.insert(key, key));
    let mut new = Keyed::<u64, i64>::new(groups(), 0..1);
    new.restore(&old.to_bytes()).unwrap();
    assert_eq!([1, 2, 3].map(|key| new.get(&key)), [&1, &2, &3].map(Some));
}
