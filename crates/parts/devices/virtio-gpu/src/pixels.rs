//! Rectangles, pixel formats and pictures of the screen.

use crate::cursor::Pointer;
use crate::resource::Resource;

/// A rectangle of a screen or a resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Area {
    /// Offset from the left in pixels.
    pub x: u32,
    /// Offset from the top in pixels.
    pub y: u32,
    /// Width in pixels.
    pub width: u32,
    /// Height in pixels.
    pub height: u32,
}

/// A screenshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Picture {
    width: u32,
    height: u32,
    rgb: Vec<u8>,
}

/// The pixel format of a resource: the positions of red, green and blue in the four bytes of a
/// pixel. The fourth is the opacity, if used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Format {
    pub(crate) colours: [usize; 3],
}

impl Area {
    /// Returns whether the area is non-empty and lies within a rectangle of `width` by `height`
    /// pixels.
    pub(crate) fn fits_within(self, width: u32, height: u32) -> bool {
        let fits = |start: u32, length: u32, size: u32| {
            length > 0 && start.checked_add(length).is_some_and(|end| end <= size)
        };
        fits(self.x, self.width, width) && fits(self.y, self.height, height)
    }

    /// Returns the smallest area that contains both. Neither may extend beyond `u32::MAX`.
    pub(crate) fn bounding_union(self, other: Self) -> Self {
        let (x, y) = (self.x.min(other.x), self.y.min(other.y));
        let right = (self.x + self.width).max(other.x + other.width);
        let bottom = (self.y + self.height).max(other.y + other.height);
        Self {
            x,
            y,
            width: right - x,
            height: bottom - y,
        }
    }

    /// Returns the intersection, relative to the corner of `self`.
    pub(crate) fn relative_intersection(self, other: Self) -> Option<Self> {
        let (x, y) = (self.x.max(other.x), self.y.max(other.y));
        let right = (self.x + self.width).min(other.x + other.width);
        let bottom = (self.y + self.height).min(other.y + other.height);
        (x < right && y < bottom).then(|| Self {
            x: x - self.x,
            y: y - self.y,
            width: right - x,
            height: bottom - y,
        })
    }
}

impl Format {
    /// Decodes a pixel format number (5.7.6.8), whose name lists the channels in byte order.
    pub(crate) fn from_number(number: u32) -> Option<Self> {
        let colours = match number {
            1 | 2 => [2, 1, 0],
            3 | 4 => [1, 2, 3],
            67 | 134 => [0, 1, 2],
            68 | 121 => [3, 2, 1],
            _ => return None,
        };
        Some(Self { colours })
    }

    /// Returns the index of the alpha or padding byte within a pixel.
    pub(crate) fn alpha_index(self) -> usize {
        6 - self.colours.iter().sum::<usize>()
    }
}

impl Picture {
    /// Copies an area of a resource, which must be inside it.
    pub(crate) fn copy_from_resource(resource: &Resource, area: Area) -> Self {
        let format = resource.format();
        let rows = (area.y..area.y + area.height).map(|y| resource.row(y, area.x, area.width));
        let points = rows.flat_map(|row| row.as_chunks::<4>().0);
        Self {
            width: area.width,
            height: area.height,
            rgb: points
                .flat_map(|point| format.colours.map(|at| point[at]))
                .collect(),
        }
    }

    /// Width in pixels.
    #[must_use]
    pub fn width(&self) -> u32 {
        self.width
    }

    /// Height in pixels.
    #[must_use]
    pub fn height(&self) -> u32 {
        self.height
    }

    /// Red, green and blue of each pixel, row by row from the top.
    #[must_use]
    pub fn rgb(&self) -> &[u8] {
        &self.rgb
    }

    /// Draws a pointer on the picture; parts outside the screen are clipped.
    #[must_use]
    pub fn with(mut self, pointer: &Pointer) -> Self {
        let (width, height) = (i64::from(self.width), i64::from(self.height));
        for (index, [red, green, blue, opacity]) in (0..).zip(pointer.points()) {
            let x = i64::from(pointer.x()) + index % i64::from(Pointer::SIDE);
            let y = i64::from(pointer.y()) + index / i64::from(Pointer::SIDE);
            if !(0..width).contains(&x) || !(0..height).contains(&y) {
                continue;
            }
            let at = usize::try_from((y * width + x) * 3).unwrap_or(0);
            let below = self.rgb[at..at + 3].iter_mut();
            for (below, colour) in below.zip([red, green, blue]) {
                // The cursor's colours have premultiplied alpha.
                let rest = u16::from(*below) * u16::from(255 - opacity) / 255;
                *below = colour.saturating_add(u8::try_from(rest).unwrap_or(255));
            }
        }
        self
    }
}
