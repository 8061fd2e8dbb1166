//! Tests that the names of version 0.1.0 still work.
#![expect(deprecated, reason = "tests the deprecated names")]

use disk_image::{DiskImage, MovableImage, OtherImage};

#[test]
fn deprecated_names_still_resolve() {
    let mut image = DiskImage::from(vec![0; 512]);
    image.write(0, &[1; 512]).unwrap();
    assert_eq!(image.written().count(), 1);
    let detached = MovableImage::elsewhere(2);
    assert!(detached.moves());
    let OtherImage { found, .. } = detached.open(image).unwrap_err();
    assert_eq!(found, 1);
}

/// Checks that the old names are deprecated: `expect(deprecated)` makes Clippy fail if one of them
/// causes no warning.
#[expect(unused_imports)]
mod warnings {
    #[expect(deprecated)]
    use disk_image::OtherImage;
}
