//! Decides whether a value that was read and encoded again still holds the stored data.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use crate::Schema;
use crate::error::Error;
use crate::reader::{Reader, Result};
use crate::value::{Field, Number, Record, Value};

/// The differences that a comparison accepts. The order of a collection always may differ, because
/// the schema does not distinguish hash sets from sequences.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tolerance {
    Exact,
    /// Allows only one difference: fields with `skip_deserializing` may be reset to their defaults.
    SameType,
    /// The schema changes that the crate's documentation lists are accepted too.
    Migration,
}

/// The paths of a removed field and of an added field. Either change alone is harmless. Both
/// together may indicate a renamed or moved field, even if they are in different parts of the
/// value.
#[derive(Default)]
struct Changes {
    removed: Option<String>,
    added: Option<String>,
}

impl Changes {
    /// Adds the result of comparing the member `name`.
    fn merge(&mut self, name: &str, member: Result<Self>) -> Result<()> {
        let member = member.map_err(|error| error.prefix_field_path(name))?;
        for (own, path) in [
            (&mut self.removed, member.removed),
            (&mut self.added, member.added),
        ] {
            if own.is_none() {
                *own = path.map(|path| {
                    if name.is_empty() {
                        path
                    } else {
                        [name, &path].join(".")
                    }
                });
            }
        }
        Ok(())
    }
}

pub(crate) struct Comparison<'a> {
    /// The reader of the stored value.
    reader: &'a Reader<'a>,
    new_schema: &'a Schema,
    tolerance: Tolerance,
    /// Whether the current type declares this stored string as the name or alias of a variant.
    is_variant: &'a dyn Fn(&str) -> bool,
    /// A cache of the results of `is_variant`, which is slow because it reads the whole value. The
    /// key is the address of a member's name.
    probed: BTreeMap<*const u8, bool>,
}

impl<'a> Comparison<'a> {
    pub(crate) fn new(
        reader: &'a Reader<'a>,
        new_schema: &'a Schema,
        tolerance: Tolerance,
        is_variant: &'a dyn Fn(&str) -> bool,
    ) -> Self {
        Self {
            reader,
            new_schema,
            tolerance,
            is_variant,
            probed: BTreeMap::new(),
        }
    }

    pub(crate) fn run(mut self, old: &Value<'_>, new: &Value<'_>) -> Result<()> {
        match self.compare_values(old, new)? {
            Changes {
                removed: Some(old),
                added: Some(new),
            } => Err(Error::possibly_renamed_field(&old, &new)),
            _ => Ok(()),
        }
    }

    fn compare_values(&mut self, old: &Value<'_>, new: &Value<'_>) -> Result<Changes> {
        match (old, new) {
            (Value::Some(old), Value::Some(new)) => self.compare_values(old, new),
            (Value::Tuple(old), Value::Tuple(new)) => self.compare_in_order(old, new),
            (Value::Collection(old), Value::Collection(new)) => self.compare_collections(old, new),
            (Value::Record(old), Value::Record(new)) => self.compare_records(old, new),
            (Value::Variant(name, old), Value::Variant(new_name, new))
                if name == new_name || self.declares_variant(name, name) =>
            {
                let mut changes = Changes::default();
                changes.merge(name, self.compare_values(old, new))?;
                Ok(changes)
            }
            _ if old == new => Ok(Changes::default()),
            _ if self.tolerance == Tolerance::Migration => self.compare_across_kinds(old, new),
            _ => Err(value_mismatch_error()),
        }
    }

    /// Compares values of different kinds.
    fn compare_across_kinds(&mut self, old: &Value<'_>, new: &Value<'_>) -> Result<Changes> {
        let is_equal = match (old, new) {
            (_, Value::Some(new)) => return self.compare_values(old, new),
            (Value::Some(old), _) if !old.is_null() => return self.compare_values(old, new),
            (Value::Tuple(old), Value::Collection(new))
            | (Value::Collection(old), Value::Tuple(new)) => return self.compare_in_order(old, new),
            (Value::Variant(name, old), Value::Record(new)) => match &new.fields[..] {
                [(key, new)] if key == name => return self.compare_values(old, new),
                _ => false,
            },
            (Value::Number(old, _), Value::Number(new, _)) => old == new,
            (Value::Text(text), Value::Bytes(bytes)) | (Value::Bytes(bytes), Value::Text(text)) => {
                text.as_bytes() == *bytes
            }
            (Value::Text(text), Value::Variant(name, contents))
            | (Value::Variant(name, contents), Value::Text(text)) => {
                text == name && **contents == Value::Unit
            }
            (Value::Bytes(bytes), Value::Collection(numbers)) => {
                bytes.len() == numbers.len()
                    && bytes.iter().zip(numbers).all(|(byte, value)| {
                        matches!(value, Value::Number(n, _) if *n == Number::from_unsigned(*byte))
                    })
            }
            _ => old.is_null() && new.is_null(),
        };
        is_equal
            .then(Changes::default)
            .ok_or_else(value_mismatch_error)
    }

    fn compare_in_order(&mut self, old: &[Value<'_>], new: &[Value<'_>]) -> Result<Changes> {
        if old.len() != new.len() {
            let (old, new) = (old.len(), new.len());
            return Err(Error::new(format_args!(
                "its {old} elements would become {new}"
            )));
        }
        let mut changes = Changes::default();
        for (old, new) in old.iter().zip(new) {
            changes.merge("", self.compare_values(old, new))?;
        }
        Ok(changes)
    }

    fn compare_collections(&mut self, old: &[Value<'_>], new: &[Value<'_>]) -> Result<Changes> {
        let error = match self.compare_in_order(old, new) {
            Err(error) if old.len() == new.len() && old.len() > 1 => error,
            result => return result,
        };
        // Sort both collections, so that the first candidate matches unless the migration changes
        // the sort order.
        let (mut old, mut new) = (Vec::from_iter(old), VecDeque::from_iter(new));
        old.sort();
        new.make_contiguous().sort();
        let mut changes = Changes::default();
        for old in old {
            let Some((position, found)) = self.find_match(old, new.iter().copied()) else {
                return Err(error);
            };
            new.remove(position);
            changes.merge("", Ok(found))?;
        }
        Ok(changes)
    }

    /// Finds the first candidate that holds the same data as `old`. Returns its position, and the
    /// changes between the two.
    fn find_match<'v>(
        &mut self,
        old: &Value<'_>,
        candidates: impl Iterator<Item = &'v Value<'v>>,
    ) -> Option<(usize, Changes)> {
        candidates
            .enumerate()
            .find_map(|(position, new)| Some((position, self.compare_values(old, new).ok()?)))
    }

    fn compare_records(&mut self, old: &Record<'_>, new: &Record<'_>) -> Result<Changes> {
        let (mut changes, mut removed, mut added) = (Changes::default(), Vec::new(), Vec::new());
        let mut new_fields = new.fields.iter().peekable();
        for field @ (name, value) in &old.fields {
            added.extend(core::iter::from_fn(|| {
                new_fields.next_if(|new| new.0 < *name)
            }));
            match new_fields
                .next_if(|new| new.0 == *name)
                .map(|new| self.compare_values(value, &new.1))
            {
                Some(Err(_)) if self.is_reset_to_default(name) || self.is_tag(field) => {}
                Some(result) => changes.merge(name, result)?,
                None if self.is_reset_to_default(name) && self.tolerance == Tolerance::SameType => {
                }
                None => removed.push(field),
            }
        }
        added.extend(new_fields);
        if self.tolerance != Tolerance::Migration {
            let differing = removed.first().or_else(|| added.first());
            return differing.map_or(Ok(changes), |(name, _)| {
                Err(value_mismatch_error().prefix_field_path(name))
            });
        }

        let new_schema = self.new_schema;
        let skipped = || {
            new_schema
                .alternatives(new.node)
                .flat_map(|node| &node.skipped)
                .copied()
        };
        for (name, value) in removed {
            let is_ignored = self.reader.ignored_field(name).is_some();
            // Accept a missing empty field if the current type read it and then omitted it through
            // `skip_serializing_if`.
            if !is_ignored && value.is_empty() && skipped().any(|skipped| skipped == name) {
                continue;
            }
            // Look for the value among the added fields, because a field that was read through an
            // alias is written under its new name.
            if !is_ignored
                && let Some((position, found)) =
                    self.find_match(value, added.iter().map(|new| &new.1))
            {
                added.remove(position);
                changes.merge(name, Ok(found))?;
            } else if is_ignored || (!value.is_null() && self.is_tagged_variant(old, new)) {
                changes.removed.get_or_insert_with(|| name.to_string());
            } else if !value.is_null() {
                // Reject a field that disappeared for any other reason, because its data would be
                // lost. For example, an untagged enum may have chosen a variant with fewer fields,
                // or `flatten` may hide new fields that are skipped.
                let reason =
                    "its value would be lost; keep the field, or rename it with #[serde(alias)]";
                return Err(Error::new(reason).prefix_field_path(name));
            }
        }
        let mut names = added.iter().map(|field| &*field.0).chain(skipped());
        let stored = || {
            self.reader
                .schema
                .alternatives(old.node)
                .flat_map(|node| &node.members)
        };
        // A field counts as new if no stored value has it. If serde buffered the value, check only
        // the current value, because other stored values may belong to other variants.
        let is_new = |name: &&str| {
            let has_field = old.fields.iter().any(|field| field.0 == *name);
            !has_field && (self.reader.is_buffered || stored().all(|member| member.name != *name))
        };
        // Reject a field that `skip_serializing_if` omitted and that is now read as a non-empty
        // default. The omitted value is unknown, but is usually empty or zero.
        let is_invented = |(name, value): &&&Field<'_>| !is_new(&&**name) && !value.is_empty();
        if let Some((name, _)) = added.iter().find(is_invented) {
            let reason = "it was skipped, and its default may be another value; keep its \
                          skip_serializing_if and its default";
            return Err(Error::new(reason).prefix_field_path(name));
        }
        if let Some(name) = names.find(is_new) {
            changes.added.get_or_insert_with(|| name.to_string());
        }
        Ok(changes)
    }

    fn is_reset_to_default(&self, name: &str) -> bool {
        self.tolerance != Tolerance::Exact
            && self
                .reader
                .ignored_field(name)
                .is_some_and(|field| !field.may_be_renamed)
    }

    fn is_tagged_variant(&mut self, old: &Record<'_>, new: &Record<'_>) -> bool {
        let nodes = self.reader.schema.alternatives(old.node);
        // Only the first field can be the tag, because serde writes the tag first.
        let mut tags = nodes.filter_map(|node| node.members.first());
        new.node.is_some()
            && tags.any(|tag| {
                old.fields
                    .iter()
                    .any(|field| field.0 == tag.name && self.is_tag(field))
            })
    }

    /// Whether the field selects a declared variant of an internally tagged enum.
    fn is_tag(&mut self, (name, value): &Field<'_>) -> bool {
        matches!(value, Value::Text(variant) if self.declares_variant(name, variant))
    }

    fn declares_variant(&mut self, member: &str, variant: &str) -> bool {
        self.tolerance == Tolerance::Migration
            && *self
                .probed
                .entry(member.as_ptr())
                .or_insert_with(|| (self.is_variant)(variant))
    }
}

fn value_mismatch_error() -> Error {
    Error::new("it is read as another value")
}
