//! Reads rows from JSON text.

use std::collections::BTreeSet;

use rustc_hash::FxHashMap;
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::Row;
use crate::files::layout::{Form, Layout, ROOT, Slot};
use crate::files::listing::InputFile;
use crate::files::partition_columns::stored_column_error;
use crate::row::access::Source;
use crate::row::schema::Leaf;
use crate::row::value::{Result, RowError, Value};

pub(super) const INCOMPLETE_ERROR: &str =
    "the JSON value is incomplete: put each value in one line, as by `jq -c`";
const DEPTH_MAX: usize = 128;
/// The most keys of one struct whose fields are remembered. Others are searched each time.
const KNOWN_KEYS_MAX: usize = 1024;
/// The most unread keys of one struct that an error shows.
const SHOWN_KEYS_MAX: usize = 32;

/// The field that a key stands for.
#[derive(Clone, Copy)]
struct KeyMatch {
    index: usize,
    is_exact: bool,
}

/// What the rows so far have shown about one slot.
#[derive(Clone, Default)]
pub(super) struct Seen {
    /// The number of the last object that had a key for this slot, or 0.
    object: u64,
    was_exact: bool,
    /// For a struct, whether one of its objects was read to its end.
    pub(super) is_complete: bool,
    /// For a struct, some of the keys that none of its fields reads.
    pub(super) unread: BTreeSet<String>,
    keys: FxHashMap<Box<str>, Option<KeyMatch>>,
}

impl Seen {
    pub(super) fn has_key(&self) -> bool {
        self.object > 0
    }
}

/// A partition directory as JSON.
struct Directory<'a> {
    name: &'a str,
    quoted_name: String,
    /// The index of its field. In a map it has none.
    field: Option<usize>,
    json: String,
    is_tested: bool,
}

/// Reads the rows of one file.
pub(super) struct RowReader<'a> {
    layout: &'a Layout,
    directories: Vec<Directory<'a>>,
    /// For each slot, its name between quotes and before a colon.
    keys: Vec<Box<[u8]>>,
    state: State,
}

struct State {
    seen: Vec<Seen>,
    objects: u64,
    unescaped: String,
}

impl<'a> RowReader<'a> {
    pub(super) fn new(layout: &'a Layout, file: &'a InputFile) -> Self {
        let is_map = layout[ROOT].form == Form::Map;
        let directories = file.partition_columns.iter().filter_map(|column| {
            let field = layout
                .field_for(&column.name)
                .and_then(|_| layout.member_named(ROOT, &column.name));
            (field.is_some() || is_map).then(|| Directory {
                name: &column.name,
                quoted_name: serde_json::Value::from(column.name.clone()).to_string(),
                field,
                json: serde_json::Value::from(column.value.clone()).to_string(),
                is_tested: column.is_tested,
            })
        });
        Self {
            layout,
            directories: directories.collect(),
            keys: layout
                .slots
                .iter()
                .map(|slot| super::writer::key_of(slot).into())
                .collect(),
            state: State {
                seen: vec![Seen::default(); layout.slots.len()],
                objects: 0,
                unescaped: String::new(),
            },
        }
    }

    pub(super) fn seen(&self) -> &[Seen] {
        &self.state.seen
    }

    #[inline]
    pub(super) fn read<T: Row>(&mut self, text: &str) -> Result<T> {
        let mut json = Json {
            layout: self.layout,
            directories: &self.directories,
            keys: &self.keys,
            state: &mut self.state,
            text,
            at: 0,
            slot: ROOT,
            depth: 0,
        };
        // Each value of JSON has its own type, so no error is about all rows.
        let row = T::read(&mut json).map_err(|error| error.affecting_all_rows(false))?;
        match json.peek() {
            None => Ok(row),
            Some(_) => Err(json.syntax_error("the end of the line")),
        }
    }
}

/// A position in one row.
struct Json<'a> {
    layout: &'a Layout,
    directories: &'a [Directory<'a>],
    keys: &'a [Box<[u8]>],
    state: &'a mut State,
    text: &'a str,
    at: usize,
    slot: usize,
    depth: usize,
}

/// A string as the text has it.
#[derive(Clone, Copy)]
struct Quoted<'a> {
    /// With its quotes.
    raw: &'a str,
    has_escapes: bool,
}

impl<'a> Quoted<'a> {
    #[inline(always)]
    fn text(self, unescaped: &'a mut String) -> Result<&'a str> {
        if !self.has_escapes {
            return Ok(&self.raw[1..self.raw.len() - 1]);
        }
        *unescaped =
            serde_json::from_str(self.raw).map_err(|it| RowError::value(without_position(&it)))?;
        Ok(unescaped)
    }
}

impl<'a> Json<'a> {
    #[inline(always)]
    fn current(&self) -> &'a Slot {
        &self.layout[self.slot]
    }

    #[inline(always)]
    fn rest(&self) -> &'a [u8] {
        &self.text.as_bytes()[self.at..]
    }

    /// Skips spaces, and returns the next byte.
    #[inline(always)]
    fn peek(&mut self) -> Option<u8> {
        loop {
            match *self.text.as_bytes().get(self.at)? {
                b' ' | b'\t' | b'\n' | b'\r' => self.at += 1,
                byte => return Some(byte),
            }
        }
    }

    #[inline(always)]
    fn skip(&mut self, byte: u8) -> bool {
        let is_there = self.peek() == Some(byte);
        self.at += usize::from(is_there);
        is_there
    }

    #[inline(always)]
    fn skip_word(&mut self, word: &[u8]) -> bool {
        let is_there = self.rest().starts_with(word);
        self.at += if is_there { word.len() } else { 0 };
        is_there
    }

    #[cold]
    fn syntax_error(&self, expected: &str) -> RowError {
        let rest = self.rest();
        if rest.is_empty() {
            return RowError::value(INCOMPLETE_ERROR);
        }
        if [&b"NaN"[..], b"Infinity", b"-Infinity"]
            .iter()
            .any(|word| rest.starts_with(word))
        {
            return self
                .current()
                .error("JSON has no NaN or Infinity, so write null, or use Parquet");
        }
        let found = String::from_utf8_lossy(&rest[..rest.len().min(20)]);
        self.current().error(format!(
            "expected {expected} at character {}, but found `{found}`",
            self.at + 1
        ))
    }

    /// Takes the string that starts here.
    #[inline(always)]
    fn quoted(&mut self) -> Result<Quoted<'a>> {
        let start = self.at;
        let mut has_escapes = false;
        self.at += 1;
        loop {
            let rest = self.text.as_bytes().get(self.at..).unwrap_or_default();
            let Some(length) = find_quote_or_escape(rest) else {
                return Err(RowError::value(INCOMPLETE_ERROR));
            };
            self.at += length + 1;
            if rest[length] == b'"' {
                let raw = &self.text[start..self.at];
                return Ok(Quoted { raw, has_escapes });
            }
            has_escapes = true;
            self.at += 1;
        }
    }

    /// Takes the number that starts here.
    #[inline(always)]
    fn number(&mut self) -> Result<&'a str> {
        let start = self.at;
        let digits = |json: &mut Self| {
            let count = json
                .rest()
                .iter()
                .take_while(|it| it.is_ascii_digit())
                .count();
            json.at += count;
            count > 0
        };
        self.skip_word(b"-");
        let mut is_valid = self.skip_word(b"0") || digits(self);
        if self.skip_word(b".") {
            is_valid &= digits(self);
        }
        if let [b'e' | b'E', rest @ ..] = self.rest() {
            self.at += 1 + usize::from(matches!(rest, [b'+' | b'-', ..]));
            is_valid &= digits(self);
        }
        if !is_valid {
            self.at = if self.rest().is_empty() {
                self.at
            } else {
                start
            };
            return Err(self.syntax_error("a single value"));
        }
        Ok(&self.text[start..self.at])
    }

    /// Takes any value through serde.
    fn deserialize<T: DeserializeOwned>(&mut self) -> Result<T> {
        let mut values = serde_json::Deserializer::from_str(&self.text[self.at..]).into_iter();
        let value = match values.next() {
            Some(Ok(value)) => value,
            Some(Err(error)) if !error.is_eof() => {
                return Err(self.current().error(without_position(&error)));
            }
            _ => return Err(RowError::value(INCOMPLETE_ERROR)),
        };
        self.at += values.byte_offset();
        Ok(value)
    }

    fn skip_value(&mut self) -> Result<()> {
        match self.peek() {
            Some(b'"') => self.quoted().map(drop),
            Some(b'-' | b'0'..=b'9') => self.number().map(drop),
            _ => self.deserialize::<IgnoredAny>().map(drop),
        }
    }

    /// Calls `item` at each item of the array or object that starts here.
    #[inline(always)]
    fn items(
        &mut self,
        [open, close]: [u8; 2],
        mut item: impl FnMut(&mut Self) -> Result<()>,
    ) -> Result<()> {
        if self.take_null() {
            return Err(self.current().null_error());
        } else if !self.skip(open) {
            return Err(self.syntax_error(if open == b'{' {
                "an object"
            } else {
                "an array"
            }));
        } else if self.depth == DEPTH_MAX {
            return Err(RowError::value("the value is nested over 128 levels deep"));
        }
        let slot = self.slot;
        self.depth += 1;
        let mut is_closed = self.skip(close);
        while !is_closed {
            item(self)?;
            self.slot = slot;
            is_closed = !self.skip(b',');
            if is_closed && !self.skip(close) {
                return Err(self.syntax_error("a comma or a closing bracket"));
            }
        }
        self.depth -= 1;
        Ok(())
    }

    #[inline]
    fn key(&mut self) -> Result<Quoted<'a>> {
        if self.peek() != Some(b'"') {
            return Err(self.syntax_error("a key"));
        }
        let key = self.quoted()?;
        self.skip(b':')
            .then_some(key)
            .ok_or_else(|| self.syntax_error("a colon"))
    }

    /// Takes a key of the current struct. Keys are matched like the columns of CSV.
    #[inline(never)]
    fn find_field(&mut self) -> Result<Option<KeyMatch>> {
        let key = self.key()?;
        let key = key.text(&mut self.state.unescaped)?;
        let seen = &mut self.state.seen[self.slot];
        if let Some(known) = seen.keys.get(key) {
            return Ok(*known);
        }
        let found = self
            .layout
            .member_named(self.slot, key)
            .map(|index| KeyMatch {
                index,
                is_exact: self.layout[self.layout[self.slot].members[index]].has_exact_name(key),
            });
        if found.is_none() && seen.unread.len() < SHOWN_KEYS_MAX {
            seen.unread.insert(key.chars().take(60).collect());
        }
        if seen.keys.len() < KNOWN_KEYS_MAX && key.len() <= KNOWN_KEYS_MAX {
            seen.keys.insert(key.into(), found);
        }
        Ok(found)
    }

    /// Calls `read` at `json`, in place of the row's own text.
    fn in_text<T>(
        &mut self,
        json: &'a str,
        read: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        let text = std::mem::replace(&mut self.text, json);
        let at = std::mem::take(&mut self.at);
        let result = read(self);
        self.text = text;
        self.at = at;
        result
    }

    #[inline(always)]
    fn read_struct(&mut self, mut field: impl FnMut(usize, &mut Self) -> Result<()>) -> Result<()> {
        let members = &self.current().members[..];
        self.state.objects += 1;
        let object = self.state.objects;
        let mut next = 0;
        self.items(
            *b"{}",
            #[inline(always)]
            |json| {
                json.peek();
                // Most rows have the keys in the order of the fields.
                let found = match members.get(next) {
                    Some(member) if json.skip_word(&json.keys[*member]) => KeyMatch {
                        index: next,
                        is_exact: true,
                    },
                    _ => match json.find_field()? {
                        Some(found) => found,
                        None => return json.skip_value(),
                    },
                };
                next = found.index + 1;
                json.slot = members[found.index];
                let seen = &mut json.state.seen[json.slot];
                if seen.object == object && seen.was_exact == found.is_exact {
                    return Err(json
                        .current()
                        .error("the object has two keys for this field"));
                } else if seen.object == object && seen.was_exact {
                    return json.skip_value();
                }
                seen.object = object;
                seen.was_exact = found.is_exact;
                field(found.index, json)
            },
        )?;
        let slot = self.slot;
        self.state.seen[slot].is_complete = true;
        for directory in self
            .directories
            .iter()
            .take(if self.depth == 0 { usize::MAX } else { 0 })
        {
            let Some(index) = directory.field else {
                continue;
            };
            self.slot = members[index];
            if std::mem::replace(&mut self.state.seen[self.slot].object, object) != object {
                self.in_text(&directory.json, |json| field(index, json))?;
            } else if directory.is_tested {
                return Err(RowError::value(stored_column_error(directory.name)));
            }
        }
        self.slot = slot;
        Ok(())
    }

    /// Takes the array of numbers in which JSON stores bytes.
    #[cold]
    fn bytes(&mut self) -> Result<Vec<u8>> {
        match self.current().leaf() {
            Some(Leaf::Bytes) => self.deserialize(),
            _ => Err(self.syntax_error("a single value")),
        }
    }
}

impl Source for Json<'_> {
    #[inline(always)]
    fn take_null(&mut self) -> bool {
        match self.peek() {
            Some(b'n') => self.skip_word(b"null"),
            // As in CSV, empty text is no number or date.
            Some(b'"') => self.current().is_typed() && self.skip_word(b"\"\""),
            _ => false,
        }
    }

    fn has_text(&mut self) -> bool {
        !matches!(self.peek(), Some(b'n' | b'[' | b'{'))
    }

    #[inline(always)]
    fn scalar<T>(&mut self, convert: impl FnOnce(Value<'_>) -> Result<T>) -> Result<T> {
        let slot = self.current();
        let bytes;
        let value = match self.peek() {
            Some(b'"') => Value::Text(self.quoted()?.text(&mut self.state.unescaped)?),
            Some(b't') if self.skip_word(b"true") => Value::Boolean(true),
            Some(b'f') if self.skip_word(b"false") => Value::Boolean(false),
            Some(b'n') if self.skip_word(b"null") => return Err(slot.null_error()),
            Some(b'[') => {
                bytes = self.bytes()?;
                Value::Bytes(&bytes)
            }
            _ => Value::Number(self.number()?),
        };
        slot.convert(value, convert)
    }

    fn list(&mut self, mut element: impl FnMut(&mut Self) -> Result<()>) -> Result<()> {
        if self.take_null() {
            return Ok(());
        }
        self.items(*b"[]", |json| {
            json.slot = json.current().members[0];
            element(json)
        })
    }

    fn map<K: Row, V: Row>(&mut self, mut insert: impl FnMut(K, V) -> Result<()>) -> Result<()> {
        if self.take_null() {
            return Ok(());
        }
        let slot = self.current();
        let mut directories = Vec::from_iter(self.directories.iter().filter(|_| self.depth == 0));
        let mut entry = |json: &mut Self, key, value: Option<_>| {
            json.slot = slot.members[0];
            let key = json.in_text(key, K::read)?;
            json.slot = slot.members[1];
            let value = match value {
                Some(value) => json.in_text(value, V::read)?,
                None => V::read(json)?,
            };
            insert(key, value).map_err(|error| error.in_column(&slot.path))
        };
        self.items(*b"{}", |json| {
            let key = json.key()?;
            directories.retain(|it| it.quoted_name != key.raw);
            entry(json, key.raw, None)
        })?;
        directories
            .iter()
            .try_for_each(|it| entry(self, &it.quoted_name, Some(&it.json)))
    }

    #[inline(always)]
    fn record(&mut self, mut field: impl FnMut(usize, &mut Self) -> Result<()>) -> Result<()> {
        let slot = self.current();
        if slot.form == Form::Struct {
            return self.read_struct(field);
        }
        let mut members = slot.members.iter().enumerate();
        let other_length = || {
            slot.error(format!(
                "the array must have {} elements",
                slot.members.len()
            ))
        };
        self.items(*b"[]", |json| {
            let (index, member) = members.next().ok_or_else(other_length)?;
            json.slot = *member;
            field(index, json)
        })?;
        members.next().map_or(Ok(()), |_| Err(other_length()))
    }

    fn missing(&self, field: usize) -> RowError {
        let member = &self.layout[self.current().members[field]];
        member.error("the row has no such key: correct the field's name, or make it an Option")
    }

    fn variant<T>(&mut self, data: impl FnOnce(usize, &mut Self) -> Result<T>) -> Result<T> {
        let (layout, slot) = (self.layout, self.slot);
        if self.peek() != Some(b'{') {
            let index = self.scalar(|value| layout.plain_variant(slot, value))?;
            return self.in_text("null", |json| data(index, json));
        }
        let mut data = Some(data);
        let mut value = None;
        let not_one_key = || layout[slot].error("a variant is an object with one key");
        self.items(*b"{}", |json| {
            let data = data.take().ok_or_else(not_one_key)?;
            let name = json.key()?.text(&mut json.state.unescaped)?;
            let index = layout[slot].convert(Value::Text(name), |it| layout.variant(slot, it))?;
            json.slot = layout[slot].members[index];
            if json.current().leaf() == Some(Leaf::Unit) && json.take_null() {
                value = Some(json.in_text("null", |json| data(index, json))?);
            } else {
                value = Some(data(index, json)?);
            }
            Ok(())
        })?;
        value.ok_or_else(not_one_key)
    }

    fn foreign<T: DeserializeOwned>(&mut self) -> Result<T> {
        self.deserialize()
    }
}

#[inline(always)]
fn find_quote_or_escape(text: &[u8]) -> Option<usize> {
    const ONES: u64 = u64::from_le_bytes([1; 8]);
    // Most strings are short, so a word at a time is faster than a call of `memchr`.
    let mut start = 0;
    while let Some(word) = text[start..].first_chunk() {
        let word = u64::from_le_bytes(*word);
        let marks_of = |byte: u8| {
            let difference = word ^ (ONES * u64::from(byte));
            difference.wrapping_sub(ONES) & !difference & (ONES << 7)
        };
        let marks = marks_of(b'"') | marks_of(b'\\');
        if marks != 0 {
            return Some(start + marks.trailing_zeros() as usize / 8);
        }
        start += 8;
    }
    Some(
        start
            + text[start..]
                .iter()
                .position(|byte| matches!(byte, b'"' | b'\\'))?,
    )
}

/// Serde counts from the start of the value, and not of the line.
fn without_position(error: &serde_json::Error) -> String {
    let message = error.to_string();
    message
        .rsplit_once(" at line ")
        .map_or(&message[..], |(start, _)| start)
        .to_owned()
}
