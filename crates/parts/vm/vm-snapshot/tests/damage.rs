//! A truncated or corrupt file must either fail to read or yield the original content.

use vm_snapshot::{OpenError, Snapshot};

use crate::common::{contents, small_snapshot};

#[test]
fn truncated_file_is_rejected() {
    let file = small_snapshot();
    for length in 0..file.len() {
        let error = Snapshot::open(&file[..length]).unwrap_err();
        match error {
            OpenError::NotASnapshot => assert!(length < 64),
            OpenError::Incomplete => assert!(length >= 64),
            error => panic!("{length} bytes: {error}"),
        }
    }
}

#[test]
fn corruption_is_detected_or_harmless() {
    let mut file = small_snapshot();
    let sound = contents(&file).unwrap();
    let mut unnoticed = 0;
    for at in 0..file.len() {
        file[at] ^= 1 << (at % 8);
        if let Ok(read) = contents(&file) {
            assert_eq!(read, sound, "byte {at}");
            unnoticed += 1;
        }
        file[at] ^= 1 << (at % 8);
    }
    // Only corruption of the alignment padding between the first section and the page goes
    // unnoticed.
    assert_eq!(unnoticed, 4096 - 64 - "registers".len());
}

#[test]
fn trailing_bytes_are_rejected() {
    let mut file = small_snapshot();
    file.push(0);
    assert!(matches!(
        Snapshot::open(&file[..]),
        Err(OpenError::Incomplete)
    ));
}

#[test]
fn unknown_versions_and_features_are_reported() {
    let open = |at: usize, value: u8| {
        let mut file = small_snapshot();
        file[at] = value;
        vm_snapshot::seal(&mut file);
        Snapshot::open(&file[..])
            .map(|_| ())
            .map_err(|error| error.to_string())
    };
    assert_eq!(open(0, 0x88), Err("this is not a snapshot".to_owned()));
    let version = "the snapshot has format version 2, and this program reads 1";
    assert_eq!(open(8, 2), Err(version.to_owned()));
    // Later minor versions can be read.
    assert_eq!(open(10, 200), Ok(()));
    let feature = "the snapshot needs feature bits 0x80, which this program does not have";
    assert_eq!(open(16, 0x80), Err(feature.to_owned()));
    assert_eq!(open(16, 1).is_ok(), cfg!(feature = "lz4"));
}
