//! Commands that only CD-ROM drives have: MMC-6, chapter 6.

use crate::config::{CD_SECTORS, ScsiDisk};
use crate::sense::Sense;

/// An MMC query about the disc or the drive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MmcQuery {
    /// READ TOC/PMA/ATIP, starting at `track`.
    ReadToc {
        /// Report addresses as minutes, seconds and frames instead of LBAs.
        is_msf: bool,
        format: u8,
        track: u8,
    },
    /// GET EVENT STATUS NOTIFICATION for the given event classes.
    Events {
        /// The command must complete without waiting for an event.
        is_polled: bool,
        classes: u8,
    },
    /// GET CONFIGURATION for feature `first` and, unless `only_one`, later ones.
    Features { only_one: bool, first: u16 },
}

/// Builds the data-in payload for a query.
pub(crate) fn query_data(disk: &ScsiDisk, query: MmcQuery) -> Result<Vec<u8>, Sense> {
    match query {
        _ if !disk.is_cdrom => Err(Sense::UNKNOWN_COMMAND),
        MmcQuery::ReadToc {
            is_msf,
            format: 0,
            track: track @ (0 | 1 | LEAD_OUT),
        } => {
            let end = u32::try_from(disk.sectors / CD_SECTORS).unwrap_or(u32::MAX);
            let tracks = [(1, 0), (LEAD_OUT, end)].into_iter();
            let tracks = tracks.filter(|(number, _)| *number >= track);
            let tracks = tracks.flat_map(|(number, at)| {
                let at = if is_msf {
                    lba_to_msf(at)
                } else {
                    at.to_be_bytes()
                };
                [&[0, DATA_TRACK, number, 0][..], &at].concat()
            });
            let tracks: Vec<_> = tracks.collect();
            let length = u8::try_from(tracks.len() + 2).unwrap_or(u8::MAX);
            Ok([&[0, length, 1, 1][..], &tracks].concat())
        }
        // Format 1 (session information) reports the first track of the last session.
        MmcQuery::ReadToc {
            is_msf, format: 1, ..
        } => {
            let at = if is_msf { lba_to_msf(0) } else { [0; 4] };
            Ok([&[0, 10, 1, 1, 0, DATA_TRACK, 1, 0][..], &at].concat())
        }
        MmcQuery::ReadToc { .. }
        | MmcQuery::Events {
            is_polled: false, ..
        } => Err(Sense::INVALID_FIELD),
        MmcQuery::Events { classes, .. } if classes & MEDIA_EVENTS == 0 => {
            Ok(vec![0, 2, NO_EVENT, MEDIA_EVENTS])
        }
        // There is no event, and a disc is in the drive.
        MmcQuery::Events { .. } => Ok(vec![0, 6, MEDIA, MEDIA_EVENTS, 0, DISC_PRESENT, 0, 0]),
        MmcQuery::Features { only_one, first } => Ok(get_configuration_data(disk, only_one, first)),
    }
}

/// Lists the CD and DVD profiles. The image's size selects the current one.
fn get_configuration_data(disk: &ScsiDisk, only_one: bool, first: u16) -> Vec<u8> {
    let is_dvd = disk.sectors > CD_SECTORS_MAX;
    let current = if is_dvd { DVD_ROM } else { CD_ROM };
    let mut data = vec![0, 0, 0, 4, 0, 0, 0, current];
    if first == 0 {
        // Feature 0 is the mandatory profile list.
        data.extend([0, 0, 3, 8]);
        data.extend([
            0,
            DVD_ROM,
            u8::from(is_dvd),
            0,
            0,
            CD_ROM,
            u8::from(!is_dvd),
            0,
        ]);
    }
    if first <= REMOVABLE_MEDIUM && !(only_one && first < REMOVABLE_MEDIUM) {
        data.extend([0, 3, 3, 4, TRAY, 0, 0, 0]);
    }
    data[3] = u8::try_from(data.len() - 4).unwrap_or(u8::MAX);
    data
}

/// Converts an LBA to MSF: 75 frames per second, with LBA 0 at 2 s.
fn lba_to_msf(block: u32) -> [u8; 4] {
    let frames = block.saturating_add(150);
    let part = |number: u32| u8::try_from(number).unwrap_or(u8::MAX);
    [
        0,
        part(frames / 75 / 60),
        part(frames / 75 % 60),
        part(frames % 75),
    ]
}

/// The capabilities mode page: a 50x drive that reads all disc types and has a lockable tray.
pub(crate) fn capabilities() -> Vec<u8> {
    let [high, low] = (50 * 176_u16).to_be_bytes();
    let mut content = vec![0x3b, 0, 0x70, 0, TRAY, 0, high, low, 0, 0, 0, 0, high, low];
    content.resize(20, 0);
    content
}

/// "Lead-out area", after the last track.
const LEAD_OUT: u8 = 0xaa;
/// The ADR/CONTROL byte of a data track.
const DATA_TRACK: u8 = 0x14;
/// The media event class, as a number and as a mask.
const MEDIA: u8 = 4;
const MEDIA_EVENTS: u8 = 1 << MEDIA;
const NO_EVENT: u8 = 0x80;
const DISC_PRESENT: u8 = 2;
/// MMC profile numbers.
const CD_ROM: u8 = 0x08;
const DVD_ROM: u8 = 0x10;
const REMOVABLE_MEDIUM: u16 = 3;
/// An ejectable, lockable tray.
const TRAY: u8 = 0x29;
/// The capacity of an 80-minute CD.
const CD_SECTORS_MAX: u64 = 80 * 60 * 75 * CD_SECTORS;
