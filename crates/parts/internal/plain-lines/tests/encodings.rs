//! Tests that decode the same text in each supported encoding.

use plain_lines::{Format, HEAD_BYTES, TextError, decode, line, opening};
use proptest::prelude::*;

const TEXT: &str = "eins\nzwei drei\n\nGrüße 🚀\n";

fn utf16(text: &str, order: fn(u16) -> [u8; 2]) -> Vec<u8> {
    let units = std::iter::once(0xfeff).chain(text.encode_utf16());
    units.flat_map(order).collect()
}

#[test]
fn all_encodings_decode_identically() {
    let crlf = TEXT.replace('\n', "\r\n");
    let saved = [
        TEXT.as_bytes().to_vec(),
        [b"\xef\xbb\xbf", TEXT.as_bytes()].concat(),
        crlf.as_bytes().to_vec(),
        TEXT.trim_end().as_bytes().to_vec(),
        utf16(TEXT, u16::to_le_bytes),
        utf16(&crlf, u16::to_be_bytes),
        TEXT.replace('\n', "\r").into_bytes(),
        utf16(&TEXT.replace('\n', "\r"), u16::to_le_bytes),
    ];
    for bytes in saved {
        let text = decode(&bytes).unwrap();
        assert!(text.lines().eq(TEXT.lines()), "{bytes:?}");
    }
}

fn by_lines(bytes: &[u8]) -> Result<Vec<String>, TextError> {
    let format = Format::of(bytes)?;
    let (mut lines, mut at) = (Vec::new(), format.begin());
    while at < bytes.len() {
        let rest = &bytes[at..];
        let end = (1..=rest.len()).find(|end| format.has_ended(&rest[..*end]));
        let line = &rest[..end.unwrap_or(rest.len())];
        assert!(end.is_none() || line.ends_with(&[format.last_byte()]));
        lines.push(format.line(line, at as u64)?.into_owned());
        assert_eq!(format.line_lossy(line), lines[lines.len() - 1]);
        at += line.len();
    }
    Ok(lines)
}

#[test]
fn line_decoding_matches_whole_text() {
    let crlf = TEXT.replace('\n', "\r\n");
    for bytes in [
        TEXT.as_bytes().to_vec(),
        [b"\xef\xbb\xbf", crlf.as_bytes()].concat(),
        utf16(TEXT, u16::to_le_bytes),
        utf16(&crlf, u16::to_be_bytes),
        TEXT.replace('\n', "\r").into_bytes(),
    ] {
        assert!(by_lines(&bytes).unwrap().iter().eq(TEXT.lines()));
    }
    assert_eq!(
        by_lines(b"\xff\xfe\0\xd8"),
        Err(TextError::Encoding { encoding: "UTF-16" })
    );
    let lossy = Format::of(b"\xff\xfeo\0")
        .unwrap()
        .line_lossy(b"o\0\0\xd8k");
    assert_eq!(lossy, "o\u{fffd}\u{fffd}");
}

#[test]
fn trailing_carriage_return_in_growing_file_may_be_start_of_crlf() {
    let bar = b"10 %\r20 %\r";
    assert!(Format::of_growing(bar).unwrap().is_plain());
    assert!(!Format::of(bar).unwrap().is_plain());
    let long = bar.repeat(HEAD_BYTES / bar.len() + 1);
    assert!(!Format::of_growing(&long).unwrap().is_plain());
}

#[test]
fn binary_formats_are_identified() {
    let refused = |bytes: &[u8]| {
        let both = (opening(bytes).unwrap_err(), decode(bytes).unwrap_err());
        assert_eq!(both.0, both.1);
        both.0.to_string()
    };
    assert!(refused(b"\x1f\x8b\x08\0\0\0\0\0").contains("`gunzip`"));
    assert!(refused(b"PK\x03\x04\x14\0\0\0\x08\0 app.log").contains("`unzip`"));
    let mut tar = [0; 512];
    tar[..7].copy_from_slice(b"app.log");
    tar[257..262].copy_from_slice(b"ustar");
    assert_eq!(
        refused(&tar),
        "the file is an archive: unpack it first, as by `tar -xf`, and read a file from it"
    );
    for workbook in [
        b"PK\x03\x04\x14\0\x06\0\x08\0 [Content_Types].xml".as_slice(),
        b"PK\x03\x04 mimetypeapplication/vnd.oasis.opendocument.spreadsheet",
        b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1",
    ] {
        let expected = "the file is a spreadsheet, not text: save it as CSV";
        assert_eq!(refused(workbook), expected);
    }
    assert!(refused(b"LPKSHHRH\0\0\0\0").contains("journalctl"));
    assert!(refused(b"o\0n\0e\0\n\0").contains("UTF-16LE"));
    assert!(refused(b"\xff\xfe\0\0o\0\0\0").contains("UTF-32LE"));
    assert_eq!(decode(b"caf\xe9 "), Err(TextError::NotUtf8 { offset: 3 }));
    assert_eq!(
        decode(b"\xff\xfeo\0k"),
        Err(TextError::Encoding { encoding: "UTF-16" })
    );
}

#[test]
fn line_reader_rejects_whole_file_encodings() {
    let encoding = TextError::Encoding { encoding: "UTF-16" };
    assert_eq!(opening(&utf16(TEXT, u16::to_le_bytes)), Err(encoding));
    assert_eq!(opening(b"one\rtwo\r"), Err(TextError::CarriageReturns));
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

proptest! {
    #[test]
    fn arbitrary_bytes_decode_to_text_or_an_error_without_panic(bytes: Vec<u8>) {
        if let (Ok(lines), Ok(whole)) = (by_lines(&bytes), decode(&bytes)) {
            // CR line endings in UTF-16 are supported only when decoding a whole text.
            let whole = whole.replace('\r', "");
            prop_assert!(lines.concat().replace('\r', "") == whole.replace('\n', ""));
        }
        let by_lines = opening(&bytes).and_then(|begin| line(&bytes[begin..], begin as u64));
        if let (Ok(text), Ok(whole)) = (by_lines, decode(&bytes)) {
            prop_assert!(whole.starts_with(text));
        }
    }
}
