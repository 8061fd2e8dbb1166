//! Reads the rows of a checkpoint whose type has changed, or that an earlier release has written.

use std::any::type_name;
use std::net::IpAddr;

use rdd_types::calendar::{Civil, DAY_SECONDS};
use rdd_types::digits::Digits;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Element;
use super::node::{Node, NodeDecoder};
use crate::Row;
use crate::files::layout::{Form, Layout, ROOT, Slot};
use crate::row::access::Source;
use crate::row::encoding::Decoder;
use crate::row::schema::{Leaf, Schema};
use crate::row::value::{Moment, Result, RowError, Value, Zone};
use crate::storage::block::{BlockError, Format, Verified};

pub(super) fn read<T: Row>(block: &Verified<'_>, element: &Element) -> Result<Vec<T>> {
    let layout = Layout::of::<T>();
    let damaged = || RowError::value(BlockError::Payload { count: block.count });
    let is_from_serde = block.format != Format::Rows;
    let convert = |node: Node| {
        T::read(&mut Stored {
            layout: &layout,
            slot: ROOT,
            node: &node,
            is_from_serde,
        })
    };
    let mut rest = block.payload;
    let rows: Vec<T> = match (block.format, element) {
        (Format::Rows, Element::Schema(schema)) => {
            if *schema == Schema::of::<T>()
                && let Ok(rows) = block.decode()
            {
                return Ok(rows);
            }
            let mut nodes = NodeDecoder {
                input: Decoder::new(rest),
                enclosing: Vec::new(),
            };
            nodes
                .input
                .may_hold::<Node>(block.count)
                .ok_or_else(damaged)?;
            let rows =
                (0..block.count).map(|_| convert(nodes.decode(schema, 0).ok_or_else(damaged)?));
            let rows = rows.collect::<Result<_>>()?;
            rest = nodes.input.rest;
            rows
        }
        (Format::Postcard, Element::Path(path)) => {
            // Nothing but the name says what the bytes mean.
            if without_modules(path) != without_modules(type_name::<T>()) {
                return Err(RowError::value(format!(
                    "its elements are {path}, without a schema: restore them as a type of that name"
                )));
            }
            return block.decode().map_err(RowError::value);
        }
        (Format::Cbor, _) => {
            let rows = (0..block.count)
                .map(|_| convert(ciborium::from_reader(&mut rest).map_err(|_| damaged())?));
            rows.collect::<Result<_>>()?
        }
        (Format::SchemaCodec, _) => {
            let nodes = schema_codec::from_bytes_unchecked(std::mem::take(&mut rest));
            nodes
                .map_err(RowError::value)?
                .into_iter()
                .map(convert)
                .collect::<Result<_>>()?
        }
        _ => return Err(damaged()),
    };
    (rest.is_empty() && rows.len() as u64 == block.count)
        .then_some(rows)
        .ok_or_else(damaged)
}

/// Returns the names in the path of a type, apart from those of modules and of `Serde`.
fn without_modules(path: &str) -> Vec<&str> {
    let types = path.split(|it: char| !it.is_alphanumeric() && !matches!(it, '_' | ':'));
    let names = types.filter_map(|path| path.rsplit(':').next());
    names
        .filter(|name| !matches!(*name, "" | "Serde"))
        .collect()
}

/// A position in one stored row.
#[derive(Clone, Copy)]
struct Stored<'a> {
    layout: &'a Layout,
    slot: usize,
    node: &'a Node,
    is_from_serde: bool,
}

impl<'a> Stored<'a> {
    fn current(&self) -> &'a Slot {
        &self.layout[self.slot]
    }

    fn member(&self, index: usize, node: &'a Node) -> Self {
        Self {
            slot: self.current().members[index],
            node,
            ..*self
        }
    }

    fn member_named(&self, name: &Node) -> Option<usize> {
        let Node::Text(name) = name else { return None };
        self.layout
            .members(self.slot)
            .position(|it| it.has_exact_name(name))
    }

    fn changed(&self) -> RowError {
        let stored = format!("{:?}", self.node);
        let wanted = self.current().form;
        self.current().error(format!(
            "the checkpoint has {stored:.80}, which is no {wanted:?}: restore it with its old \
             type, and convert it with Rdd::map"
        ))
    }

    /// Returns the value if the field's type continues the stored one. Otherwise a conversion
    /// could only be a coincidence, as from the integer 20170301 to a date.
    fn value(&self, leaf: Leaf) -> Option<Value<'a>> {
        let Some(value) = self.node.value() else {
            return self
                .is_from_serde
                .then(|| derived_by_serde(self.node, leaf))?;
        };
        let is_spelled = leaf.is_temporal() || matches!(leaf, Leaf::Decimal | Leaf::Uuid);
        let is_kept = match value {
            Value::Integer(_) if leaf == Leaf::Date && self.is_from_serde => {
                return derived_by_serde(self.node, leaf);
            }
            Value::Boolean(_) => leaf == Leaf::Boolean,
            Value::Integer(_) | Value::Number(_) => leaf.is_number(),
            Value::Float32(_) => matches!(leaf, Leaf::Float32 | Leaf::Float64),
            // CBOR does not tell the two widths apart.
            Value::Float64(wide) if leaf == Leaf::Float32 => {
                self.is_from_serde
                    && value
                        .to_f32()
                        .is_ok_and(|it| f64::from(it) == wide || wide.is_nan())
            }
            Value::Float64(_) => leaf == Leaf::Float64,
            Value::Decimal(_) => leaf == Leaf::Decimal,
            Value::Uuid(_) => leaf == Leaf::Uuid,
            Value::Text(_) | Value::Bytes(_) => {
                leaf.is_text()
                    || matches!(leaf, Leaf::Char | Leaf::Address)
                    || (is_spelled && self.is_from_serde)
            }
            Value::Date(_) | Value::Time(_) | Value::Timestamp(..) => leaf.is_temporal(),
        };
        is_kept.then_some(value)
    }
}

/// Reads the integers in which the derive of earlier releases stored dates, times and decimals.
fn derived_by_serde(node: &Node, leaf: Leaf) -> Option<Value<'static>> {
    // A date is its year, over nine bits with the day of the year.
    let days = |packed: i32| {
        // The same bits could be a number of the form 20170301.
        (!(10_000_101..=29_991_231).contains(&packed)).then_some(())?;
        let first = Civil {
            year: packed >> 9,
            month: 1,
            day: 1,
        };
        let days = first.to_days()? + (packed & 511) - 1;
        (Civil::of_days(days).year == first.year).then_some(days)
    };
    let moment = |(date, (seconds, nanos)): (i32, (i64, u32))| {
        let seconds = i64::from(days(date)?) * DAY_SECONDS + seconds;
        Some(Moment { seconds, nanos })
    };
    Some(match leaf {
        Leaf::Date => Value::Date(days(i32::deserialize(node).ok()?)?),
        Leaf::Time => {
            let (seconds, nanos) = Deserialize::deserialize(node).ok()?;
            Value::Time(Moment { seconds, nanos })
        }
        Leaf::Timestamp | Leaf::LocalTimestamp => Value::Timestamp(
            moment(Deserialize::deserialize(node).ok()?)?,
            Zone::Unstated,
        ),
        Leaf::OffsetTimestamp => {
            let (time, offset) = Deserialize::deserialize(node).ok()?;
            Value::Timestamp(moment(time)?, Zone::Offset(offset))
        }
        Leaf::Decimal => {
            let (low, middle, high, is_negative, scale): (u32, u32, u32, bool, u8) =
                Deserialize::deserialize(node).ok()?;
            let magnitude = i128::from(high) << 64 | i128::from(middle) << 32 | i128::from(low);
            let digits = if is_negative { -magnitude } else { magnitude };
            Value::Decimal(Digits { digits, scale })
        }
        _ => return None,
    })
}

impl Source for Stored<'_> {
    const IS_EXACT: bool = true;

    fn take_null(&mut self) -> bool {
        let is_null = matches!(self.node, Node::Null);
        if let Node::Some(inner) = self.node {
            self.node = inner;
        }
        is_null
    }

    fn has_text(&mut self) -> bool {
        false
    }

    fn scalar<T>(&mut self, convert: impl FnOnce(Value<'_>) -> Result<T>) -> Result<T> {
        let slot = self.current();
        if let (Some(Leaf::Address), Node::Map(_), true) =
            (slot.leaf(), self.node, self.is_from_serde)
            && let Ok(address) = IpAddr::deserialize(self.node)
        {
            return slot.convert(Value::Text(&address.to_string()), convert);
        }
        let value = slot.leaf().and_then(|leaf| self.value(leaf));
        slot.convert(value.ok_or_else(|| self.changed())?, convert)
    }

    fn list(&mut self, mut element: impl FnMut(&mut Self) -> Result<()>) -> Result<()> {
        let Node::List(elements) = self.node else {
            return Err(self.changed());
        };
        elements
            .iter()
            .try_for_each(|node| element(&mut self.member(0, node)))
    }

    fn map<K: Row, V: Row>(&mut self, mut insert: impl FnMut(K, V) -> Result<()>) -> Result<()> {
        let Node::Map(entries) = self.node else {
            return Err(self.changed());
        };
        entries.iter().try_for_each(|(key, value)| {
            insert(
                K::read(&mut self.member(0, key))?,
                V::read(&mut self.member(1, value))?,
            )
        })
    }

    fn record(&mut self, mut field: impl FnMut(usize, &mut Self) -> Result<()>) -> Result<()> {
        let slot = self.current();
        let entries = match (self.node, slot.form) {
            (Node::Map(entries), Form::Struct) => entries,
            (Node::List(members), Form::Tuple) if members.len() == slot.members.len() => {
                let mut numbered = members.iter().enumerate();
                return numbered
                    .try_for_each(|(index, node)| field(index, &mut self.member(index, node)));
            }
            _ => return Err(self.changed()),
        };
        let mut removed = None;
        let mut kept = 0;
        for (name, node) in entries {
            match self.member_named(name) {
                Some(index) => {
                    field(index, &mut self.member(index, node))?;
                    kept += 1;
                }
                None => removed = name.value(),
            }
        }
        match removed.filter(|_| kept < slot.members.len()) {
            Some(name) => Err(slot.error(format!(
                "the field {} is gone and another is new: if it was renamed, add #[row(alias)]",
                name.to_text(&mut Vec::new())?
            ))),
            None => Ok(()),
        }
    }

    fn missing(&self, field: usize) -> RowError {
        let member = &self.layout[self.current().members[field]];
        member.error("the checkpoint lacks it: make it an Option, or give it #[row(default)]")
    }

    fn variant<T>(&mut self, data: impl FnOnce(usize, &mut Self) -> Result<T>) -> Result<T> {
        let (name, node) = match self.node {
            Node::Map(entries) if let [(name, node)] = &entries[..] => (name, node),
            name => (name, &Node::Null),
        };
        let index = self.member_named(name).ok_or_else(|| self.changed())?;
        let mut member = self.member(index, node);
        if member.current().leaf() == Some(Leaf::Unit)
            && !matches!(node, Node::Null | Node::Some(_))
        {
            return Err(member.changed());
        }
        data(index, &mut member)
    }

    fn foreign<T: Serialize + DeserializeOwned>(&mut self) -> Result<T> {
        let value = match self.node {
            Node::Foreign(bytes) => schema_codec::from_bytes(bytes)
                .map(|mut it| it.pop())
                .map_err(|it| it.to_string()),
            node => T::deserialize(node).map(Some).map_err(|it| it.to_string()),
        };
        value
            .map_err(|error| self.current().error(error))?
            .ok_or_else(|| self.changed())
    }
}
