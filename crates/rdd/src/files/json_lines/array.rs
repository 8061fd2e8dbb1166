//! Reads a file that is one JSON array, element by element.

use std::io::{self, BufRead};

use serde::de::IgnoredAny;

use super::reader::INCOMPLETE_ERROR;
use crate::files::layout::Form;
use crate::files::text_input::{TextInput, verify_if_stopped};
use crate::row::value::Result;
use crate::storage::task::Halt;

const ELEMENT_BYTES_MAX: usize = 16 << 20;

/// Returns whether the file is an array of rows. A line can be an array too, so JSON Lines wins if
/// `parse` accepts the first line, or if another value follows the first.
pub(super) fn is_array(
    text: &TextInput<'_>,
    form: Form,
    parse: &dyn Fn(&str) -> Result<()>,
) -> io::Result<bool> {
    let (head, is_whole) = text.peek(text.start())?;
    let head = String::from_utf8_lossy(&head);
    let head = head.trim_ascii_start();
    let Some(elements) = head.strip_prefix('[').map(str::trim_ascii_start) else {
        return Ok(false);
    };
    // The head may end inside a number, which would look like a syntax error.
    let head = head.trim_end_matches(['-', '+', '.', 'e', 'E']);
    let mut values = serde_json::Deserializer::from_str(head).into_iter::<IgnoredAny>();
    let is_one_value = match values.next() {
        Some(Err(error)) => error.is_eof() || elements.starts_with('{'),
        _ => values.next().is_none(),
    };
    let has_rows = match form {
        Form::Struct | Form::Map => elements.starts_with(['{', '[', ']']),
        Form::List | Form::Tuple => elements.starts_with(['[', ']']),
        Form::Leaf(_) | Form::Enum | Form::Foreign => true,
    };
    let line = head.split('\n').next().unwrap_or(head);
    let is_cut = !is_whole && line.len() == head.len();
    Ok(is_one_value
        && has_rows
        && parse(line).is_err_and(|error| !(is_cut && error.to_string() == INCOMPLETE_ERROR)))
}

/// Calls `f` with each element and its offset. Only the syntax between elements is checked.
pub(super) fn for_each_element(
    text: &TextInput<'_>,
    mut f: impl FnMut(&[u8], u64) -> Result<(), Halt>,
) -> Result<(), Halt> {
    let failed = |error| text.file.error(error);
    let (mut reader, mut offset) = text.lines_from(0).map_err(failed)?;
    offset += reader.skip_until(b'[').map_err(failed)? as u64;
    let (mut element, mut scanner) = (Vec::new(), Scanner::default());
    let (mut is_first, mut is_closed) = (true, false);
    while let bytes @ [_, ..] = reader.fill_buf().map_err(failed)? {
        let spaces = bytes.len() - bytes.trim_ascii_start().len();
        if element.is_empty() && spaces > 0 {
            reader.consume(spaces);
            offset += spaces as u64;
            continue;
        } else if is_closed {
            return Err(text.error_at(offset, &"text follows the array: move it to another file"));
        }
        let end = bytes.iter().position(|byte| scanner.ends_element(*byte));
        let length = end.map_or(bytes.len(), |end| end + 1);
        if element.len() + length > ELEMENT_BYTES_MAX {
            let message = "an element exceeds 16 MiB: close its quotes and brackets, or split it";
            return Err(text.error_at(offset, &message));
        }
        element.extend_from_slice(&bytes[..length]);
        reader.consume(length);
        if end.is_some() {
            is_closed = element.pop() == Some(b']');
            if !(is_first && is_closed && element.is_empty()) {
                f(&element, offset).map_err(|halt| verify_if_stopped(text.file, halt))?;
            }
            (offset, is_first) = (offset + element.len() as u64 + 1, false);
            element.clear();
        }
    }
    if is_closed {
        return Ok(());
    }
    Err(text.error_at(
        offset,
        &"the array is not closed: check that the file is complete",
    ))
}

#[derive(Default)]
struct Scanner {
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl Scanner {
    #[inline]
    fn ends_element(&mut self, byte: u8) -> bool {
        match byte {
            _ if self.is_escaped => self.is_escaped = false,
            b'"' => self.in_string = !self.in_string,
            _ if self.in_string => self.is_escaped = byte == b'\\',
            b',' | b']' if self.depth == 0 => return true,
            b'[' | b'{' => self.depth += 1,
            b']' | b'}' => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }
        false
    }
}
