//! INQUIRY data: SPC-4, 6.4 and 7.8, and SBC-3, 6.6.

use crate::config::{NAMES, ScsiDisk};
use crate::sense::Sense;

/// INQUIRY: the standard data, or a page of the vital product data.
pub(crate) fn inquiry(disk: &ScsiDisk, page: Option<u8>) -> Result<Vec<u8>, Sense> {
    let Some(page) = page else {
        let mut data = standard_inquiry_data(peripheral_device_type(disk), &disk.names);
        if disk.is_cdrom {
            data[1] = REMOVABLE;
        }
        return Ok(data);
    };
    let content = match page {
        0x00 if disk.is_cdrom => vec![0x00, 0x80, 0x83],
        0x00 => {
            let thin = if disk.is_read_only { &[][..] } else { &[0xb2] };
            [&[0x00, 0x80, 0x83, 0xb0, 0xb1], thin].concat()
        }
        0x80 => disk.serial.clone().into_bytes(),
        0x83 => device_identification_page(disk),
        0xb0 if !disk.is_cdrom => block_limits_page(disk),
        // Block device characteristics: a non-rotating medium.
        0xb1 if !disk.is_cdrom => [&[0, 1][..], &[0; 58]].concat(),
        // Thin provisioning, through UNMAP and WRITE SAME (10) and (16).
        0xb2 if !disk.is_read_only => vec![0, 0xe0, 2, 0],
        _ => return Err(Sense::INVALID_FIELD),
    };
    let length = u16::try_from(content.len()).unwrap_or(u16::MAX);
    let [high, low] = length.to_be_bytes();
    Ok([
        &[peripheral_device_type(disk), page, high, low][..],
        &content,
    ]
    .concat())
}

fn peripheral_device_type(disk: &ScsiDisk) -> u8 {
    if disk.is_cdrom { CD_ROM } else { DIRECT_ACCESS }
}

/// The INQUIRY data for a nonexistent LUN.
pub(crate) fn missing_lun_inquiry_data() -> Vec<u8> {
    standard_inquiry_data(NO_UNIT, &NAMES)
}

fn standard_inquiry_data(kind: u8, names: &[u8]) -> Vec<u8> {
    let mut data = vec![kind, 0, SPC_3, RESPONSE_FORMAT, 31, 0, 0, COMMAND_QUEUES];
    data.extend(names);
    data
}

/// Builds the contents of the device identification VPD page.
fn device_identification_page(disk: &ScsiDisk) -> Vec<u8> {
    let (kind, name) = match &disk.id {
        Some(id) => (VENDOR_SPECIFIC, id.clone().into_bytes()),
        None => {
            let name = [&disk.names[..8], b"DISK ", disk.serial.as_bytes()];
            (BY_VENDOR, name.concat())
        }
    };
    let length = u8::try_from(name.len()).unwrap_or(u8::MAX);
    // An ASCII designator associated with the logical unit.
    [&[2, kind, 0, length][..], &name].concat()
}

/// The block limits VPD page.
fn block_limits_page(disk: &ScsiDisk) -> Vec<u8> {
    let mut data = vec![0; 60];
    if disk.is_read_only {
        return data;
    }
    let mut put = |at: usize, value: u32| data[at..at + 4].copy_from_slice(&value.to_be_bytes());
    put(16, UNMAP_SECTORS_MAX);
    put(20, u32::from(UNMAP_RANGES_MAX));
    put(24, PHYSICAL_BLOCK);
    put(36, WRITE_SAME_SECTORS_MAX);
    // WSNZ: WRITE SAME with a length of zero is not supported.
    data[0] = 1;
    data
}

const DIRECT_ACCESS: u8 = 0;
const CD_ROM: u8 = 5;
const REMOVABLE: u8 = 0x80;
/// The first byte of the INQUIRY data for a nonexistent LUN: "Not capable of supporting a
/// peripheral device connected to this logical unit."
const NO_UNIT: u8 = 0x7f;
const SPC_3: u8 = 5;
const RESPONSE_FORMAT: u8 = 2;
const COMMAND_QUEUES: u8 = 2;
/// Designator types.
const VENDOR_SPECIFIC: u8 = 0;
const BY_VENDOR: u8 = 1;
/// The size of a physical block in sectors, which is reported as the optimal unmap granularity.
const PHYSICAL_BLOCK: u32 = 8;
/// Maximum sectors per UNMAP range.
pub(crate) const UNMAP_SECTORS_MAX: u32 = 1 << 16;
/// Maximum ranges per UNMAP.
pub(crate) const UNMAP_RANGES_MAX: u16 = 16;
/// Maximum sectors per WRITE SAME.
pub(crate) const WRITE_SAME_SECTORS_MAX: u32 = 1 << 16;
