//! Detects a file's format from its first bytes.

use std::fmt;

/// Supported formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Format {
    /// The sectors of the disk, without metadata.
    Raw,
    /// QEMU's format, versions 2 and 3.
    Qcow2,
}

/// Formats that are detected but not supported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ForeignFormat {
    /// A qcow2 image, if this crate was built without the `qcow2` feature.
    Qcow2,
    /// QEMU's first format, version 1.
    Qcow,
    /// QEMU's enhanced format.
    Qed,
    /// `VMware`'s format.
    Vmdk,
    /// `VirtualBox`'s format.
    Vdi,
    /// Hyper-V's format.
    Vhdx,
    /// Virtual PC's format, the dynamic variant.
    Vhd,
    /// Parallels' format.
    Parallels,
    /// Compressed with gzip.
    Gzip,
    /// Compressed with XZ.
    Xz,
    /// Compressed with zstd.
    Zstd,
    /// Compressed with bzip2.
    Bzip2,
    /// A zip archive.
    Zip,
    /// A 7z archive.
    SevenZip,
}

/// The result of detecting a format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProbedFormat {
    Supported(Format),
    Foreign(ForeignFormat),
}

impl ProbedFormat {
    /// Detects the format from `header`, which holds up to one sector from the start of the file.
    /// An unrecognized file is treated as raw.
    pub(crate) fn probe(header: &[u8]) -> Self {
        if let Some([0, 0, 0, version]) = header.strip_prefix(QCOW_MAGIC).and_then(|h| h.get(..4)) {
            return match version {
                1 => Self::Foreign(ForeignFormat::Qcow),
                _ if cfg!(feature = "qcow2") => Self::Supported(Format::Qcow2),
                _ => Self::Foreign(ForeignFormat::Qcow2),
            };
        }
        let found = MAGICS.iter().find(|(at, magic, _)| {
            let rest = header.get(*at..).unwrap_or_default();
            rest.starts_with(magic)
        });
        found.map_or(Self::Supported(Format::Raw), |(_, _, format)| {
            Self::Foreign(*format)
        })
    }
}

impl ForeignFormat {
    /// Returns advice on how to make a file of this format usable.
    pub(crate) fn remedy(self) -> &'static str {
        match self {
            Self::Gzip | Self::Xz | Self::Zstd | Self::Bzip2 => {
                "decompress it, or say that it is raw"
            }
            Self::Zip | Self::SevenZip => "unpack the disk image in it, or say that it is raw",
            _ => "convert it (qemu-img convert -O raw), or say that it is raw",
        }
    }
}

impl fmt::Display for ForeignFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Qcow2 => "a qcow2 disk image",
            Self::Qcow => "a qcow disk image of version 1",
            Self::Qed => "a QED disk image",
            Self::Vmdk => "a VMDK disk image",
            Self::Vdi => "a VDI disk image",
            Self::Vhdx => "a VHDX disk image",
            Self::Vhd => "a VHD disk image",
            Self::Parallels => "a Parallels disk image",
            Self::Gzip => "compressed with gzip",
            Self::Xz => "compressed with xz",
            Self::Zstd => "compressed with zstd",
            Self::Bzip2 => "compressed with bzip2",
            Self::Zip => "a zip archive",
            Self::SevenZip => "a 7z archive",
        })
    }
}

/// The magic number of qcow and qcow2 images. In the header, it is followed by the version.
pub(crate) const QCOW_MAGIC: &[u8] = b"QFI\xfb";

/// The `(offset, magic number, format)` of each unsupported format. The tar format is deliberately
/// omitted, because a tar archive may be attached as a raw disk to pass files to a guest.
const MAGICS: [(usize, &[u8], ForeignFormat); 15] = [
    (0, b"QED\0", ForeignFormat::Qed),
    (0, b"KDMV", ForeignFormat::Vmdk),
    (0, b"COWD", ForeignFormat::Vmdk),
    (0, b"# Disk DescriptorFile", ForeignFormat::Vmdk),
    (0x40, b"\x7f\x10\xda\xbe", ForeignFormat::Vdi),
    (0, b"vhdxfile", ForeignFormat::Vhdx),
    (0, b"conectix", ForeignFormat::Vhd),
    (0, b"WithoutFreeSpace", ForeignFormat::Parallels),
    (0, b"WithouFreSpacExt", ForeignFormat::Parallels),
    (0, b"\x1f\x8b\x08", ForeignFormat::Gzip),
    (0, b"\xfd7zXZ\0", ForeignFormat::Xz),
    (0, b"\x28\xb5\x2f\xfd", ForeignFormat::Zstd),
    (0, b"BZh", ForeignFormat::Bzip2),
    (0, b"PK\x03\x04", ForeignFormat::Zip),
    (0, b"7z\xbc\xaf\x27\x1c", ForeignFormat::SevenZip),
];
