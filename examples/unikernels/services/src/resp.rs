//! Parses Redis requests: arrays of bulk strings (RESP2), or inline commands.

use alloc::vec::Vec;
use core::fmt;

use crate::text::append;

/// A completely received request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request<'a> {
    kind: Kind,
    count: usize,
    body: &'a [u8],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Array,
    Line,
}

/// The result of parsing buffered input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Parsed<'a> {
    /// A complete request, and its length in bytes.
    Whole(Request<'a>, usize),
    /// The request is incomplete. Its full length is at least this many bytes.
    Part(usize),
}

/// A violation of the RESP syntax.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProtocolError {
    /// A length is not a number, or is too large.
    Length,
    /// An unexpected byte instead of `$` or a line ending.
    Byte(u8),
    /// A quote is unterminated, or is not followed by a space.
    Quotes,
}

impl fmt::Display for ProtocolError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Length => f.write_str("invalid length"),
            Self::Quotes => f.write_str("unbalanced quotes in request"),
            Self::Byte(byte) => write!(f, "unexpected byte {byte:#04x}"),
        }
    }
}

impl core::error::Error for ProtocolError {}

impl<'a> Request<'a> {
    /// Parses the request at the start of `input`.
    ///
    /// # Errors
    ///
    /// If `input` is not a prefix of any valid request.
    pub fn parse(input: &'a [u8]) -> Result<Parsed<'a>, ProtocolError> {
        match input.first() {
            None => Ok(Parsed::Part(1)),
            Some(b'*') => Self::parse_array(input),
            Some(_) => Self::parse_inline(input),
        }
    }

    fn parse_array(input: &'a [u8]) -> Result<Parsed<'a>, ProtocolError> {
        let Some((count, mut at)) = parse_length(input, 1, ARGUMENTS_MAX)? else {
            return Ok(Parsed::Part(input.len() + 1));
        };
        let begins = at;
        for _ in 0..count {
            match parse_bulk_string(input, at)? {
                ParsedString::Whole(_, end) => at = end,
                ParsedString::Part(length) => return Ok(Parsed::Part(length)),
            }
        }
        let request = Self {
            kind: Kind::Array,
            count,
            body: &input[begins..at],
        };
        Ok(Parsed::Whole(request, at))
    }

    fn parse_inline(input: &'a [u8]) -> Result<Parsed<'a>, ProtocolError> {
        let searched = &input[..input.len().min(LINE_MAX)];
        match searched.iter().position(|&byte| byte == b'\n') {
            None if searched.len() == LINE_MAX => Err(ProtocolError::Length),
            None => Ok(Parsed::Part(input.len() + 1)),
            Some(end) => {
                let body = input[..end].trim_ascii();
                let request = Self {
                    kind: Kind::Line,
                    count: words(body).count(),
                    body,
                };
                Ok(Parsed::Whole(request, end + 1))
            }
        }
    }

    /// The number of arguments, including the command name.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Whether the request has no command.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Whether this is an inline command with quotes, which [`unquoted`] must convert first.
    #[must_use]
    pub fn has_quotes(&self) -> bool {
        self.kind == Kind::Line && self.body.iter().any(|byte| matches!(byte, b'"' | b'\''))
    }

    /// The command name, followed by its arguments.
    pub fn arguments(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let Self { kind, count, body } = *self;
        let strings = (0..count).scan(0, move |at, _| {
            let Ok(ParsedString::Whole(string, end)) = parse_bulk_string(body, *at) else {
                return None;
            };
            *at = end;
            Some(string)
        });
        let (array, line) = match kind {
            Kind::Array => (Some(strings), None),
            Kind::Line => (None, Some(words(body))),
        };
        array
            .into_iter()
            .flatten()
            .chain(line.into_iter().flatten())
    }
}

/// Converts an inline command with quotes to a RESP array. Double quotes allow escapes such as `\n`
/// and `\x41`, and single quotes only `\'`.
///
/// # Errors
///
/// When a quote does not end where a word does.
pub fn unquoted(line: &[u8]) -> Result<Vec<u8>, ProtocolError> {
    let mut words = Vec::new();
    let mut count = 0;
    let mut rest = line.trim_ascii();
    while !rest.is_empty() {
        let mut word = Vec::new();
        while let [first, after @ ..] = rest
            && !first.is_ascii_whitespace()
        {
            rest = match first {
                b'"' | b'\'' => parse_quoted(after, *first, &mut word)?,
                byte => {
                    word.push(*byte);
                    after
                }
            };
        }
        rest = rest.trim_ascii_start();
        count += 1;
        append(&mut words, format_args!("${}\r\n", word.len()));
        words.extend(word);
        words.extend(b"\r\n");
    }
    let mut array = Vec::new();
    append(&mut array, format_args!("*{count}\r\n"));
    array.extend(words);
    Ok(array)
}

/// Parses a quoted string, and returns the input after the closing quote.
fn parse_quoted<'a>(
    mut rest: &'a [u8],
    quote: u8,
    word: &mut Vec<u8>,
) -> Result<&'a [u8], ProtocolError> {
    loop {
        let (byte, after) = match rest {
            [b'\\', b'\'', after @ ..] if quote == b'\'' => (b'\'', after),
            [b'\\', b'x', high, low, after @ ..]
                if quote == b'"' && high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
            {
                let [high, low] =
                    [high, low].map(|digit| char::from(*digit).to_digit(16).unwrap_or(0));
                (u8::try_from(high * 16 + low).unwrap_or(0), after)
            }
            [b'\\', escaped, after @ ..] if quote == b'"' => {
                let byte = match escaped {
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    b'b' => 8,
                    b'a' => 7,
                    other => *other,
                };
                (byte, after)
            }
            [end, after @ ..] if *end == quote => {
                let ends = after.first().is_none_or(u8::is_ascii_whitespace);
                return if ends {
                    Ok(after)
                } else {
                    Err(ProtocolError::Quotes)
                };
            }
            [byte, after @ ..] => (*byte, after),
            [] => return Err(ProtocolError::Quotes),
        };
        word.push(byte);
        rest = after;
    }
}

fn words(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    let words = line.split(u8::is_ascii_whitespace);
    words.filter(|word| !word.is_empty())
}

enum ParsedString<'a> {
    /// A complete string, and its end offset.
    Whole(&'a [u8], usize),
    /// An incomplete string, and a lower bound for its end offset.
    Part(usize),
}

/// Parses a bulk string such as `$3\r\nGET\r\n` at offset `at`.
fn parse_bulk_string(input: &[u8], at: usize) -> Result<ParsedString<'_>, ProtocolError> {
    match input.get(at) {
        None => return Ok(ParsedString::Part(at + 1)),
        Some(b'$') => {}
        Some(&byte) => return Err(ProtocolError::Byte(byte)),
    }
    let Some((length, at)) = parse_length(input, at + 1, STRING_MAX)? else {
        return Ok(ParsedString::Part(input.len() + 1));
    };
    let end = at + length;
    match input.get(end..end + 2) {
        None => Ok(ParsedString::Part(end + 2)),
        Some(b"\r\n") => Ok(ParsedString::Whole(&input[at..end], end + 2)),
        Some(other) => Err(ProtocolError::Byte(other[0])),
    }
}

/// Parses a decimal number up to the end of a line, and also returns the offset of the next line.
pub(crate) fn parse_length(
    input: &[u8],
    at: usize,
    max: usize,
) -> Result<Option<(usize, usize)>, ProtocolError> {
    let mut number = 0;
    for (index, &byte) in input.iter().enumerate().skip(at).take(DIGITS_MAX) {
        match byte {
            b'0'..=b'9' => number = number * 10 + usize::from(byte - b'0'),
            b'\r' if index > at && number <= max => {
                return match input.get(index + 1) {
                    None => Ok(None),
                    Some(b'\n') => Ok(Some((number, index + 2))),
                    Some(&byte) => Err(ProtocolError::Byte(byte)),
                };
            }
            b'\r' => return Err(ProtocolError::Length),
            byte => return Err(ProtocolError::Byte(byte)),
        }
    }
    if input.len() - at.min(input.len()) < DIGITS_MAX {
        Ok(None)
    } else {
        Err(ProtocolError::Length)
    }
}

/// The maximum size of a key or value, in bytes.
pub const STRING_MAX: usize = 1 << 20;
pub(crate) const ARGUMENTS_MAX: usize = 1 << 16;
const LINE_MAX: usize = 1 << 16;
/// The maximum length of a number, including the line ending.
const DIGITS_MAX: usize = 11;

#[cfg(test)]
mod tests {
    extern crate std;

    use super::*;
    use alloc::format;
    use alloc::string::ToString;
    use proptest::prelude::*;

    /// A request's arguments, and its length in bytes.
    type Whole<'a> = Option<(Vec<&'a [u8]>, usize)>;

    fn parsed(input: &[u8]) -> Result<Whole<'_>, ProtocolError> {
        Ok(match Request::parse(input)? {
            Parsed::Whole(request, length) => Some((request.arguments().collect(), length)),
            Parsed::Part(length) => {
                assert!(length > input.len());
                None
            }
        })
    }

    #[test]
    fn valid_requests_parse() {
        let set = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$4\r\na\r\nb\r\nrest";
        assert_eq!(
            parsed(set),
            Ok(Some((Vec::from([&b"SET"[..], b"k", b"a\r\nb"]), 30)))
        );
        assert_eq!(
            parsed(b" get  k \r\n"),
            Ok(Some((Vec::from([&b"get"[..], b"k"]), 10)))
        );
        assert_eq!(parsed(b"\r\n"), Ok(Some((Vec::new(), 2))));
        assert_eq!(parsed(b"*0\r\n"), Ok(Some((Vec::new(), 4))));
    }

    /// Inline commands are typed by hand, or sent by `redis-cli` from a file.
    #[test]
    fn inline_arguments_are_unquoted() {
        for (line, array) in [
            (
                "set a \"b c\"\r\n",
                "*3\r\n$3\r\nset\r\n$1\r\na\r\n$3\r\nb c\r\n",
            ),
            ("get ''\r\n", "*2\r\n$3\r\nget\r\n$0\r\n\r\n"),
            (r#"echo "\x41\n\"" "#, "*2\r\n$4\r\necho\r\n$3\r\nA\n\"\r\n"),
            (r"echo 'it\'s \n'", "*2\r\n$4\r\necho\r\n$7\r\nit's \\n\r\n"),
        ] {
            let found = unquoted(line.as_bytes()).unwrap();
            assert_eq!(
                found.escape_ascii().to_string(),
                array.as_bytes().escape_ascii().to_string()
            );
        }
        for line in ["get \"a", "get 'a'b", "get \""] {
            assert_eq!(unquoted(line.as_bytes()), Err(ProtocolError::Quotes));
        }
    }

    #[test]
    fn malformed_requests_are_rejected() {
        for (input, error) in [
            (&b"*-1\r\n"[..], ProtocolError::Byte(b'-')),
            (b"*\r\n", ProtocolError::Length),
            (b"*1\r\n:5\r\n", ProtocolError::Byte(b':')),
            (b"*1\r\n$99999999\r\n", ProtocolError::Length),
            (b"*1\r\n$999999999999", ProtocolError::Length),
            (b"*1\r\n$1\r\nabc", ProtocolError::Byte(b'b')),
            (b"*1\rx", ProtocolError::Byte(b'x')),
        ] {
            assert_eq!(parsed(input), Err(error), "{}", input.escape_ascii());
        }
    }

    proptest! {
        /// Requests that arrive byte by byte parse unchanged, and only once they are complete.
        #[test]
        fn fragmented_requests_parse_intact(strings in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20), 0..5)) {
            let mut sent = format!("*{}\r\n", strings.len()).into_bytes();
            for string in &strings {
                sent.extend(format!("${}\r\n", string.len()).bytes());
                sent.extend(string);
                sent.extend(b"\r\n");
            }
            for end in 0..sent.len() {
                prop_assert_eq!(parsed(&sent[..end]), Ok(None));
                let Ok(Parsed::Part(length)) = Request::parse(&sent[..end]) else { unreachable!() };
                prop_assert!(length <= sent.len());
            }
            let strings: Vec<_> = strings.iter().map(Vec::as_slice).collect();
            prop_assert_eq!(parsed(&sent), Ok(Some((strings, sent.len()))));
        }

        #[test]
        fn arbitrary_input_does_not_panic(input in "[*$\\r\\n0-9a]{0,40}") {
            if let Ok(Parsed::Whole(request, length)) = Request::parse(input.as_bytes()) {
                prop_assert!(length <= input.len());
                prop_assert_eq!(request.arguments().count(), request.len());
            }
        }
    }
}
