//! Compares the decoders with the programs `gzip`, `xz` and `zstd`.

use std::io::{self, Cursor, Read};

use checked_unpack::Compression::{self, Gzip, Xz, Zstd};
use test_support::{HeapMeter, compress, require};

#[global_allocator]
static HEAP: HeapMeter = HeapMeter;

const TEXT: &[u8] = b"tuesday: paid 100 to Ada\n";

fn unpack(compression: Compression, packed: &[u8]) -> io::Result<Vec<u8>> {
    compression.reader(packed)?.into_bytes(1 << 20)
}

#[test]
fn all_members_are_read_or_exactly_one() {
    for compression in [Gzip, Xz, Zstd] {
        let pack = |text| compress(&compression.to_string(), text);
        let first = require!("compressors", pack(TEXT));
        let rest = [pack(b"").unwrap(), pack(b"more\n").unwrap()].concat();
        let all = [&first[..], &rest].concat();
        assert_eq!(Compression::of_contents(&all), Some(compression));
        assert_eq!(
            unpack(compression, &all).unwrap(),
            [TEXT, b"more\n"].concat()
        );

        let mut unread = &all[..];
        let member = compression.member_reader(unread.by_ref()).unwrap();
        assert_eq!(member.into_bytes(1 << 20).unwrap(), TEXT);
        assert_eq!(unread, rest, "{compression}");
    }
}

#[test]
fn no_flipped_bit_or_cut_in_any_member_changes_the_data() {
    for (compression, command) in [
        (Gzip, "gzip"),
        (Xz, "xz -0 --check=crc32"),
        (Xz, "xz -0 --check=crc64"),
        (Xz, "xz -0 --check=sha256"),
        (Zstd, "zstd"),
    ] {
        let member = require!("compressors", compress(command, TEXT));
        let packed = member.repeat(2);
        for at in 0..packed.len() {
            let mut damaged = packed.clone();
            damaged[at] ^= 1 << (at % 8);
            // No checksum covers some fields of the headers, such as gzip's time.
            if let Ok(data) = unpack(compression, &damaged) {
                assert_eq!(data, TEXT.repeat(2), "{command}, byte {at}");
            }
            if at % member.len() > 0 {
                let cut = compression.verified_reader(Cursor::new(&packed[..at]));
                assert!(cut.is_err(), "{command}, cut at {at}");
            }
        }
    }
}

#[test]
fn memory_past_the_limits_is_refused_before_it_is_allocated() {
    // RFC 8878, 3.1.1.1.2: the window has 2^(10 + exponent) bytes. An empty last block follows.
    let zstd = |exponent: u8| [0x28, 0xb5, 0x2f, 0xfd, 0, exponent << 3, 1, 0, 0];
    assert_eq!(unpack(Zstd, &zstd(17)).unwrap(), b"");
    let xz = |size| compress(&format!("xz -T1 --lzma2=preset=0,dict={size}"), TEXT);
    let largest = require!("compressors", xz("128MiB"));
    assert_eq!(unpack(Xz, &largest).unwrap(), TEXT);

    let zeros = require!("compressors", compress("zstd", &vec![0; 1 << 20]));
    for (compression, packed, cause) in [
        (Zstd, zstd(18).to_vec(), "128 MiB"),
        (Xz, xz("192MiB").unwrap(), "128 MiB"),
        (Zstd, zeros.repeat(10_000), "more than 1 MiB"),
    ] {
        let (result, bytes) = HEAP.peak_growth(|| unpack(compression, &packed));
        let error = result.unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
        assert!(bytes < 64 << 20, "{compression} took {bytes} bytes");
    }
}
