//! The limit on nesting. These tests run on threads with the default stack of 2 MiB.

use std::fmt::Debug;

use schema_codec::{
    RowEncoder, SchemaError, from_bytes, from_bytes_unchecked, take_positional, take_row, to_bytes,
    to_comparable_bytes,
};
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::json;

const LIMIT: usize = 768;

types! {
    enum Filter { Is(u8), Not(Box<Filter>) }
    struct Node { id: u64, name: String, next: Option<Box<Node>> }
    struct Tree(Vec<Tree>);
    struct Count(Option<Box<Count>>);
}

fn filter(levels: usize) -> Filter {
    (1..levels).fold(Filter::Is(1), |inner, _| Filter::Not(Box::new(inner)))
}

/// Asserts that `nested(deepest)` survives in each form, and that one more is refused.
fn assert_limit<T>(deepest: usize, nested: impl Fn(usize) -> T)
where
    T: Debug + PartialEq + Serialize + DeserializeOwned,
{
    let values = [nested(deepest)];
    let bytes = to_bytes(&values).unwrap();
    assert_eq!(from_bytes::<T>(&bytes).unwrap(), values);
    from_bytes_unchecked::<IgnoredAny>(&bytes).unwrap();
    to_comparable_bytes(&values[0]).unwrap();
    let mut row = Vec::new();
    RowEncoder::new().append(&values[0], &mut row).unwrap();
    assert_eq!(take_row::<T>(&mut &row[..]).unwrap(), values[0]);

    let values = [nested(deepest + 1)];
    assert_eq!(to_bytes(&values), Err(SchemaError::TooDeep));
    let appended = RowEncoder::new().append(&values[0], &mut row);
    assert_eq!(appended, Err(SchemaError::TooDeep));
}

#[test]
fn values_are_stored_up_to_the_limit() {
    assert_limit(LIMIT, filter);
    assert_limit(LIMIT, |levels| {
        (1..levels).fold(Tree(Vec::new()), |inner, _| Tree(vec![inner]))
    });
    assert_limit(LIMIT / 2, |nodes| {
        let node = |next| Node {
            id: 7,
            name: "a".into(),
            next,
        };
        (1..nodes).fold(node(None), |inner, _| node(Some(Box::new(inner))))
    });
}

#[test]
fn untyped_values_are_stored_up_to_the_limit() {
    assert_limit(LIMIT, |levels| {
        (0..levels).fold(json!(1), |inner, _| vec![inner].into())
    });
}

#[test]
fn stored_value_past_the_limit_is_refused() {
    // The value ends with a byte for each `Not`, and two for `Is(1)`.
    let mut bytes = to_bytes(&[filter(10)]).unwrap();
    let at = bytes.len() - 3;
    bytes.splice(at..at, vec![bytes[at]; 100_000]);
    assert_eq!(from_bytes::<Filter>(&bytes), Err(SchemaError::TooDeep));
    let skipped = from_bytes_unchecked::<IgnoredAny>(&bytes);
    assert_eq!(skipped, Err(SchemaError::TooDeep));

    let ones = vec![1; 100_000];
    take_positional::<Filter>(&mut &ones[..]).unwrap_err();
    take_positional::<Tree>(&mut &ones[..]).unwrap_err();
    take_positional::<Count>(&mut &ones[..]).unwrap_err();
}

/// A stored value may be read as `Some`, which consumes no byte.
#[test]
fn migration_into_a_recursive_option_ends() {
    let bytes = to_bytes(&[1u8]).unwrap();
    assert_eq!(from_bytes::<Count>(&bytes), Err(SchemaError::TooDeep));
}
