//! A parser for the EDN and JSON in histories. Values that no register can hold are parsed but not
//! interpreted.
//!
//! JSON uses the same rules, except that a colon is a separator, like a comma.
//!
//! A parsed value takes 30 times the memory of its text. So only what describes an operation is
//! kept: the fields of an event, and pairs.

use std::borrow::Cow;

use crate::read_error::{ReadError, ReadProblem};

/// The maximum nesting depth of collections and tags.
const DEPTH_MAX: usize = 32;
/// The maximum depth of a pair whose items are kept. In a tagged event within a vector, the
/// innermost pair of `[key [version [old new]]]` is at depth 5.
const PAIR_DEPTH_MAX: usize = 6;
const FIELDS_MAX: usize = 1_000;

/// A value with its position and source text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Edn<'t> {
    pub(crate) line: usize,
    pub(crate) column: usize,
    pub(crate) text: &'t str,
    pub(crate) value: Value<'t>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Value<'t> {
    Nil,
    Integer(i64),
    Text(Cow<'t, str>),
    /// A keyword, without its colon.
    Keyword(&'t str),
    /// A vector or a list of at most two items.
    Vector(Vec<Edn<'t>>),
    /// A longer or deeper one, as a reader at its opening bracket.
    LongVector(Box<Reader<'t>>),
    /// A map. One within an event has no entries here.
    Map(Vec<(Edn<'t>, Edn<'t>)>),
    Set,
    /// A boolean, symbol, character, or number other than an `i64`.
    Word,
}

impl<'t> Edn<'t> {
    pub(crate) fn error(&self, problem: ReadProblem) -> ReadError {
        ReadError {
            line: self.line,
            column: self.column,
            problem,
        }
    }

    pub(crate) fn expected(&self, what: &'static str) -> ReadError {
        self.error(ReadProblem::Expected(what))
    }

    pub(crate) fn is_vector(&self) -> bool {
        matches!(self.value, Value::Vector(_) | Value::LongVector(_))
    }

    /// Calls `take` with each item, if this is a vector.
    pub(crate) fn for_each_item(
        &self,
        mut take: impl FnMut(&Self) -> Result<(), ReadError>,
    ) -> Result<(), ReadError> {
        match &self.value {
            Value::Vector(items) => items.iter().try_for_each(take),
            Value::LongVector(reader) => reader.clone().sequence(0, &mut |item| take(&item)),
            _ => Ok(()),
        }
    }

    /// Replaces the value of an existing field of this map.
    pub(crate) fn with_field(mut self, name: &str, value: Self) -> Self {
        if let Value::Map(pairs) = &mut self.value
            && let Some((_, old)) = pairs.iter_mut().find(|(key, _)| key.is_named(name))
        {
            *old = value;
        }
        self
    }

    /// Looks up a map field by keyword or, for JSON, by string.
    pub(crate) fn field(&self, name: &str) -> Option<&Self> {
        let Value::Map(pairs) = &self.value else {
            return None;
        };
        let found = pairs.iter().find(|(key, _)| key.is_named(name));
        found.map(|(_, value)| value)
    }

    fn is_named(&self, name: &str) -> bool {
        self.name() == Some(name)
    }

    /// A keyword, or the string that stands for one in JSON.
    pub(crate) fn name(&self) -> Option<&str> {
        match &self.value {
            Value::Keyword(word) => Some(word),
            Value::Text(text) => Some(text),
            _ => None,
        }
    }
}

/// Passes each value of `text` to `take`.
pub(crate) fn read_each<'t>(
    text: &'t str,
    mut take: impl FnMut(Edn<'t>) -> Result<(), ReadError>,
) -> Result<(), ReadError> {
    let mut reader = Reader::new(text, 1, 1);
    // Detect JSON by the first key or value of the history, which is a string in JSON and a keyword
    // in EDN.
    reader.json = text
        .trim_start_matches(|c: char| c.is_whitespace() || "[{".contains(c))
        .starts_with('"');
    while reader.skip_blank(0)?.is_some() {
        take(reader.value(0)?)?;
    }
    Ok(())
}

/// Reads up to `count` values from `text`, which starts at the given line and column.
pub(crate) fn read_line(
    text: &str,
    line: usize,
    column: usize,
    count: usize,
) -> Result<Vec<Edn<'_>>, ReadError> {
    let mut reader = Reader::new(text, line, column);
    reader.is_in_event = true;
    let mut values = Vec::with_capacity(count);
    while values.len() < count && reader.skip_blank(0)?.is_some() {
        values.push(reader.value(0)?);
    }
    Ok(values)
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reader<'t> {
    text: &'t str,
    /// The cursor, as a byte offset.
    at: usize,
    line: usize,
    column: usize,
    json: bool,
    is_in_event: bool,
}

impl<'t> Reader<'t> {
    fn new(text: &'t str, line: usize, column: usize) -> Self {
        Self {
            text,
            at: 0,
            line,
            column,
            json: false,
            is_in_event: false,
        }
    }

    fn value(&mut self, depth: usize) -> Result<Edn<'t>, ReadError> {
        let (line, column, start) = (self.line, self.column, self.at);
        if depth > DEPTH_MAX {
            return Err(self.error(ReadProblem::TooDeep));
        }
        let value = match self.peek() {
            Some('[' | '(') => self.vector(depth)?,
            Some('{') => self.map(depth)?,
            Some('"') => Value::Text(self.string()?),
            Some('\\') => self.parse_character(),
            Some('#') => self.dispatch_form(depth)?,
            _ => match self.read_word() {
                "" => return Err(self.expected("a value")),
                word => self.word_to_value(word),
            },
        };
        Ok(Edn {
            line,
            column,
            text: &self.text[start..self.at],
            value,
        })
    }

    /// Parses a `#` form: a set, a tagged value, or an unreadable Clojure object.
    fn dispatch_form(&mut self, depth: usize) -> Result<Value<'t>, ReadError> {
        self.bump();
        match self.peek() {
            Some('{') => self.sequence(depth, &mut |_| Ok(())).map(|()| Value::Set),
            Some('"') => self.string().map(Value::Text),
            Some('<') => {
                while self.bump().is_some_and(|next| next != '>') {}
                Ok(Value::Word)
            }
            // Accept symbolic values such as `##Inf`, and var quotes such as `#'a-var`.
            Some('#' | '\'') => {
                self.read_word();
                Ok(Value::Word)
            }
            _ => {
                self.read_word();
                match self.skip_blank(depth)? {
                    Some(_) => self.value(depth + 1).map(|tagged| tagged.value),
                    None => Err(self.expected("a value after its tag")),
                }
            }
        }
    }

    /// Passes the values between the bracket at the cursor and its partner to `take`.
    fn sequence(
        &mut self,
        depth: usize,
        take: &mut dyn FnMut(Edn<'t>) -> Result<(), ReadError>,
    ) -> Result<(), ReadError> {
        let end = match self.bump() {
            Some('[') => ']',
            Some('(') => ')',
            _ => '}',
        };
        loop {
            match self.skip_blank(depth)? {
                Some(next) if next == end => {
                    self.bump();
                    return Ok(());
                }
                Some(_) => take(self.value(depth + 1)?)?,
                None => return Err(self.expected("a closing bracket")),
            }
        }
    }

    fn vector(&mut self, depth: usize) -> Result<Value<'t>, ReadError> {
        let start = self.clone();
        let mut items = Vec::new();
        let mut is_long = depth > PAIR_DEPTH_MAX;
        self.sequence(depth, &mut |item| {
            is_long |= items.len() == 2;
            if !is_long {
                items.push(item);
            }
            Ok(())
        })?;
        Ok(match is_long {
            true => Value::LongVector(Box::new(start)),
            false => Value::Vector(items),
        })
    }

    fn map(&mut self, depth: usize) -> Result<Value<'t>, ReadError> {
        let was_in_event = std::mem::replace(&mut self.is_in_event, true);
        let mut fields = Vec::new();
        let mut pending_key = None;
        self.sequence(depth, &mut |item| {
            match pending_key.take() {
                None => pending_key = Some(item),
                Some(_) if was_in_event => {}
                Some(key) if fields.len() == FIELDS_MAX => {
                    return Err(key.expected("an event with at most 1,000 fields"));
                }
                Some(key) => fields.push((key, item)),
            }
            Ok(())
        })?;
        self.is_in_event = was_in_event;
        match pending_key {
            Some(key) => Err(key.expected("a key with its value")),
            None => Ok(Value::Map(fields)),
        }
    }

    fn string(&mut self) -> Result<Cow<'t, str>, ReadError> {
        self.bump();
        let start = self.at;
        let mut unescaped: Option<String> = None;
        loop {
            let end = self.at;
            let next = match self.bump() {
                Some('"') => {
                    let plain = || Cow::Borrowed(&self.text[start..end]);
                    return Ok(unescaped.map_or_else(plain, Cow::Owned));
                }
                Some('\\') => {
                    unescaped.get_or_insert_with(|| self.text[start..end].to_owned());
                    self.escaped()?
                }
                Some(other) => other,
                None => return Err(self.expected("the end of a string")),
            };
            if let Some(text) = &mut unescaped {
                text.push(next);
            }
        }
    }

    fn escaped(&mut self) -> Result<char, ReadError> {
        let error = self.expected("one of \\\" \\\\ \\/ \\n \\t \\r \\b \\f \\u");
        match self.bump() {
            Some(same @ ('"' | '\\' | '/')) => Ok(same),
            Some('n') => Ok('\n'),
            Some('t') => Ok('\t'),
            Some('r') => Ok('\r'),
            Some('b') => Ok('\u{8}'),
            Some('f') => Ok('\u{c}'),
            Some('u') => {
                let first = self.utf16_code_unit().ok_or(error)?;
                let mut units = vec![first];
                // A high surrogate is followed by its low surrogate.
                if (0xd800..0xdc00).contains(&first) && self.text[self.at..].starts_with("\\u") {
                    self.bump();
                    self.bump();
                    units.push(self.utf16_code_unit().ok_or(error)?);
                }
                let letter = char::decode_utf16(units).next().and_then(Result::ok);
                letter.ok_or_else(|| self.expected("both halves of a surrogate pair"))
            }
            _ => Err(error),
        }
    }

    /// Parses the four hexadecimal digits of a UTF-16 code unit.
    fn utf16_code_unit(&mut self) -> Option<u16> {
        let digits = self.text.get(self.at..self.at + 4)?;
        let unit = u16::from_str_radix(digits, 16).ok()?;
        (0..4).for_each(|_| {
            self.bump();
        });
        Some(unit)
    }

    /// Parses a character literal, such as `\a`, `\newline` or `\{`.
    fn parse_character(&mut self) -> Value<'t> {
        self.bump();
        self.bump();
        self.read_word();
        Value::Word
    }

    fn read_word(&mut self) -> &'t str {
        let start = self.at;
        while let Some(next) = self.peek() {
            if next.is_whitespace() || ",;\"[]{}()".contains(next) || (self.json && next == ':') {
                break;
            }
            self.bump();
        }
        &self.text[start..self.at]
    }

    fn word_to_value(&self, word: &'t str) -> Value<'t> {
        match word.strip_prefix(':') {
            Some(name) if !name.is_empty() => Value::Keyword(name),
            _ if word == "nil" => Value::Nil,
            // Tools that export numeric columns write `NaN` for a missing value.
            _ if self.json && (word == "null" || word == "NaN") => Value::Nil,
            _ => {
                // In JSON, `1.0` equals `1`.
                let zeros =
                    |part: &str| !part.is_empty() && part.bytes().all(|digit| digit == b'0');
                let whole = word
                    .split_once('.')
                    .filter(|(_, part)| self.json && zeros(part));
                let digits = whole.map_or(word, |(digits, _)| digits);
                digits.parse().map_or(Value::Word, Value::Integer)
            }
        }
    }

    /// Skips whitespace, commas, comments and `#_` forms, and returns the next character.
    fn skip_blank(&mut self, depth: usize) -> Result<Option<char>, ReadError> {
        if depth > DEPTH_MAX {
            return Err(self.error(ReadProblem::TooDeep));
        }
        let mut comment = false;
        while let Some(next) = self.peek() {
            comment = (comment || next == ';') && next != '\n';
            if !comment && self.text[self.at..].starts_with("#_") {
                self.bump();
                self.bump();
                if self.skip_blank(depth + 1)?.is_some() {
                    self.value(depth + 1)?;
                }
            } else if comment || next.is_whitespace() || next == ',' || (self.json && next == ':') {
                self.bump();
            } else {
                return Ok(Some(next));
            }
        }
        Ok(None)
    }

    fn peek(&self) -> Option<char> {
        self.text[self.at..].chars().next()
    }

    fn bump(&mut self) -> Option<char> {
        let next = self.peek()?;
        self.at += next.len_utf8();
        if next == '\n' {
            (self.line, self.column) = (self.line + 1, 1);
        } else {
            self.column += 1;
        }
        Some(next)
    }

    fn expected(&self, what: &'static str) -> ReadError {
        self.error(ReadProblem::Expected(what))
    }

    fn error(&self, problem: ReadProblem) -> ReadError {
        ReadError {
            line: self.line,
            column: self.column,
            problem,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Vec<Edn<'_>>, ReadError> {
        let mut values = Vec::new();
        read_each(text, |value| {
            values.push(value);
            Ok(())
        })?;
        Ok(values)
    }

    fn error(text: &str) -> (usize, usize, ReadProblem) {
        let error = read(text).unwrap_err();
        (error.line, error.column, error.problem)
    }

    fn parse_single(text: &str) -> Value<'_> {
        let mut values = read(text).unwrap();
        assert_eq!(values.len(), 1, "{text}");
        values.remove(0).value
    }

    #[test]
    fn values_record_their_positions() {
        let values = read("; a comment\n {:a [1 -2 nil true], :b \"x\\n\"}").unwrap();
        assert_eq!(values.len(), 1);
        let vector = values[0].field("a").unwrap();
        assert_eq!((vector.line, vector.column), (2, 6));
        assert_eq!(vector.text, "[1 -2 nil true]");
        let mut items = Vec::new();
        let keep = |item: &_| {
            items.push(Edn::clone(item).value);
            Ok(())
        };
        vector.for_each_item(keep).unwrap();
        let expected = [
            Value::Integer(1),
            Value::Integer(-2),
            Value::Nil,
            Value::Word,
        ];
        assert_eq!(items, expected);
        assert_eq!(
            values[0].field("b").unwrap().value,
            Value::Text("x\n".into())
        );
    }

    #[test]
    fn clojure_forms_are_tolerated() {
        for word in [
            "1.5",
            "3/4",
            "1N",
            "9223372036854775808",
            "##Inf",
            "#'a/b",
            "\\{",
            "\\newline",
            "a.b/C",
            "#<E a b>",
        ] {
            assert_eq!(parse_single(word), Value::Word, "{word}");
        }
        assert_eq!(parse_single("#{\"n1\" :a #{}}"), Value::Set);
        assert_eq!(parse_single("#inst \"2026\""), Value::Text("2026".into()));
        assert_eq!(
            parse_single("#_ {:a 1} #_#_ 1 2 :b #_c"),
            Value::Keyword("b")
        );
        let tagged = read("#jepsen.history.Op{:a nil} #:x{:a nil}").unwrap();
        assert!(
            tagged
                .iter()
                .all(|map| map.field("a").unwrap().value == Value::Nil)
        );
        let error =
            parse_single("(throw #error{:via [{:at [java.net.Socket read \"Socket.java\" 9]}]})");
        assert!(matches!(error, Value::Vector(items) if items.len() == 2));
    }

    #[test]
    fn json_parses_like_edn() {
        let values = read("{\"f\":\"read\",\"value\":null,\"process\":12}\n{\"value\": \"\\u00e9\\ud83d\\ude80:\"}").unwrap();
        assert_eq!(values[0].field("f").unwrap().name(), Some("read"));
        assert_eq!(values[0].field("value").unwrap().value, Value::Nil);
        assert_eq!(
            values[0].field("process").unwrap().value,
            Value::Integer(12)
        );
        assert_eq!(values[1].field("value").unwrap().name(), Some("é🚀:"));
    }

    #[test]
    fn errors_name_line_and_column() {
        assert_eq!(
            error("{:a 1\n :b}"),
            (2, 2, ReadProblem::Expected("a key with its value"))
        );
        assert_eq!(
            error("[1 2"),
            (1, 5, ReadProblem::Expected("a closing bracket"))
        );
        assert!(matches!(
            error("\"ab\\q\""),
            (1, 5, ReadProblem::Expected(_))
        ));
        assert!(matches!(
            error("\"\\ud8\""),
            (1, 3, ReadProblem::Expected(_))
        ));
        assert!(matches!(
            error("\"\\ud800\""),
            (1, 8, ReadProblem::Expected(_))
        ));
        assert_eq!(error("]"), (1, 1, ReadProblem::Expected("a value")));
        assert_eq!(
            error("#a"),
            (1, 3, ReadProblem::Expected("a value after its tag"))
        );
        for deep in ["[", "(", "#{", "#a ", "#_", "#_ ["] {
            assert_eq!(
                error(&deep.repeat(100_000)).2,
                ReadProblem::TooDeep,
                "{deep}"
            );
        }
    }
}
