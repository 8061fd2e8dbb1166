//! The rows of a damaged file are never a result.
#![cfg(feature = "threads")]

use std::fs;

use rdd::{Context, Rdd, Row};
use test_support::{compress, require};

use crate::datasets::assert_fails;

#[derive(Clone, Debug, Row)]
struct Payment {
    cents: u64,
}

/// A program, its extension, and the distance of its checksum from the end of a file.
const FORMATS: &[(&str, &str, usize)] = &[
    #[cfg(feature = "gzip")]
    ("gzip", "gz", 8),
    #[cfg(feature = "xz")]
    ("xz", "xz", 24),
    #[cfg(feature = "zstd")]
    ("zstd", "zst", 4),
];

/// Each file has two members, and is much longer than what `take` reads.
#[test]
fn wrong_checksum_fails_each_reader_even_if_it_stops_early() {
    let context = Context::local(1).unwrap();
    let directory = tempfile::tempdir().unwrap();
    for (program, extension, checksum_from_end) in FORMATS {
        for (name, first, row, last) in [
            ("txt", "", "100\n", "100\n"),
            ("csv", "cents\n", "100\n", "100\n"),
            ("jsonl", "", "{\"cents\":100}\n", "{\"cents\":100}\n"),
            ("json", "[", "{\"cents\":100},", "{\"cents\":100}]"),
        ] {
            let path = directory.path().join(format!("{name}.{extension}"));
            let read = || -> Rdd<u64> {
                let cents = |payment: Payment| payment.cents;
                match name {
                    "txt" => context.text_lines(&path, 2, |line| line.parse().unwrap()),
                    "csv" => context.read_csv(&path).unwrap().map(cents),
                    _ => context.read_json_lines(&path).unwrap().map(cents),
                }
            };
            let text = first.to_owned() + &row.repeat(100_000);
            let mut packed = require!("compressors", compress(program, text.as_bytes()));
            packed.extend(compress(program, last.as_bytes()).unwrap());
            fs::write(&path, &packed).unwrap();
            assert_eq!(read().take(1), Ok(vec![100]));
            assert_eq!(read().count(), Ok(100_001));

            let at = packed.len() - checksum_from_end;
            packed[at] ^= 1;
            fs::write(&path, &packed).unwrap();
            let advice = format!("`{program} -t`");
            assert_fails(read().take(1), &advice);
            let output = directory.path().join("output");
            assert_fails(read().save_as_json_lines(&output), &advice);
            assert!(!output.exists());
        }
    }
}
