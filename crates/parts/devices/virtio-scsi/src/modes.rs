//! Mode pages: SPC-4, 6.9 to 6.12 and 7.5, and SBC-3, 6.5. Only the write cache bit is changeable.

use disk_image::SECTOR;

use crate::cdrom::capabilities;
use crate::command::ModeSense;
use crate::config::ScsiDisk;
use crate::queries::read_capacity_data;
use crate::sense::Sense;

/// MODE SENSE: the requested pages, or their masks of changeable bits.
pub(crate) fn mode_sense(disk: &ScsiDisk, mode: ModeSense) -> Result<Vec<u8>, Sense> {
    let mut requested = Vec::new();
    for (code, mut content) in mode_pages(disk) {
        if !matches!(mode.page, ALL) && mode.page != code {
            continue;
        }
        if mode.changeable {
            for (at, byte) in content.iter_mut().enumerate() {
                *byte = changeable_bits(code, at);
            }
        }
        requested.extend([code, length_byte(content.len())]);
        requested.extend(content);
    }
    if requested.is_empty() {
        return Err(Sense::INVALID_FIELD);
    }
    let blocks = if mode.has_block_descriptor {
        let mut blocks = read_capacity_data(disk, false);
        let last = u32::from_be_bytes([blocks[0], blocks[1], blocks[2], blocks[3]]);
        blocks[..4].copy_from_slice(&last.saturating_add(1).to_be_bytes());
        blocks
    } else {
        Vec::new()
    };
    let protected = if disk.is_read_only {
        WRITE_PROTECTED
    } else {
        0
    };
    let device_flags = if disk.is_cdrom { 0 } else { protected | DPOFUA };
    let length = |header: usize| header - 1 + blocks.len() + requested.len();
    let header = if mode.is_long {
        vec![
            0,
            length_byte(length(8) - 1),
            0,
            device_flags,
            0,
            0,
            0,
            length_byte(blocks.len()),
        ]
    } else {
        vec![
            length_byte(length(4)),
            0,
            device_flags,
            length_byte(blocks.len()),
        ]
    };
    Ok([header, blocks, requested].concat())
}

/// Applies a MODE SELECT parameter list, whose pages have the format that [`mode_sense`] returns.
/// Fails without changing anything if the list changes a bit that is not changeable.
pub(crate) fn mode_select(disk: &mut ScsiDisk, is_long: bool, list: &[u8]) -> Result<(), Sense> {
    // An empty parameter list is not an error.
    if list.is_empty() {
        return Ok(());
    }
    let header = if is_long { 8 } else { 4 };
    let (header, rest) = split_parameter_list(list, header)?;
    let blocks = match *header {
        [_, _, _, length] => length.into(),
        [.., high, low] => u16::from_be_bytes([high, low]).into(),
        _ => 0,
    };
    let (blocks, mut rest) = split_parameter_list(rest, blocks)?;
    let block = SECTOR as u64 * disk.block_sectors();
    match *blocks {
        [] => {}
        // The block size cannot be changed.
        [_, _, _, _, _, a, b, c] if [0, block].contains(&read_be_u24([a, b, c])) => {}
        _ => return Err(Sense::INVALID_PARAMETER),
    }
    let mut is_cached = disk.is_cached;
    while !rest.is_empty() {
        let (start, content) = split_parameter_list(rest, 2)?;
        let (content, next) = split_parameter_list(content, start[1].into())?;
        // Ignore the PS bit, which only MODE SENSE defines.
        let code = start[0] & 0x7f;
        let mut own = mode_pages(disk).into_iter();
        let (_, now) = own
            .find(|(own, _)| *own == code)
            .ok_or(Sense::INVALID_PARAMETER)?;
        let mut bytes = content.iter().zip(&now).enumerate();
        let is_possible =
            bytes.all(|(at, (new, now))| (new ^ now) & !changeable_bits(code, at) == 0);
        if content.len() != now.len() || !is_possible {
            return Err(Sense::INVALID_PARAMETER);
        }
        if code == CACHING {
            is_cached = content[0] & WRITE_CACHE != 0;
        }
        rest = next;
    }
    disk.is_cached = is_cached;
    Ok(())
}

fn split_parameter_list(list: &[u8], at: usize) -> Result<(&[u8], &[u8]), Sense> {
    list.split_at_checked(at).ok_or(Sense::LIST_LENGTH)
}

fn read_be_u24(bytes: [u8; 3]) -> u64 {
    let bytes = bytes.iter();
    bytes.fold(0, |number, &byte| number << 8 | u64::from(byte))
}

fn length_byte(length: usize) -> u8 {
    u8::try_from(length).unwrap_or(u8::MAX)
}

/// Each page's code and contents, without its header.
fn mode_pages(disk: &ScsiDisk) -> Vec<(u8, Vec<u8>)> {
    let cache = if disk.is_cached { WRITE_CACHE } else { 0 };
    let padded = |start: &[u8], length| {
        let mut content = start.to_vec();
        content.resize(length, 0);
        content
    };
    if disk.is_cdrom {
        return vec![
            (ERROR_RECOVERY, padded(&[], 10)),
            (CAPABILITIES, capabilities()),
        ];
    }
    vec![
        (ERROR_RECOVERY, padded(&[REALLOCATES_WRITES], 10)),
        (RIGID_DISK, rigid_disk_page(disk)),
        (FLEXIBLE_DISK, flexible_disk_page(disk)),
        (CACHING, padded(&[cache], 18)),
        // The control page tells the driver that commands may be reordered.
        (CONTROL, padded(&[0, ANY_ORDER], 10)),
    ]
}

/// Which bits of a page's byte can be changed.
fn changeable_bits(page: u8, at: usize) -> u8 {
    if (page, at) == (CACHING, 0) {
        WRITE_CACHE
    } else {
        0
    }
}

/// The obsolete rigid disk geometry page, which some partitioning tools read. Its values, like
/// those of the flexible disk page, match QEMU's.
fn rigid_disk_page(disk: &ScsiDisk) -> Vec<u8> {
    let [_, cylinders @ ..] = cylinders(disk).to_be_bytes();
    let steps = 200_u16.to_be_bytes();
    let landing_zone = [0xff; 3];
    [
        &cylinders[..],
        &[HEADS],
        // The starting cylinders for write precompensation and for reduced write current, both of
        // which are past the last cylinder.
        &cylinders,
        &cylinders,
        &steps,
        &landing_zone,
        &[0; 3],
        &ROTATIONS,
        &[0; 2],
    ]
    .concat()
}

/// The flexible disk page: floppy-style geometry.
fn flexible_disk_page(disk: &ScsiDisk) -> Vec<u8> {
    let [_, _, cylinders @ ..] = cylinders(disk).to_be_bytes();
    let [_, _, sector @ ..] = u32::try_from(SECTOR).unwrap_or(0).to_be_bytes();
    let kilobits = 5000_u16.to_be_bytes();
    // Step rate, step pulse width, head settle delay and motor delays.
    let times = [0, 1, 1, 0, 1, 1, 1];
    [
        &kilobits[..],
        &[HEADS, TRACK_SECTORS],
        &sector,
        &cylinders,
        &cylinders,
        &cylinders,
        &times,
        &[0; 7],
        &ROTATIONS,
        &[0; 2],
    ]
    .concat()
}

/// The cylinder count in BIOS geometry.
fn cylinders(disk: &ScsiDisk) -> u32 {
    let cylinder = u64::from(HEADS) * u64::from(TRACK_SECTORS);
    let cylinders = (disk.sectors / cylinder).clamp(2, CYLINDERS_MAX);
    u32::try_from(cylinders).unwrap_or(0)
}

/// All pages.
const ALL: u8 = 0x3f;
const ERROR_RECOVERY: u8 = 0x01;
const RIGID_DISK: u8 = 0x04;
const FLEXIBLE_DISK: u8 = 0x05;
const CACHING: u8 = 0x08;
const CONTROL: u8 = 0x0a;
const CAPABILITIES: u8 = 0x2a;

const REALLOCATES_WRITES: u8 = 0x80;
/// WCE: the write cache is enabled.
const WRITE_CACHE: u8 = 4;
const ANY_ORDER: u8 = 0x10;
const WRITE_PROTECTED: u8 = 0x80;
/// DPOFUA: force unit access is supported.
const DPOFUA: u8 = 0x10;
const HEADS: u8 = 16;
const TRACK_SECTORS: u8 = 63;
const CYLINDERS_MAX: u64 = 16383;
/// The rotation rate in rpm.
const ROTATIONS: [u8; 2] = 5400_u16.to_be_bytes();
