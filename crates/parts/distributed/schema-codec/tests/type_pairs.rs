//! Reads the values of each generated type as every other one, and checks that each read either is
//! lossless or fails.
//!
//! The oracle is the `Debug` output, which serde does not influence: the same numbers must appear
//! in it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use proptest::prelude::*;
use schema_codec::{from_bytes, to_bytes};
use serde::Serialize;
use serde::de::DeserializeOwned;

types! {
    struct Plain<T> { a: Option<T> }
    struct Renamed<T> { b: Option<T> }
    struct Aliased<T> { #[serde(alias = "a")] b: Option<T> }
    struct Sparse<T> { #[serde(skip_serializing_if = "Option::is_none")] c: Option<T> }
    struct Nested<S> { inner: Option<S> }
    struct Flat<S> { #[serde(flatten)] inner: S }
    #[serde(tag = "type")] enum Tagged<S> { Open(S) }
    #[serde(untagged)] enum Untagged<S> { Open(S) }
}

struct Type {
    /// The names of the wrapper, the struct and the field.
    names: [&'static str; 3],
    write: fn(u64) -> (Vec<u8>, Vec<String>),
    read: fn(&[u8]) -> Option<Vec<String>>,
}

fn numbers_in_debug_output(value: &dyn Debug) -> Vec<String> {
    // Specify a precision, so that floats are printed with all their digits.
    let text = format!("{value:.0?}");
    let words = text.split(|c: char| !c.is_ascii_digit() && c != '-');
    let mut numbers = Vec::from_iter(words.filter(|word| !word.is_empty()).map(String::from));
    numbers.sort();
    numbers
}

fn write<T: Debug + Serialize + DeserializeOwned>(values: &[T]) -> (Vec<u8>, Vec<String>) {
    (to_bytes(values).unwrap(), numbers_in_debug_output(&values))
}

fn read<T: Debug + Serialize + DeserializeOwned>(
    bytes: &[u8],
    _: fn(u64) -> T,
) -> Option<Vec<String>> {
    from_bytes::<T>(bytes)
        .ok()
        .map(|values| numbers_in_debug_output(&values))
}

macro_rules! product {
    ($all:ident [$($wrapper:tt)*] $structs:tt $fields:tt) => {
        $(product!(@structs $all $wrapper $structs $fields);)*
    };
    (@structs $all:ident $wrapper:tt [$($struct:tt)*] $fields:tt) => {
        $(product!(@fields $all $wrapper $struct $fields);)*
    };
    (@fields $all:ident ($name:literal $wrap:expr) ($struct:ident $key:ident) [$($field:ident)*]) => {$(
        $all.extend([Type {
            names: [$name, stringify!($struct), stringify!($field)],
            // Write a harmless value first, to check that it does not exempt the second value from
            // verification.
            write: |n| write(&[1, n].map(|n| $wrap($struct { $key: Some($field(n)) }))),
            read: |bytes| read(bytes, |n| $wrap($struct { $key: Some($field(n)) })),
        }]);
    )*};
}

fn unsigned(n: u64) -> u64 {
    n
}

fn signed(n: u64) -> i64 {
    n.cast_signed()
}

fn float(n: u64) -> f32 {
    n as f32
}

fn list(n: u64) -> Vec<u64> {
    vec![n % 3, n / 3 % 3]
}

fn set(n: u64) -> BTreeSet<u64> {
    BTreeSet::from_iter(list(n))
}

fn generated_types() -> Vec<Type> {
    let mut all = Vec::new();
    product!(all
        [
            ("plain" std::convert::identity)
            ("nested" |inner| Nested { inner: Some(inner) })
            ("flat" |inner| Flat { inner })
            ("map" |inner| BTreeMap::from([(true, inner)]))
            ("tagged" Tagged::Open)
            ("untagged" Untagged::Open)
        ]
        [(Plain a) (Renamed b) (Aliased b) (Sparse c)]
        [unsigned signed float list set]
    );
    all
}

fn must_migrate(old: [&str; 3], new: [&str; 3], n: u64) -> bool {
    let keeps_name = old[1] == new[1]
        || matches!(
            (old[1], new[1]),
            ("Plain" | "Renamed", "Aliased") | ("Aliased", "Renamed")
        );
    let fits = match (old[2], new[2]) {
        ("unsigned", "signed") => signed(n) >= 0,
        ("list", "set") => set(n).len() == 2,
        ("set", "list") => true,
        (old, new) => old == new,
    };
    old[0] == new[0] && keeps_name && fits
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::cases(100)))]

    #[test]
    fn migration_is_lossless_or_refused(n in prop_oneof![0..9u64, any::<u64>()]) {
        let types = generated_types();
        for old in &types {
            let (bytes, expected) = (old.write)(n);
            for new in &types {
                let pair = (old.names, new.names);
                match (new.read)(&bytes) {
                    Some(found) => prop_assert_eq!(&found, &expected, "{:?}", pair),
                    None => prop_assert!(!must_migrate(pair.0, pair.1, n), "refused {:?}", pair),
                }
            }
        }
    }
}
