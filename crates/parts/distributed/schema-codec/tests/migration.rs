//! Tests each rule for reading values whose type has changed.

use std::collections::{BTreeMap, HashMap};

use schema_codec::{SchemaError, from_bytes, from_bytes_unchecked, to_bytes};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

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
fn migrate<New: Serialize + DeserializeOwned>(
    old: impl Serialize + DeserializeOwned,
) -> Result<New, String> {
    let values = from_bytes(&to_bytes(&[old]).unwrap());
    values
        .map(|mut values| values.remove(0))
        .map_err(schema_error_field_path)
}

fn schema_error_field_path(error: SchemaError) -> String {
    match error {
        SchemaError::Incompatible { field, .. } => field,
        other => panic!("{other}"),
    }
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
fn later_values_may_have_fields_that_the_first_value_omits() {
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
fn recursive_type_has_finite_schema_and_can_be_skipped() {
    let nested = |depth| {
        (0..depth).fold(Status::Open, |inner, _| Status::Split {
            parts: vec![inner],
        })
    };
    let [shallow, deep] = [40, 50].map(|depth| to_bytes(&[nested(depth)]).unwrap());
    // Each nesting level adds two bytes, for a variant and a length.
    assert_eq!(deep.len() - shallow.len(), 2 * 10);
    assert_eq!(from_bytes(&deep), Ok(vec![nested(50)]));
    assert_eq!(from_bytes_unchecked(&deep), Ok(vec![IgnoredAny]));
}

#[test]
fn field_can_be_removed_from_struct_with_alias() {
    types! {
        struct EarlierAlias { #[serde(alias = "sum")] cents: u64 }
        struct NewAlias { #[serde(alias = "cents")] total: u64 }
    }
    assert_eq!(migrate(ACCOUNT), Ok(EarlierAlias { cents: 1_000 }));
    assert_eq!(migrate(ACCOUNT), Ok(NewAlias { total: 1_000 }));
}

#[test]
fn field_moved_into_a_nested_struct_is_refused() {
    types! {
        struct Old { refunds: u64, account: Account }
        struct New { account: Extended }
    }
    assert_eq!(
        migrate::<New>(Old {
            refunds: 5,
            account: ACCOUNT
        }),
        Err("record.refunds".into())
    );
}

#[test]
fn variant_may_be_aliased_but_not_replaced() {
    types! {
        enum CatchAll { #[serde(alias = "Open")] Active, #[serde(other)] Other }
        #[serde(tag = "type")] enum Tagged { Open { count: u64, cents: u64 } }
        #[serde(tag = "type")] enum TaggedAlias { #[serde(alias = "Open")] Active { cents: u64 } }
        #[serde(tag = "type")] enum TaggedCatchAll { #[serde(other)] Other }
        #[serde(untagged)] enum Untagged { Whole { number: u64, cents: u64 }, Part(Reduced) }
    }
    assert_eq!(
        migrate(BTreeMap::from([(Some(1), Status::Open)])),
        Ok(BTreeMap::from([(Some(1), CatchAll::Active)]))
    );
    assert!(migrate::<CatchAll>(NewStatus::Void).is_err());
    let open = || Tagged::Open { count: 1, cents: 2 };
    assert_eq!(migrate(open()), Ok(TaggedAlias::Active { cents: 2 }));
    assert_eq!(migrate::<TaggedCatchAll>(open()), Err("record.type".into()));
    assert_eq!(migrate::<Untagged>(ACCOUNT), Err("record.count".into()));
}

#[test]
fn values_of_a_hash_map_are_migrated() {
    let old: HashMap<_, _> = (0..500)
        .map(|cents| (cents, Account { count: 1, cents }))
        .collect();
    let new: HashMap<_, _> = (0..500).map(|cents| (cents, Reduced { cents })).collect();
    assert_eq!(migrate(old), Ok(new));
}

#[test]
fn omitted_field_is_refused_if_its_default_changed() {
    fn guest() -> String {
        "guest".into()
    }
    types! {
        struct Sparse { #[serde(default, skip_serializing_if = "String::is_empty")] role: String }
        struct Dense { #[serde(default)] role: String }
        struct Guest { #[serde(default = "guest")] role: String }
    }
    for roles in [["admin", ""], ["", "admin"]] {
        let bytes = to_bytes(&roles.map(|role| Sparse { role: role.into() })).unwrap();
        assert_eq!(
            from_bytes::<Dense>(&bytes).unwrap(),
            roles.map(|role| Dense { role: role.into() })
        );
        assert_eq!(
            schema_error_field_path(from_bytes::<Guest>(&bytes).unwrap_err()),
            "record.role"
        );
    }
}

#[test]
fn adding_skip_serializing_if_is_compatible() {
    types! {
        struct Dense { tags: Vec<u8> }
        struct Sparse {
            #[serde(default, skip_serializing_if = "Vec::is_empty")] tags: Vec<u8>,
            note: Option<u8>,
        }
    }
    for tags in [vec![], vec![1]] {
        let old = Dense { tags: tags.clone() };
        assert_eq!(migrate(old), Ok(Sparse { tags, note: None }));
    }
}
