//! Validates a qcow2 header before `imago` opens the image, because `imago` omits some checks and
//! may write to an image before rejecting it. The fields are described in QEMU's
//! `docs/interop/qcow2.rst`, "Header".

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// The header fields that matter before the image is opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) version: u64,
    /// The base-2 logarithm of the cluster size in bytes.
    pub(crate) cluster_bits: u64,
    pub(crate) l1_entries: u64,
    pub(crate) l1_table: u64,
    pub(crate) refcount_table: u64,
    pub(crate) refcount_table_clusters: u64,
    /// The base-2 logarithm of the refcount width in bits.
    pub(crate) refcount_order: u64,
    /// The autoclear feature bits, such as the bit that marks bitmaps as consistent. Before writing
    /// to the image, a program must clear the bits of features that it does not maintain.
    pub(crate) autoclear: u64,
    /// The format of the backing file, if recorded.
    pub(crate) backing_format: Option<String>,
    encryption: u64,
    incompatible: u64,
}

impl Header {
    /// Reads the header, and rejects images that would be misinterpreted.
    pub(crate) fn read(file: &File) -> io::Result<Self> {
        let read_u32 = |at| read_be::<4>(file, at);
        let read_u64 = |at| read_be::<8>(file, at);
        let version = read_u32(4)?;
        let mut header = Self {
            version,
            cluster_bits: read_u32(20)?,
            encryption: read_u32(32)?,
            l1_entries: read_u32(36)?,
            l1_table: read_u64(40)?,
            refcount_table: read_u64(48)?,
            refcount_table_clusters: read_u32(56)?,
            // Version 2 uses 16-bit refcounts and has no feature bits.
            refcount_order: 4,
            ..Self::default()
        };
        let mut extensions = V2_LENGTH;
        if version > 2 {
            header.incompatible = read_u64(72)?;
            header.autoclear = read_u64(AUTOCLEAR_OFFSET)?;
            header.refcount_order = read_u32(96)?;
            extensions = read_u32(100)?;
        }
        // The header extensions end where the backing file's name begins.
        let end = match read_u64(8)? {
            0 => u64::MAX,
            name => name,
        };
        header.backing_format = read_extension(file, extensions, end, BACKING_FORMAT);
        header.check_supported()?;
        Ok(header)
    }

    fn check_supported(&self) -> io::Result<()> {
        if self.encryption != 0 {
            return Err(unsupported(
                "it is encrypted: make a plain copy (qemu-img convert)",
            ));
        }
        // An external data file is the only incompatible feature that is supported.
        let reason = match self.incompatible & !EXTERNAL_DATA {
            0 => return Ok(()),
            bits if bits & CORRUPT != 0 => {
                "it is marked as damaged: repair it (qemu-img check -r all)"
            }
            bits if bits & DIRTY != 0 => {
                "the last program that wrote it did not close it: repair it (qemu-img check -r all)"
            }
            COMPRESSION => {
                "it is compressed by another method than zlib: convert it (qemu-img convert -O qcow2)"
            }
            EXTENDED_L2 => {
                "it has subclusters (extended L2 entries): convert it (qemu-img convert -O qcow2)"
            }
            _ => "it has features that are not known here: convert it (qemu-img convert -O qcow2)",
        };
        Err(unsupported(reason))
    }

    /// Returns whether the external data file must be usable as a raw image (`data_file_raw`).
    pub(crate) fn has_raw_data_file(&self) -> bool {
        self.incompatible & EXTERNAL_DATA != 0 && self.autoclear & RAW_EXTERNAL_DATA != 0
    }

    /// Sets the raw external data bit again if the image had it. `imago` clears all autoclear bits
    /// when it opens an image for writing, but this crate maintains that feature.
    pub(crate) fn restore_raw_data_bit(&self, file: &File) -> io::Result<()> {
        if !self.has_raw_data_file() {
            return Ok(());
        }
        let bits = read_be::<8>(file, AUTOCLEAR_OFFSET)? | RAW_EXTERNAL_DATA;
        file.write_all_at(&bits.to_be_bytes(), AUTOCLEAR_OFFSET)
    }

    pub(crate) fn cluster_size(&self) -> io::Result<u64> {
        let size = u32::try_from(self.cluster_bits).ok();
        let size = size.filter(|bits| (9..=21).contains(bits));
        size.map(|bits| 1 << bits)
            .ok_or_else(|| io::ErrorKind::InvalidData.into())
    }
}

fn unsupported(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, reason)
}

/// Searches the file range `at..end` for a header extension of the given type, and returns its data
/// as text. Each extension consists of a type, a length, and data padded to a multiple of 8 bytes.
fn read_extension(file: &File, mut at: u64, end: u64, extension_type: u64) -> Option<String> {
    for _ in 0..EXTENSIONS_MAX {
        if at.checked_add(8)? > end {
            return None;
        }
        let (kind, length) = (
            read_be::<4>(file, at).ok()?,
            read_be::<4>(file, at + 4).ok()?,
        );
        // Type 0 ends the list of extensions.
        if kind == 0 {
            return None;
        }
        if kind == extension_type {
            let mut text = vec![0; usize::try_from(length.min(NAME_MAX)).ok()?];
            file.read_exact_at(&mut text, at + 8).ok()?;
            return String::from_utf8(text).ok();
        }
        at += 8 + length.next_multiple_of(8);
    }
    None
}

/// Reads a big-endian number of `N` bytes.
pub(crate) fn read_be<const N: usize>(file: &File, at: u64) -> io::Result<u64> {
    let mut bytes = [0; N];
    file.read_exact_at(&mut bytes, at)?;
    Ok(bytes
        .iter()
        .fold(0, |sum, byte| sum << 8 | u64::from(*byte)))
}

/// Length of a version 2 header in bytes.
const V2_LENGTH: u64 = 72;
/// The type of the header extension that names the backing file's format.
const BACKING_FORMAT: u64 = 0xe279_2aca;
/// Maximum number of header extensions to read. The format defines only five types.
const EXTENSIONS_MAX: u32 = 64;
/// Maximum length of a format's name in bytes.
const NAME_MAX: u64 = 64;

/// Byte offset of the autoclear feature bits in a version 3 header.
const AUTOCLEAR_OFFSET: u64 = 88;
/// The autoclear feature that QEMU calls `data_file_raw`.
const RAW_EXTERNAL_DATA: u64 = 1 << 1;

// Incompatible features.
const DIRTY: u64 = 1 << 0;
const CORRUPT: u64 = 1 << 1;
const EXTERNAL_DATA: u64 = 1 << 2;
const COMPRESSION: u64 = 1 << 3;
const EXTENDED_L2: u64 = 1 << 4;
