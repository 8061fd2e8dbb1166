//! Emulated PCI capabilities of an assigned device: MSI, MSI-X and vendor-specific.

use pci_config::{ConfigSpace, Msi, MsiMessage, MsixTable};

use super::AssignError;

/// Mirrors the device's MSI capability, if it has one.
pub(super) fn add_msi(
    space: &mut ConfigSpace,
    bytes: &[u8; 256],
) -> Result<Option<(Msi, u16)>, AssignError> {
    let Some(at) = find(bytes, MSI) else {
        return Ok(None);
    };
    let capable = u32::from(bytes[at + 2] >> 1 & 7).min(5);
    let vectors = 1u8 << capable;
    match Msi::add(space, vectors) {
        Ok(msi) => Ok(Some((msi, vectors.into()))),
        Err(_) => Err(AssignError::Messages),
    }
}

/// The location of a device's MSI-X table and PBA.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MsixLayout {
    vectors: u16,
    bar: u8,
    table: u32,
    pending: u32,
}

impl MsixLayout {
    pub(super) fn find(bytes: &[u8; 256]) -> Result<Option<Self>, AssignError> {
        let Some(at) = find(bytes, MSIX) else {
            return Ok(None);
        };
        let word = |at: usize| {
            let word = [bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]];
            u32::from_le_bytes(word)
        };
        let (table, pending) = (word(at + 4), word(at + 8));
        if table & BAR != pending & BAR {
            return Err(AssignError::Messages);
        }
        let control = u16::from_le_bytes([bytes[at + 2], bytes[at + 3]]);
        Ok(Some(Self {
            vectors: (control & 0x7ff) + 1,
            bar: bytes[at + 4] & 7,
            table: table & !BAR,
            pending: pending & !BAR,
        }))
    }
}

/// An emulated MSI-X table that hides the device's own.
#[derive(Debug)]
pub(super) struct EmulatedMsix {
    place: MsixLayout,
    table: MsixTable,
}

impl EmulatedMsix {
    pub(super) fn add(space: &mut ConfigSpace, place: MsixLayout) -> Result<Self, AssignError> {
        let MsixLayout {
            vectors,
            bar,
            table,
            pending,
        } = place;
        match MsixTable::add(space, vectors, bar, table, pending) {
            Ok(table) => Ok(Self { place, table }),
            Err(_) => Err(AssignError::Messages),
        }
    }

    pub(super) fn vectors(&self) -> u16 {
        self.place.vectors
    }

    pub(super) fn is_enabled(&self, space: &ConfigSpace) -> bool {
        self.table.is_enabled(space)
    }

    pub(super) fn raise(&mut self, space: &ConfigSpace, vector: u16) -> Option<MsiMessage> {
        (vector < self.place.vectors)
            .then(|| self.table.raise(space, vector))
            .flatten()
    }

    pub(super) fn next_unmasked(&mut self, space: &ConfigSpace) -> Option<MsiMessage> {
        self.table.next_unmasked(space)
    }

    /// Handles a read of the table or PBA. Returns `false` for other offsets.
    pub(super) fn read(&self, bar: usize, offset: u64, data: &mut [u8]) -> bool {
        match self.locate_in_table_or_pba(bar, offset) {
            Some(Part::Table(offset)) => self.table.read_table(offset, data),
            Some(Part::Pending(offset)) => self.table.read_pending(offset, data),
            None => return false,
        }
        true
    }

    /// Handles a write to the table or the read-only PBA. Returns `false` for other offsets.
    pub(super) fn write(&mut self, bar: usize, offset: u64, data: &[u8]) -> bool {
        match self.locate_in_table_or_pba(bar, offset) {
            Some(Part::Table(offset)) => self.table.write_table(offset, data),
            Some(Part::Pending(_)) => {}
            None => return false,
        }
        true
    }

    fn locate_in_table_or_pba(&self, bar: usize, offset: u64) -> Option<Part> {
        let MsixLayout {
            vectors,
            bar: own,
            table,
            pending,
        } = self.place;
        let within = |start: u32, length: u64| {
            let offset = offset.checked_sub(start.into())?;
            (bar == usize::from(own) && offset < length).then_some(offset)
        };
        let vectors = u64::from(vectors);
        let table = within(table, vectors * 16).map(Part::Table);
        table.or_else(|| within(pending, vectors.div_ceil(64) * 8).map(Part::Pending))
    }
}

enum Part {
    Table(u64),
    Pending(u64),
}

/// Adds read-only copies of the vendor-specific capabilities, through which virtio drivers locate
/// their registers. Skips those that do not fit.
pub(super) fn add_vendor_capabilities(space: &mut ConfigSpace, bytes: &[u8; 256]) {
    for at in capability_offsets(bytes).filter(|&at| bytes[at] == VENDOR_SPECIFIC) {
        let length = usize::from(bytes[at + 2]);
        if let Some(contents) = bytes.get(at + 2..at + length) {
            let read_only = vec![0; contents.len()];
            let _ = space.add_capability(VENDOR_SPECIFIC, contents, &read_only);
        }
    }
}

/// The offset of capability `id`, if it lies entirely within configuration space.
fn find(bytes: &[u8; 256], id: u8) -> Option<usize> {
    capability_offsets(bytes).find(|&at| bytes[at] == id && at + 12 <= bytes.len())
}

/// The offsets of all capabilities. The walk is bounded in case the list has a cycle.
fn capability_offsets(bytes: &[u8; 256]) -> impl Iterator<Item = usize> {
    let has_list = bytes[STATUS] & HAS_LIST != 0;
    let link = |at: usize| {
        let next = usize::from(bytes[at] & !3);
        (next >= 0x40).then_some(next)
    };
    let first = has_list.then(|| link(LIST)).flatten();
    std::iter::successors(first, move |&at| link(at + 1)).take(LONGEST_LIST)
}

const STATUS: usize = 6;
const HAS_LIST: u8 = 1 << 4;
const LIST: usize = 0x34;
const LONGEST_LIST: usize = 48;
const MSI: u8 = 0x05;
const VENDOR_SPECIFIC: u8 = 0x09;
const MSIX: u8 = 0x11;
const BAR: u32 = 7;

#[cfg(test)]
mod tests {
    use super::*;

    fn with_list(capabilities: &[(usize, &[u8])]) -> [u8; 256] {
        let mut bytes = [0; 256];
        bytes[STATUS] = HAS_LIST;
        bytes[LIST] = u8::try_from(capabilities[0].0).unwrap();
        for (at, contents) in capabilities {
            bytes[*at..at + contents.len()].copy_from_slice(contents);
        }
        bytes
    }

    #[test]
    fn msix_is_found_after_other_capabilities() {
        let msix = [0x11, 0, 3, 0x80, 4, 0x20, 0, 0, 4, 0x30, 0, 0];
        let bytes = with_list(&[(0x40, &[1, 0x50]), (0x50, &msix)]);
        let place = MsixLayout {
            vectors: 4,
            bar: 4,
            table: 0x2000,
            pending: 0x3000,
        };
        assert_eq!(MsixLayout::find(&bytes).unwrap(), Some(place));
    }

    #[test]
    fn malformed_capability_list_terminates() {
        let circle = with_list(&[(0x40, &[1, 0x44]), (0x44, &[1, 0x40])]);
        assert_eq!(find(&circle, MSI), None);
        let log = with_list(&[(0x40, &[1, 0xf8]), (0xf8, &[0x05, 0])]);
        assert_eq!(find(&log, MSI), None);
        let header = with_list(&[(0x40, &[1, 0x10])]);
        assert_eq!(find(&header, MSI), None);
    }

    #[test]
    fn vendor_capabilities_are_copied_if_in_bounds() {
        let bytes = with_list(&[
            (0x40, &[9, 0x50, 8, 1, 4, 0, 7, 7]),
            (0x50, &[1, 0xfc]),
            (0xfc, &[9, 0, 200, 0]),
        ]);
        let mut space = ConfigSpace::new(pci_config::Header::default());
        add_vendor_capabilities(&mut space, &bytes);
        assert_eq!(
            (space.u32(0x40), space.u32(0x44)),
            (0x0108_0009, 0x0707_0004)
        );
        assert_eq!(space.u32(0x48), 0);
    }

    #[test]
    fn msix_table_and_pba_must_share_bar() {
        let msix = [0x11, 0, 3, 0, 4, 0, 0, 0, 2, 0, 0, 0];
        MsixLayout::find(&with_list(&[(0x40, &msix)])).unwrap_err();
    }
}
