//! Disk descriptions and the device's configuration space: virtio 1.3, 5.6.4.

/// A disk's guest-visible properties. Each disk is LUN 0 of its own target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScsiDisk {
    pub(crate) sectors: u64,
    pub(crate) is_read_only: bool,
    /// Whether this is a CD-ROM drive, with 2,048-byte blocks.
    pub(crate) is_cdrom: bool,
    /// Whether the write cache is enabled.
    pub(crate) is_cached: bool,
    pub(crate) serial: String,
    /// Vendor, product and revision.
    pub(crate) names: [u8; 28],
    pub(crate) id: Option<String>,
}

impl ScsiDisk {
    /// A writable disk of `sectors` sectors, without a serial number.
    #[must_use]
    pub fn new(sectors: u64) -> Self {
        Self {
            sectors,
            is_read_only: false,
            is_cdrom: false,
            is_cached: true,
            serial: String::new(),
            names: NAMES,
            id: None,
        }
    }

    /// Makes the disk read-only.
    #[must_use]
    pub fn read_only(self) -> Self {
        Self {
            is_read_only: true,
            ..self
        }
    }

    /// Presents the disk as a loaded CD-ROM drive (`/dev/sr0` in Linux): read-only, with 2,048-byte
    /// blocks. A trailing partial block cannot be read.
    #[must_use]
    pub fn cdrom(mut self) -> Self {
        if self.names == NAMES {
            self.names[8..16].copy_from_slice(b"CD-ROM  ");
        }
        Self {
            is_cdrom: true,
            ..self.read_only()
        }
    }

    /// Sectors per logical block.
    pub(crate) fn block_sectors(&self) -> u64 {
        if self.is_cdrom { CD_SECTORS } else { 1 }
    }

    /// Sets the serial number, which udev uses for `/dev/disk/by-id`. It is truncated to 20 bytes,
    /// and bytes other than printable ASCII become spaces.
    #[must_use]
    pub fn with_serial(self, serial: &str) -> Self {
        Self {
            serial: to_printable_ascii(serial, SERIAL_LENGTH).collect(),
            ..self
        }
    }

    /// Sets the INQUIRY vendor, product and revision, truncated to 8, 16 and 4 characters.
    #[must_use]
    pub fn with_names(mut self, vendor: &str, product: &str, revision: &str) -> Self {
        self.names = [b' '; 28];
        for (from, length, name) in [(0, 8, vendor), (8, 16, product), (24, 4, revision)] {
            let letters = to_printable_ascii(name, length).map(|letter| letter as u8);
            for (place, letter) in self.names[from..].iter_mut().zip(letters) {
                *place = letter;
            }
        }
        self
    }

    /// Sets a vendor-specific device identifier of up to 247 characters. The default combines the
    /// vendor, `DISK` and the serial number.
    #[must_use]
    pub fn with_id(self, id: &str) -> Self {
        let id = to_printable_ascii(id, ID_LENGTH).collect();
        Self {
            id: Some(id),
            ..self
        }
    }
}

/// Truncates `text`, and replaces bytes other than printable ASCII with spaces.
fn to_printable_ascii(text: &str, length: usize) -> impl Iterator<Item = char> {
    let letters = text.bytes().take(length);
    letters.map(|letter| match letter {
        b' '..=b'~' => char::from(letter),
        _ => ' ',
    })
}

/// The field sizes that the driver can configure (virtio 1.3, 5.6.4).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FieldSizes {
    /// `cdb_size`: the size of a request's CDB field.
    pub(crate) command: u8,
    /// `sense_size`: the size of a response's sense buffer.
    pub(crate) sense: u8,
}

impl Default for FieldSizes {
    fn default() -> Self {
        Self {
            command: 32,
            sense: 96,
        }
    }
}

/// `struct virtio_scsi_config`.
pub(crate) fn encode(targets: usize, lengths: FieldSizes) -> [u8; CONFIG_LENGTH] {
    let last_target = u16::try_from(targets.saturating_sub(1)).unwrap_or(u16::MAX);
    let fields = [
        1,
        SEGMENTS_MAX,
        SECTORS_MAX,
        COMMANDS_MAX,
        EVENT_LENGTH,
        lengths.sense.into(),
        lengths.command.into(),
        // `max_channel` (0) and `max_target`.
        u32::from(last_target) << 16,
        // `max_lun`.
        0,
    ];
    let mut bytes = [0; CONFIG_LENGTH];
    for (field, value) in bytes.as_chunks_mut().0.iter_mut().zip(fields) {
        *field = value.to_le_bytes();
    }
    bytes
}

/// Sectors per CD-ROM block.
pub(crate) const CD_SECTORS: u64 = 4;
/// The size of the configuration space in bytes.
pub(crate) const CONFIG_LENGTH: usize = 36;
/// The offset of `sense_size`, which `cdb_size` follows.
pub(crate) const SENSE_SIZE: u64 = 20;
/// The queue size: the maximum data segments plus the request and response headers.
pub(crate) const QUEUE_SIZE: u16 = 256;
const SEGMENTS_MAX: u32 = 254;
/// Maximum sectors per transfer.
const SECTORS_MAX: u32 = 0xffff;
/// Maximum outstanding commands per LUN.
const COMMANDS_MAX: u32 = 128;
const EVENT_LENGTH: u32 = 16;
const SERIAL_LENGTH: usize = 20;
const ID_LENGTH: usize = 247;
pub(crate) const NAMES: [u8; 28] = *b"SOFTMETLDISK            0.1 ";
