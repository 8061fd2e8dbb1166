//! Tests of streaming decompression.

use std::io::{self, Cursor, Read, Write};

use plain_lines::{TextError, Unpacked, decode_lossy};

fn unpack_to_string(bytes: &[u8]) -> io::Result<String> {
    let mut text = String::new();
    Unpacked::new(Cursor::new(bytes.to_vec())).read_to_string(&mut text)?;
    Ok(text)
}

fn gzip(text: &str) -> Vec<u8> {
    let mut to = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    to.write_all(text.as_bytes()).unwrap();
    to.finish().unwrap()
}

fn zstd(text: &str) -> Vec<u8> {
    let level = ruzstd::encoding::CompressionLevel::Fastest;
    ruzstd::encoding::compress_to_vec(text.as_bytes(), level)
}

fn xz(text: &str) -> Vec<u8> {
    let options = lzma_rust2::XzOptions::with_preset(1);
    let mut to = lzma_rust2::XzWriter::new(Vec::new(), options).unwrap();
    to.write_all(text.as_bytes()).unwrap();
    to.finish().unwrap()
}

#[test]
fn multi_member_archive_is_read_fully() {
    let text = "a line of a log\n".repeat(10_000);
    for pack in [gzip, xz, zstd, |text: &str| text.as_bytes().to_vec()] {
        assert_eq!(unpack_to_string(&pack(&text)).unwrap(), text);
        assert_eq!(
            unpack_to_string(&[pack(&text), pack("more\n")].concat()).unwrap(),
            text.clone() + "more\n"
        );
        assert_eq!(unpack_to_string(&pack("")).unwrap(), "");
    }
    for short in ["", "a", "abc"] {
        assert_eq!(unpack_to_string(short.as_bytes()).unwrap(), short);
    }
}

#[test]
fn truncated_archive_is_an_error() {
    let text: String = (0..10_000)
        .map(|number| format!("line {number}\n"))
        .collect();
    for packed in [gzip(&text), xz(&text), zstd(&text)] {
        unpack_to_string(&packed[..packed.len() / 2]).expect_err("half of it");
    }
}

#[test]
fn invalid_characters_are_replaced() {
    assert_eq!(
        decode_lossy(b"\xef\xbb\xbfcaf\xe9\r\n"),
        Ok("caf\u{fffd}\r\n".into())
    );
    assert_eq!(decode_lossy(b"caf\xe9\rtwo"), Ok("caf\u{fffd}\ntwo".into()));
    let encoding = TextError::Encoding {
        encoding: "UTF-16LE",
    };
    assert_eq!(decode_lossy(b"o\0n\0e\0\n\0"), Err(encoding));
}
