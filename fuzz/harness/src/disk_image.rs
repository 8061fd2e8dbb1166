//! Uses raw and qcow2 images. A valid image must behave like a byte array. A damaged one may fail,
//! but must not change its backing file, or any file that is opened for reading.

use std::fs;

use ::disk_image::{Access, DiskImage, SECTOR};
use arbitrary::{Result, Unstructured};

use crate::Reached;
use crate::damage::{damaged, one_in};
use crate::image::Image;

/// A cluster has one sector, so the disk needs two L2 tables.
const SECTORS: usize = 128;
const BACKING: [u8; 8 * SECTOR] = [0xbb; 8 * SECTOR];
const COPIED: u64 = 1 << 63;

const GOALS: &[&str] = &[
    "raw image compared",
    "qcow2 image compared",
    "cluster allocated",
    "damaged image used",
    "image refused",
];

/// Opens the image that `data` describes, and sends it requests.
pub fn disk_image(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, run)
}

fn run(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let access = *u.choose(&[Access::Write, Access::Write, Access::Snapshot, Access::Read])?;
    let (is_raw, is_damaged) =
        *u.choose(&[(true, false), (false, false), (false, true), (false, true)])?;
    let mut model = vec![0; SECTORS * SECTOR];
    let file = if is_raw {
        model.clone()
    } else {
        qcow2(u, &mut model, is_damaged)?
    };
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (path, backing) = (directory.path().join("disk"), directory.path().join("base"));
    fs::write(&path, &file).expect("a temporary file");
    fs::write(&backing, BACKING).expect("a temporary file");
    let mut disk = match DiskImage::open(&path, access) {
        Ok(disk) => disk,
        Err(error) => {
            assert!(is_damaged, "{error:?}");
            reached.add("image refused", true);
            return Ok(());
        }
    };
    for _ in 0..u.int_in_range(0..=8_u8)? {
        request(u, &mut disk, &mut model, is_damaged)?;
    }
    assert!(fs::read(&backing).expect("the backing file") == BACKING);
    if access != Access::Write {
        assert!(fs::read(&path).expect("the image") == file);
    } else if !is_damaged {
        drop(disk);
        disk = DiskImage::open(&path, Access::Write).expect("an image that was closed");
        reached.add(
            "cluster allocated",
            fs::metadata(&path).expect("the image").len() > file.len() as u64,
        );
    }
    let mut contents = vec![0; model.len()];
    let result = disk.read(0, &mut contents);
    assert!(
        is_damaged || result.is_ok() && contents == model,
        "{result:?}"
    );
    reached.add("raw image compared", is_raw);
    reached.add("qcow2 image compared", !is_raw && !is_damaged);
    reached.add("damaged image used", is_damaged);
    Ok(())
}

fn request(
    u: &mut Unstructured<'_>,
    disk: &mut DiskImage,
    model: &mut [u8],
    is_damaged: bool,
) -> Result<()> {
    let first = u.choose(&[0, 60, SECTORS - 8])? + u.choose_index(8)?;
    let count = u.int_in_range(1..=9)?;
    let mut data = vec![0; count * SECTOR];
    let expected = model.get_mut(first * SECTOR..(first + count) * SECTOR);
    let (first, count) = (first as u64, count as u64);
    let result = match u.int_in_range(0..=3_u8)? {
        0 => {
            let found = disk.read(first, &mut data).ok().map(|()| &mut data[..]);
            assert!(is_damaged || found == expected, "sector {first}");
            return Ok(());
        }
        1 => disk.write_zeroes(first, count, u.arbitrary()?),
        // The contents of discarded sectors are unspecified.
        2 => disk
            .discard(first, count)
            .and_then(|()| disk.read(first, &mut data)),
        _ => {
            data.fill(u.arbitrary()?);
            disk.write(first, &data)
        }
    };
    let expected = expected.filter(|_| disk.access() != Access::Read);
    assert!(
        is_damaged || result.is_ok() == expected.is_some(),
        "{result:?}"
    );
    if let Some(expected) = expected {
        expected.copy_from_slice(&data);
    }
    Ok(())
}

/// An image with a plain and a compressed cluster. Writes the disk's contents to `model`.
fn qcow2(u: &mut Unstructured<'_>, model: &mut [u8], is_damaged: bool) -> Result<Vec<u8>> {
    let (version, has_backing) = (u.int_in_range(2..=3)?, u.arbitrary::<bool>()?);
    let mut words = [
        (0, 0x5146_49fb << 32 | version),
        (8, if has_backing { 0x100 } else { 0 }), // the backing file's name
        (16, u64::from(has_backing) << 34 | 9),   // its length; cluster bits
        (24, model.len() as u64),
        (32, 2),             // encryption; L1 entries
        (40, 0x600),         // L1 table
        (48, 0x200),         // refcount table
        (56, 1 << 32),       // its clusters; snapshots
        (72, 0),             // incompatible features
        (88, 0),             // autoclear features
        (96, 4 << 32 | 104), // refcount order; header length
        (104, 0),            // header extensions
        (0x200, 0x400),      // refcount table
        (0x208, 0),
        (0x400, 0x0001_0001_0001_0001), // refcount block
        (0x408, 0x0001_0001_0001_0001),
        (0x600, COPIED | 0x800), // L1 table
        (0x608, 0),
        (0x800, COPIED | 0xa00), // L2 table
        (0x808, 3 << 61 | 0xc00),
        (0x810, 0),
    ];
    let mut image = Image::zeroed(0x1000);
    let mut length = image.0.len();
    if is_damaged {
        for _ in 0..u.int_in_range(1..=3_u8)? {
            let (_, word) = u.choose_iter(&mut words)?;
            *word = damaged(u, *word)?;
        }
        if one_in(u, 8)? {
            length = u.choose_index(length)?;
        }
    }
    for (at, word) in words {
        image.set_bytes(at, &word.to_be_bytes());
    }
    if has_backing {
        model[..BACKING.len()].copy_from_slice(&BACKING);
    }
    model[..SECTOR].fill(1);
    model[SECTOR..2 * SECTOR].fill(2);
    image.set_bytes(0x100, b"base");
    image.set_bytes(0xa00, &[1; SECTOR]);
    // A stored DEFLATE block.
    image.set_bytes(0xc00, b"\x01\x00\x02\xff\xfd");
    image.set_bytes(0xc05, &[2; SECTOR]);
    image.0.truncate(length);
    Ok(image.0)
}
