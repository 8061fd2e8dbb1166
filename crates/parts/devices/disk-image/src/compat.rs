//! Deprecated names from version 0.1.0.

use crate::{Block, DiskImage, MovableImage};

#[deprecated(since = "0.1.1", note = "use `ImageMismatch`")]
#[doc(hidden)]
pub type OtherImage = crate::ImageMismatch;

impl DiskImage {
    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "use `overlay_blocks`")]
    pub fn written(&self) -> impl Iterator<Item = (u64, &Block)> {
        self.overlay_blocks()
    }
}

impl MovableImage {
    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "use `detached`")]
    pub fn elsewhere(sectors: u64) -> Self {
        Self::detached(sectors)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "use `is_migratable`")]
    pub fn moves(&self) -> bool {
        self.is_migratable()
    }
}
