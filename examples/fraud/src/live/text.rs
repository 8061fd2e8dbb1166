//! Normalizes lines and splits them into fields.

use std::borrow::Cow;

use unicode_normalization::UnicodeNormalization;

/// Converts a line to Unicode NFC and removes invisible characters. Also strips the leading NUL
/// bytes that log rotation with `copytruncate` can leave.
pub(crate) fn normalize_line(line: &str) -> Cow<'_, str> {
    let line = line.trim_start_matches('\0').trim();
    if line.is_ascii() {
        return line.into();
    }
    let visible: String = line.chars().filter(|c| !is_invisible(*c)).nfc().collect();
    visible.trim().to_owned().into()
}

/// Soft hyphens, direction marks, variation selectors and byte-order marks.
fn is_invisible(c: char) -> bool {
    matches!(
        c,
        '\u{ad}' | '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}'
    ) || matches!(c, '\u{2066}'..='\u{2069}' | '\u{fe00}'..='\u{fe0f}' | '\u{feff}')
}

/// Splits off the first field, which is a word or a double-quoted string, and returns it with the
/// remaining text. Returns `None` for a separator such as `|`. Also returns `None` for a name with
/// invalid bytes, because different invalid names would look equal.
pub(crate) fn split_first_field(text: &str) -> Option<(&str, &str)> {
    let (field, rest) = match text.strip_prefix('"') {
        Some(quoted) => quoted.split_once('"')?,
        None => text.split_once(char::is_whitespace).unwrap_or((text, "")),
    };
    let field = field.trim_end_matches([':', ',', ';']);
    let is_separator = field.bytes().all(|byte| byte.is_ascii_punctuation());
    let is_name = !is_separator && !field.contains(char::REPLACEMENT_CHARACTER);
    is_name.then(|| (field, rest.trim_start()))
}
