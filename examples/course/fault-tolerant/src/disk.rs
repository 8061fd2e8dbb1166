//! The guest's disk: a raw image with ext4.

use std::path::Path;

use anyhow::{Result, ensure};
use linux_guests::ext4;
use machine::devices::disk_image::{Access, BLOCK, DiskImage, Format};

/// Checks a disk, and locks it against other writers until the returned image is dropped.
pub(crate) fn open(file: &Path) -> Result<DiskImage> {
    let image = DiskImage::open(file, Access::Write)?;
    let mut begin = [0; BLOCK];
    let is_raw = image.format() == Format::Raw && image.read(0, &mut begin).is_ok();
    ensure!(
        is_raw && ext4::begins(&begin),
        "{} is not a raw image with ext4: create one with `mke2fs -t ext4 disk.img 64M`",
        file.display()
    );
    Ok(image)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_with_other_contents_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("file");
        std::fs::write(&file, [0; 8192]).unwrap();
        let rejected = open(&file).unwrap_err().to_string();
        assert!(rejected.contains("mke2fs"), "{rejected}");
    }
}
