//! Writes rows as JSON.

use serde::Serialize;

use crate::Row;
use crate::files::layout::{Form, Layout, ROOT, Slot};
use crate::row::access::Sink;
use crate::row::schema::Leaf;
use crate::row::value::{Result, Value};

/// Returns the name of `slot` between quotes and before a colon.
pub(super) fn key_of(slot: &Slot) -> Vec<u8> {
    let mut key = Vec::new();
    write_string(slot.name(), &mut key);
    key.push(b':');
    key
}

#[inline]
fn write_string(text: &str, out: &mut Vec<u8>) {
    let is_special = |byte: u8| (byte < b' ') | (byte == b'"') | (byte == b'\\');
    if text.bytes().fold(false, |any, byte| any | is_special(byte)) {
        return serde_json::to_writer(out, text).expect("a vector has room");
    }
    out.push(b'"');
    out.extend_from_slice(text.as_bytes());
    out.push(b'"');
}

pub(super) struct RowWriter<'a> {
    pub(super) output: Vec<u8>,
    layout: &'a Layout,
    /// The fields of the row that the file omits.
    omitted: &'a [usize],
    keys: Vec<Vec<u8>>,
    slot: usize,
}

impl<'a> RowWriter<'a> {
    pub(super) fn new(layout: &'a Layout, omitted: &'a [usize]) -> Self {
        Self {
            output: Vec::new(),
            layout,
            omitted,
            keys: layout.slots.iter().map(key_of).collect(),
            slot: ROOT,
        }
    }

    #[inline]
    pub(super) fn write<T: Row>(&mut self, row: &T) -> Result<()> {
        self.slot = ROOT;
        row.write(self)?;
        self.output.push(b'\n');
        Ok(())
    }

    fn current(&self) -> &'a Slot {
        &self.layout[self.slot]
    }

    /// Writes an array or an object.
    #[inline(always)]
    fn items<T>(
        &mut self,
        [open, close]: [u8; 2],
        items: impl Iterator<Item = T>,
        write: impl Fn(T, &mut Self) -> Result<()>,
    ) -> Result<()> {
        self.output.push(open);
        for (index, item) in items.enumerate() {
            if index > 0 {
                self.output.push(b',');
            }
            write(item, self)?;
        }
        self.output.push(close);
        Ok(())
    }

    fn write_key(&mut self, key: &impl Row) -> Result<()> {
        let start = self.output.len();
        key.write(self)?;
        match self.output[start] {
            b'"' => {}
            b'[' | b'{' | b'n' => {
                return Err(self
                    .current()
                    .error("a key of JSON is a single value: use a Vec of pairs"));
            }
            _ => {
                self.output.insert(start, b'"');
                self.output.push(b'"');
            }
        }
        self.output.push(b':');
        Ok(())
    }
}

impl Sink for RowWriter<'_> {
    fn null(&mut self) -> Result<()> {
        self.output.extend_from_slice(b"null");
        Ok(())
    }

    #[inline(always)]
    fn scalar(&mut self, value: Value<'_>) -> Result<()> {
        let slot = self.current();
        let out = &mut self.output;
        let written = match value {
            Value::Text(text) => {
                write_string(text, out);
                Ok(())
            }
            Value::Bytes(bytes) if slot.leaf() == Some(Leaf::Bytes) => return self.foreign(&bytes),
            Value::Bytes(_) => value
                .to_text(&mut Vec::new())
                .map(|text| write_string(text, out)),
            Value::Float32(_) | Value::Float64(_) if !value.to_f64()?.is_finite() => {
                return Err(
                    slot.error("JSON has no NaN or infinity: map it to None, or use Parquet")
                );
            }
            Value::Boolean(_)
            | Value::Integer(_)
            | Value::Number(_)
            | Value::Float32(_)
            | Value::Float64(_) => value.write(out),
            _ => {
                out.push(b'"');
                value.write(out).map(|()| out.push(b'"'))
            }
        };
        written.map_err(|error| error.in_column(&slot.path))
    }

    fn list<'r, T: Row>(&mut self, elements: impl Iterator<Item = &'r T>) -> Result<()> {
        let member = self.current().members[0];
        self.items(*b"[]", elements, |element, writer| {
            writer.slot = member;
            element.write(writer)
        })
    }

    fn map<'r, K: Row, V: Row>(
        &mut self,
        entries: impl Iterator<Item = (&'r K, &'r V)>,
    ) -> Result<()> {
        let members = &self.current().members;
        self.items(*b"{}", entries, |(key, value), writer| {
            writer.slot = members[0];
            writer.write_key(key)?;
            writer.slot = members[1];
            value.write(writer)
        })
    }

    #[inline(always)]
    fn record(&mut self, field: impl Fn(usize, &mut Self) -> Result<()>) -> Result<()> {
        let has_keys = self.current().form == Form::Struct;
        let omitted = if self.slot == ROOT { self.omitted } else { &[] };
        let members = self.current().members.iter().enumerate();
        let stored = members.filter(|(_, member)| !omitted.contains(member));
        self.items(
            if has_keys { *b"{}" } else { *b"[]" },
            stored,
            #[inline(always)]
            |(index, member), writer| {
                if has_keys {
                    writer.output.extend_from_slice(&writer.keys[*member]);
                }
                writer.slot = *member;
                field(index, writer)
            },
        )
    }

    fn variant(&mut self, index: usize, data: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        self.slot = self.current().members[index];
        if self.current().leaf() == Some(Leaf::Unit) && !self.current().is_nullable {
            return self.scalar(Value::Text(self.current().name()));
        }
        self.output.push(b'{');
        self.output.extend_from_slice(&self.keys[self.slot]);
        data(self)?;
        self.output.push(b'}');
        Ok(())
    }

    fn foreign(&mut self, value: &impl Serialize) -> Result<()> {
        let start = self.output.len();
        serde_json::to_writer(&mut self.output, value).map_err(|it| self.current().error(it))?;
        if self.current().is_nullable && self.output[start..] == *b"null" {
            return Err(self
                .current()
                .error("Some of a null would be read as None: map it to None"));
        }
        Ok(())
    }
}
