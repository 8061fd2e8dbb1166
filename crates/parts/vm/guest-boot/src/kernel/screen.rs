//! A framebuffer in guest memory, described to the guest as if firmware had set it up.

use linux_loader::loader::bootparam::screen_info;
use vm_memory::{Bytes, GuestAddress, GuestMemoryError};

use super::Ram;
use super::boot_data::low_ram_bytes;
use crate::layout::MapEntry;

/// A framebuffer in guest memory, with 32 bits per pixel. No device is emulated: Linux draws into
/// it with its `efifb` driver, and the host reads the picture from guest memory.
///
/// ```
/// use guest_boot::kernel::{Screen, allocate_ram};
///
/// let (ram, screen) = (allocate_ram(64 << 20)?, Screen::new(640, 480));
/// let points = screen.read(&ram)?;
/// assert_eq!(points.len(), 3 * 640 * 480);
/// assert!(points.iter().all(|&colour| colour == 0)); // nobody has drawn yet
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Screen {
    width: u16,
    height: u16,
}

impl Screen {
    /// Creates a screen with this number of pixels. The width is limited to 16,383.
    #[must_use]
    pub fn new(width: u16, height: u16) -> Self {
        Self {
            width: width.min(u16::MAX / 4),
            height,
        }
    }

    /// Width and height in pixels.
    #[must_use]
    pub fn size(&self) -> (u16, u16) {
        (self.width, self.height)
    }

    /// Returns the picture: red, green and blue of each pixel, row by row from the top.
    ///
    /// # Errors
    ///
    /// If there is less memory than the screen needs.
    pub fn read(&self, ram: &Ram) -> Result<Vec<u8>, GuestMemoryError> {
        let start = GuestAddress(self.start(low_ram_bytes(ram)));
        let mut points = vec![0; usize::from(self.width) * usize::from(self.height) * 4];
        ram.read_slice(&mut points, start)?;
        // Convert to RGB. The framebuffer stores each pixel as blue, green, red and an unused byte.
        let colours = points
            .as_chunks::<4>()
            .0
            .iter()
            .flat_map(|point| [point[2], point[1], point[0]]);
        Ok(colours.collect())
    }

    /// Returns the framebuffer's address, at the end of `low_ram` bytes of low memory.
    pub(super) fn start(&self, low_ram: u64) -> u64 {
        low_ram.saturating_sub(self.framebuffer_bytes()) & !(PAGE - 1)
    }

    fn framebuffer_bytes(&self) -> u64 {
        4 * u64::from(self.width) * u64::from(self.height)
    }

    /// Removes the screen's memory from the usable ranges of the map.
    pub(super) fn reserve(&self, map: &mut Vec<MapEntry>, low_ram: u64) {
        let start = self.start(low_ram);
        for entry in map.iter_mut().filter(|entry| entry.usable) {
            if (entry.start..entry.start + entry.size).contains(&start) {
                entry.size = start - entry.start;
            }
        }
        map.push(MapEntry {
            start,
            size: low_ram - start,
            usable: false,
        });
        map.sort_by_key(|entry| entry.start);
    }

    /// Describes the screen for Linux's zero page.
    pub(super) fn describe(&self, low_ram: u64) -> screen_info {
        let low = |number: u64| u32::try_from(number).expect("below 4 GiB");
        screen_info {
            orig_video_isVGA: VIDEO_TYPE_EFI,
            lfb_width: self.width,
            lfb_height: self.height,
            lfb_depth: 32,
            lfb_base: low(self.start(low_ram)),
            lfb_size: low(self.framebuffer_bytes()),
            lfb_linelength: 4 * self.width,
            red_size: 8,
            red_pos: 16,
            green_size: 8,
            green_pos: 8,
            blue_size: 8,
            rsvd_size: 8,
            rsvd_pos: 24,
            ..screen_info::default()
        }
    }
}

const PAGE: u64 = 4096;
/// The video type of a framebuffer with a fixed mode (Linux, `uapi/linux/screen_info.h`).
const VIDEO_TYPE_EFI: u8 = 0x70;
