//! Finds values with fields that serde skips. Encoding would reset those fields, so such values
//! stay in memory even beyond the budget.
//!
//! Serde does not reveal a skipped field, but the size of its struct does. Only `Deserialize` shows
//! the types behind pointers and conversions, so the first value that contains each kind of struct
//! is recorded, and then replayed to a deserializer that compares sizes.
//!
//! A field that fits in padding, or is beside `flatten` or `transparent`, is not found. `fidelity`
//! warns of the types that could have one.

mod record;
mod replay;
mod variants;

use std::io;

use self::record::Recorder;
use crate::data::Data;
use crate::warning::warn_once;

/// Examines values of one type.
#[derive(Default)]
pub(crate) struct SkippedFields {
    recorder: Recorder,
    are_found: bool,
}

impl SkippedFields {
    /// Returns whether one of `values`, or of the values of an earlier call, has a skipped field.
    #[inline]
    pub(crate) fn are_in<T: Data>(&mut self, values: &[T]) -> bool {
        for value in values {
            if self.are_found {
                break;
            }
            if let Some(tokens) = self.recorder.record_if_new(value) {
                self.are_found = replay::incomplete_struct::<T>(&tokens).map(warn).is_some();
            }
            if self.recorder.has_offset_seconds {
                warn_once(
                    "chrono serializes offsets in whole minutes, so rows with other offsets stay \
                     in memory beyond the budget: convert them to UTC, or derive rdd::Row"
                        .to_owned(),
                );
                self.are_found = true;
            }
        }
        self.are_found
    }
}

/// Fails if encoding one of `values` would move an instant.
#[inline]
pub(crate) fn check_offsets<T: Data>(values: &[T]) -> io::Result<()> {
    values
        .iter()
        .try_for_each(|value| check_offset(value, false))
}

/// Like [`check_offsets`], for CSV and JSON. In those, a derived row has chrono's text too.
#[inline]
pub(crate) fn check_offsets_in_text<T: Data>(row: &T) -> io::Result<()> {
    check_offset(row, true)
}

#[inline]
fn check_offset<T: Data>(value: &T, is_for_text: bool) -> io::Result<()> {
    if Recorder::finds_offset_seconds(value, is_for_text) {
        let message = "chrono would round an offset to whole minutes: convert the time to UTC";
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    Ok(())
}

fn warn(name: &'static str) {
    warn_once(format!(
        "{name} is larger than its serialized fields, so it stays in memory beyond the budget, and \
         other processes get defaults for the rest: derive rdd::Row, or remove #[serde(skip)]"
    ));
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::net::IpAddr;
    use std::time::Duration;

    use serde::{Deserialize, Serialize};
    use serde_json::json;

    use super::*;

    fn has_skipped<T: Data>(values: &[T]) -> bool {
        SkippedFields::default().are_in(values)
    }

    macro_rules! row {
        ($($fields:tt)*) => {{
            #[derive(Clone, Default, Serialize, Deserialize)]
            struct Row { $($fields)* }
            Row::default()
        }};
    }

    #[test]
    fn each_way_to_skip_is_found() {
        #[derive(Clone, Serialize, Deserialize)]
        struct Tuple(
            u64,
            #[serde(skip)]
            #[expect(dead_code)]
            u8,
        );
        #[derive(Clone, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        struct Transparent {
            inner: u64,
        }

        assert!(has_skipped(&[Tuple(1, 2)]));
        assert!(has_skipped(&[
            row! { a: Transparent, #[serde(skip)] _b: u8 }
        ]));
        assert!(has_skipped(&[
            row! { a: u8, #[serde(skip_deserializing)] b: u8 }
        ]));
        assert!(has_skipped(&[
            row! { a: u8, #[serde(skip_serializing, default)] _b: u8 }
        ]));
        assert!(has_skipped(&[
            row! { a: u64, b: u8, #[serde(skip)] _in_padding: bool }
        ]));
        assert!(has_skipped(&[row! {
            #[serde(with = "serde_bytes")] a: Vec<u8>,
            #[serde(skip_serializing_if = "Option::is_none")] b: Option<u64>,
            #[serde(skip_serializing_if = "Vec::is_empty", default)] c: Vec<u64>,
            #[serde(skip)] _d: u64,
        }]));
    }

    #[test]
    fn structs_are_found_wherever_they_are() {
        let row = row! { a: u8, #[serde(skip)] _b: u8 };
        let key = (
            IpAddr::from([1; 4]),
            json!({"a": [1.5, null]}),
            u128::MAX,
            'c',
        );
        assert!(has_skipped(&[(key, Box::new(row.clone()))]));
        assert!(has_skipped(&[
            Err(()),
            Ok(BTreeMap::from([(1, row.clone())]))
        ]));
        let mut late = [vec![None; 10_000]];
        assert!(!has_skipped(&late));
        late[0].push(Some(row));
        assert!(has_skipped(&late));
    }

    #[test]
    fn an_enum_is_judged_by_its_largest_variant() {
        #[derive(Clone, Serialize, Deserialize)]
        enum Shape<T, S: Default> {
            Unit,
            Other(T, u8),
            Named {
                #[serde(alias = "b")]
                a: u64,
                #[serde(skip)]
                _skipped: S,
            },
        }
        fn named<T, S: Default>() -> Shape<T, S> {
            Shape::Named {
                a: 1,
                _skipped: S::default(),
            }
        }

        assert!(has_skipped(&[Shape::Unit, named::<u8, u64>()]));
        assert!(has_skipped(&[BTreeMap::from([(
            1,
            Some(named::<u8, String>())
        )])]));
        assert!(!has_skipped(&[named::<u8, ()>()]));
        assert!(!has_skipped(&[named::<String, ()>()]));
        assert!(!has_skipped(&[named::<serde_json::Value, ()>()]));
    }

    #[test]
    fn complete_structs_are_not_suspected() {
        assert!(!has_skipped(&[(
            1..=2,
            row! { a: u8, b: u64, c: bool, d: Duration }
        )]));
        assert!(!has_skipped(&[row! {
            #[serde(with = "serde_bytes", alias = "other")] a: Vec<u8>,
            #[serde(skip_serializing_if = "Option::is_none")] b: Option<u64>,
            #[serde(skip_serializing_if = "String::is_empty", default)] c: String,
            #[serde(skip)] _d: (),
        }]));
    }
}
