//! Splits the kernel command line into arguments.

use alloc::vec::Vec;

/// Splits a command line at its spaces, except inside double quotes.
pub(super) fn split_arguments(line: &str) -> Vec<Vec<u8>> {
    let mut words = Vec::new();
    let mut word = None;
    let mut is_quoted = false;
    let mut bytes = line.bytes();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => {
                is_quoted = !is_quoted;
                word.get_or_insert_with(Vec::new);
            }
            b' ' | b'\t' if !is_quoted => words.extend(word.take()),
            b'\\' if is_quoted => {
                let escaped = match bytes.next() {
                    Some(b'n') => b'\n',
                    Some(b'r') => b'\r',
                    Some(b't') => b'\t',
                    Some(other) => other,
                    None => b'\\',
                };
                word.get_or_insert_with(Vec::new).push(escaped);
            }
            _ => word.get_or_insert_with(Vec::new).push(byte),
        }
    }
    words.extend(word);
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_keep_words_together() {
        let words = split_arguments(r#"ip=10.0.2.15/24  A="b c" -- sh "" "a\n\"b\\" x"y z"#);
        let expected: [&[u8]; 7] = [
            b"ip=10.0.2.15/24",
            b"A=b c",
            b"--",
            b"sh",
            b"",
            b"a\n\"b\\",
            b"xy z",
        ];
        assert_eq!(words, expected);
    }
}
