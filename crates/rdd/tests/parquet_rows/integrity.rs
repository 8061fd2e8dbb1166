//! Damaged files are refused, and batches are bounded.

use arrow_array::{Int64Array, StringArray};
use parquet::file::properties::WriterProperties;
use rdd::Context;

use super::{array, encode, encode_with, read_files};
use crate::datasets::{assert_fails, numbered_files};

/// The column 1000, 2000, 3000, as pyarrow 27 writes it with `write_page_checksum`.
const CHECKSUMMED: &[u8] = b"\
    PAR1\x15\x06\x150\x150\x15\xb7\xca\xa3\xdd\x0cL\x15\x06\x15\x00\x15\x06\x15\x00\x15\x00\x15\
    \x00\x12\x1c\x00\x00\x00\xe8\x03\x00\x00\x00\x00\x00\x00\xd0\x07\x00\x00\x00\x00\x00\x00\xb8\
    \x0b\x00\x00\x00\x00\x00\x00\x15\x04\x19\x2c5\x00\x18\x06schema\x15\x02\x00\x15\x04\x25\x00\
    \x18\x01x\x00\x16\x06\x19\x1c\x19\x1c\x26\x00\x1c\x15\x04\x19\x25\x06\x00\x19\x18\x01x\x15\
    \x00\x16\x06\x16l\x16l\x26\x08I\x1c\x15\x00\x15\x00\x15\x02\x00\x00\x00\x16l\x16\x06\x26\x08\
    \x16l\x00\x28\x20parquet-cpp-arrow\x20version\x2027.0.0\x19\x1c\x1c\x00\x00\x00r\x00\x00\x00\
    PAR1";

#[test]
fn a_flipped_bit_fails_the_checksum() {
    let mut files = [CHECKSUMMED.to_vec()];
    assert_eq!(read_files(&files), Ok(vec![(1000i64,), (2000,), (3000,)]));
    files[0][44] ^= 1;
    assert_fails(read_files::<(i64,)>(&files), "00: column x: ");
    assert_fails(read_files::<(i64,)>(&files), "checksum");
}

#[test]
fn a_private_list_in_the_footer_is_skipped() {
    // Add field 15, a list of one struct, after the last field of the column's metadata.
    let (mut file, private) = (CHECKSUMMED.to_vec(), [0x29, 0x1c, 0x15, 2, 0]);
    let end = file
        .windows(4)
        .position(|bytes| bytes == [0, 0, 0x16, 0x6c])
        .unwrap();
    file.splice(end..end, private);
    *file.iter_mut().nth_back(7).unwrap() += 5;
    assert_eq!(read_files(&[file]), Ok(vec![(1000i64,), (2000,), (3000,)]));
}

#[test]
fn row_counts_are_verified() {
    let file = encode([("x", array(Int64Array::from(vec![7; 3])))]);
    // In Thrift, 0x16 starts a count, which is doubled. The third byte starts the next field.
    let [total, group] = [0x19, 0x26].map(|next| {
        file.windows(3)
            .rposition(|bytes| bytes == [0x16, 6, next])
            .unwrap()
            + 1
    });
    let read = |in_total: u8, in_group: u8| {
        let mut file = file.clone();
        (file[total], file[group]) = (2 * in_total, 2 * in_group);
        read_files::<(i64,)>(&[file])
    };
    assert_eq!(read(0, 3), Ok(vec![(7,); 3]));
    assert_fails(read(4, 3), "the footer states 4 rows");
    for rows in [0, 2, 4] {
        assert_fails(
            read(rows, rows),
            &format!("row group 0 states {rows} rows, but 3"),
        );
    }
}

#[test]
fn a_restart_with_smaller_batches_loses_no_row() {
    for (rows, wide) in [(16, 0..16), (5_000, 1_030..1_080)] {
        let lengths = Vec::from_iter((0..rows).map(|row| {
            if wide.contains(&row) {
                256 << 10
            } else {
                row % 7
            }
        }));
        let texts = StringArray::from_iter_values(lengths.iter().map(|length| "x".repeat(*length)));
        let properties = WriterProperties::builder()
            .set_dictionary_enabled(false)
            .set_write_batch_size(1);
        let directory = numbered_files(&[encode_with([("x", array(texts))], properties.build())]);
        let texts = Context::local(1)
            .unwrap()
            .read_parquet::<(rdd::Text,)>(&directory);
        assert_eq!(
            texts.unwrap().map(|(text,)| text.len()).collect(),
            Ok(lengths)
        );
    }
}
