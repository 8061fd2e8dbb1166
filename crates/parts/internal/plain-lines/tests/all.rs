//! Tests which texts are read, and which are refused.

use plain_lines::{TextError, decode, line, opening};

const TEXT: &str = "eins\nzwei drei\n\nGrüße 🚀\n";

#[test]
fn marks_and_line_endings_do_not_change_the_lines() {
    for saved in [
        TEXT.to_owned(),
        format!("\u{feff}{TEXT}"),
        TEXT.replace('\n', "\r\n"),
        TEXT.trim_end().to_owned(),
    ] {
        assert!(decode(saved.as_bytes()).unwrap().lines().eq(TEXT.lines()));
    }
}

#[test]
fn binary_files_and_wide_encodings_are_refused() {
    let mut tar = vec![0; 512];
    tar[..7].copy_from_slice(b"app.log");
    tar.extend(TEXT.bytes());
    let mut files = vec![
        tar,
        b"\x1f\x8b\x08\0\0\0\0\0\0\x03\n".to_vec(),
        b"\x28\xb5\x2f\xfd\x04\x58\x21\0\0one\n".to_vec(),
        b"PK\x03\x04\x14\0\0\0\x08\0\xc1\x8a app.log".to_vec(),
        b"\xff\xfe\0\0o\0\0\0".to_vec(),
    ];
    for text in ["one\ntwo\n", "\u{feff}one\n", "\u{feff}日本語\n"] {
        files.push(text.encode_utf16().flat_map(u16::to_le_bytes).collect());
        files.push(text.encode_utf16().flat_map(u16::to_be_bytes).collect());
    }
    for file in files {
        assert_eq!(opening(&file), Err(TextError::NotText), "{file:?}");
    }
}

#[test]
fn holes_and_single_wrong_bytes_are_no_binary_files() {
    for head in [
        &b"\0\0\0\0\0\0one\n"[..],
        b"caf\xe9\n\0\0\0\0two\n",
        b"a\0\n",
    ] {
        assert_eq!(opening(head), Ok(0), "{head:?}");
    }
    assert_eq!(decode(b"caf\xe9 "), Err(TextError::NotUtf8 { offset: 3 }));
}

#[test]
fn lines_that_end_in_carriage_returns_are_refused() {
    assert_eq!(decode(b"one\rtwo\r"), Err(TextError::CarriageReturns));
    // These are not CR line endings: a progress bar that is redrawn with CR, and a first line whose
    // LF may still be written.
    assert_eq!(opening(b"10 %\r20 %\r\nnext"), Ok(0));
    assert_eq!(opening(b"one\r"), Ok(0));
}

#[test]
fn only_line_ending_is_stripped() {
    assert_eq!(line(b" one \r\n", 0), Ok(" one "));
    assert_eq!(line(b"one\r\r\n", 0), Ok("one\r"));
    assert_eq!(line(b"one\r", 0), Ok("one\r"));
    assert_eq!(line(b"\n", 0), Ok(""));
    assert_eq!(
        line(b"na\xefve\n", 7),
        Err(TextError::NotUtf8 { offset: 9 })
    );
}
