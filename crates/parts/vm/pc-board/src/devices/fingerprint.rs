//! Disk image fingerprints. Small images are hashed in full; large ones are sampled.

use std::collections::BTreeSet;
use std::hash::Hasher;
use std::io;

use disk_image::{BLOCK, SECTOR};
use twox_hash::XxHash3_64;

/// The number of sectors per block.
const SECTORS: u64 = 8;
/// The largest image that is hashed in full, in blocks: 16 MiB.
const WHOLE: u64 = 4096;
/// Blocks sampled at each likely location of partition tables and superblocks: both ends of the
/// image and the start of the first partition.
const AT_ENDS: u64 = 32;
const FIRST_PARTITION: u64 = 256;
/// Blocks sampled across the rest of the image.
const SPREAD: u64 = 64;

/// Hashes an image of `sectors` sectors, excluding those for which `is_written` holds, since the
/// overlay hides them. Returns `None` if the image cannot be read.
pub(super) fn hash(
    sectors: u64,
    is_written: impl Fn(u64) -> bool,
    mut read: impl FnMut(u64, &mut [u8]) -> io::Result<()>,
) -> Option<u64> {
    let mut hash = XxHash3_64::new();
    hash.write_u64(sectors);
    let mut bytes = [0; BLOCK];
    for block in sampled_blocks(sectors.div_ceil(SECTORS)) {
        let first = block * SECTORS;
        if (first..first + SECTORS).all(&is_written) {
            continue;
        }
        let there = usize::try_from((sectors - first).min(SECTORS)).ok()?;
        let there = &mut bytes[..there * SECTOR];
        read(first, there).ok()?;
        for (sector, bytes) in (first..).zip(there.as_chunks_mut::<SECTOR>().0) {
            if is_written(sector) {
                bytes.fill(0);
            }
        }
        hash.write_u64(block);
        hash.write(there);
    }
    Some(hash.finish())
}

fn sampled_blocks(count: u64) -> BTreeSet<u64> {
    if count <= WHOLE {
        return (0..count).collect();
    }
    // Sample at multiples of the golden ratio, which spread evenly and do not align with regular
    // file system structures.
    let spread = (1..=SPREAD).map(|nth| nth.wrapping_mul(0x9e37_79b9_7f4a_7c15) % count);
    let ends = (0..AT_ENDS).chain(count - AT_ENDS..count);
    let partition = FIRST_PARTITION..FIRST_PARTITION + AT_ENDS;
    ends.chain(partition).chain(spread).collect()
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    fn fingerprint_image(image: &[u8], written: Range<u64>) -> Option<u64> {
        let read = |sector: u64, into: &mut [u8]| {
            let start = usize::try_from(sector).unwrap() * 512;
            into.copy_from_slice(&image[start..start + into.len()]);
            Ok(())
        };
        hash(
            image.len() as u64 / 512,
            |sector| written.contains(&sector),
            read,
        )
    }

    #[test]
    fn small_image_is_hashed_fully() {
        let image = vec![7; 3 * BLOCK + 512];
        let before = fingerprint_image(&image, 0..0).unwrap();
        for at in [0, 5000, image.len() - 1] {
            let mut other = image.clone();
            other[at] = 8;
            assert_ne!(fingerprint_image(&other, 0..0), Some(before), "{at}");
        }
        assert_ne!(fingerprint_image(&image[512..], 0..0), Some(before));
        // Changes to the base image in overwritten sectors do not affect the fingerprint.
        let mut other = image.clone();
        other[BLOCK] = 8;
        assert_eq!(
            fingerprint_image(&other, 8..16),
            fingerprint_image(&image, 8..16)
        );
        assert_eq!(
            fingerprint_image(&other, 8..9),
            fingerprint_image(&image, 8..9)
        );
        assert_ne!(
            fingerprint_image(&other, 9..16),
            fingerprint_image(&image, 9..16)
        );
    }

    #[test]
    fn large_image_hash_covers_superblocks() {
        let image = vec![7; 20 << 20];
        let before = fingerprint_image(&image, 0..0).unwrap();
        for at in [1024, 64 << 10, (1 << 20) + 1024, image.len() - 1] {
            let mut other = image.clone();
            other[at] = 8;
            assert_ne!(fingerprint_image(&other, 0..0), Some(before), "{at}");
        }
    }
}
