//! Builds the data for query commands: SPC-4, chapters 6 and 7, and SBC-3, chapters 5 and 6.

use disk_image::SECTOR;

use crate::cdrom;
use crate::command::Query;
use crate::config::ScsiDisk;
use crate::inquiry::inquiry;
use crate::modes;
use crate::sense::Sense;

/// Builds the data-in payload for a query.
pub(crate) fn query_data(disk: &ScsiDisk, query: Query) -> Result<Vec<u8>, Sense> {
    Ok(match query {
        Query::Sense => Sense::NONE.to_bytes().to_vec(),
        Query::Inquiry(page) => inquiry(disk, page)?,
        Query::ModeSense(mode) => modes::mode_sense(disk, mode)?,
        Query::Capacity { is_long } => read_capacity_data(disk, is_long),
        Query::ReportLuns { well_known } => report_luns(well_known),
        Query::MmcQuery(query) => cdrom::query_data(disk, query)?,
    })
}

/// REPORT LUNS: LUN 0, and no well-known LUNs.
pub(crate) fn report_luns(well_known: bool) -> Vec<u8> {
    if well_known {
        return vec![0; 8];
    }
    [&[0, 0, 0, 8][..], &[0; 12]].concat()
}

pub(crate) fn read_capacity_data(disk: &ScsiDisk, is_long: bool) -> Vec<u8> {
    let sectors = disk.block_sectors();
    let last = (disk.sectors / sectors).saturating_sub(1);
    let block = u32::try_from(SECTOR as u64 * sectors).unwrap_or(u32::MAX);
    let block = block.to_be_bytes();
    if !is_long {
        // A saturated LBA tells the driver to use READ CAPACITY (16).
        let last = u32::try_from(last).unwrap_or(u32::MAX);
        return [last.to_be_bytes(), block].concat();
    }
    let mut data = [&last.to_be_bytes()[..], &block, &[0; 20]].concat();
    data[13] = if disk.is_cdrom {
        0
    } else {
        PHYSICAL_BLOCK_EXPONENT
    };
    data[14] = if disk.is_read_only { 0 } else { THIN };
    data
}

/// Log2 of the sectors per 4 KiB physical block.
const PHYSICAL_BLOCK_EXPONENT: u8 = 3;
/// Logical block provisioning management is enabled.
const THIN: u8 = 0x80;
