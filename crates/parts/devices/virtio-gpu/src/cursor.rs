//! The mouse cursor, which the GPU draws over the screen (virtio 1.3, section 5.7.6.10).

use crate::resource::Resource;

/// The image, position and hot spot of the mouse cursor, as set by the guest.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Pointer {
    pub(crate) x: i32,
    pub(crate) y: i32,
    pub(crate) hot_spot: (u32, u32),
    /// The cursor's pixels in RGBA format.
    #[cfg_attr(feature = "serde", serde(with = "serde_bytes"))]
    pub(crate) rgba: Vec<u8>,
}

impl Pointer {
    /// Width and height in pixels.
    pub const SIDE: u32 = 64;
    pub(crate) const BYTES: usize = 4 * (Self::SIDE * Self::SIDE) as usize;

    /// Creates a cursor from the pixels of a resource. Returns `None` unless the resource is 64 by
    /// 64 pixels.
    pub(crate) fn from_resource(resource: &Resource) -> Option<Self> {
        let format = resource.format();
        // Read alpha from the fourth byte in every format, because Linux declares a format without
        // alpha but stores alpha in the padding.
        let colour = |point: &[u8; 4]| {
            let [red, green, blue] = format.colours.map(|at| point[at]);
            [red, green, blue, point[format.alpha_index()]]
        };
        let is_one = resource.size() == (Self::SIDE, Self::SIDE);
        is_one.then(|| Self {
            x: 0,
            y: 0,
            hot_spot: (0, 0),
            rgba: resource
                .pixels()
                .as_chunks()
                .0
                .iter()
                .flat_map(colour)
                .collect(),
        })
    }

    /// Position of the cursor's left edge, which may be outside the screen.
    #[must_use]
    pub fn x(&self) -> i32 {
        self.x
    }

    /// Position of the cursor's top edge.
    #[must_use]
    pub fn y(&self) -> i32 {
        self.y
    }

    /// The pixel that marks the pointer's position.
    #[must_use]
    pub fn hot_spot(&self) -> (u32, u32) {
        self.hot_spot
    }

    /// Returns the cursor's RGBA pixels with premultiplied alpha, row by row from the top.
    pub fn points(&self) -> impl Iterator<Item = [u8; 4]> + '_ {
        self.rgba.as_chunks().0.iter().copied()
    }
}
