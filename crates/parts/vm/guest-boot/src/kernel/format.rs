//! Detects the actual format of a file that was wrongly given as a kernel, firmware or a raw disk.

use std::fmt;

use checked_unpack::Compression;

use object::{LittleEndian, elf, read::elf::FileHeader};

use super::{u32_at, u64_at};

/// A file format that may be mistaken for something bootable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Format {
    /// Compressed with gzip.
    Gzip,
    /// Compressed with XZ.
    Xz,
    /// Compressed with zstd.
    Zstd,
    /// Compressed with bzip2.
    Bzip2,
    /// A disk image of QEMU.
    Qcow2,
    /// A disk image of QEMU, in a format older than qcow2.
    Qed,
    /// A disk image of `VMware`.
    Vmdk,
    /// A disk image of `VirtualBox`.
    Vdi,
    /// A disk image of Hyper-V.
    Vhdx,
    /// A dynamic disk image of Virtual PC.
    Vhd,
    /// Firmware volumes of UEFI, such as OVMF.
    UefiFirmware,
    /// A program for UEFI or Windows.
    UefiProgram,
    /// An ELF image with only a Multiboot 2 header.
    Multiboot2,
    /// An ELF program for an operating system.
    Program,
    /// An ELF image for a processor other than x86.
    ForeignElf,
}

impl Format {
    /// Returns the format of `bytes`, if it is recognized.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Option<Self> {
        if bytes.starts_with(b"\x7fELF") {
            return Self::detect_unbootable_elf(bytes);
        }
        Self::compression(bytes)
            .or_else(|| Self::disk_image(bytes))
            .or_else(|| Self::detect_uefi(bytes))
    }

    /// Returns the compression format of a whole file.
    #[must_use]
    pub fn compression(bytes: &[u8]) -> Option<Self> {
        match Compression::of_contents(bytes) {
            Some(Compression::Gzip) => Some(Self::Gzip),
            Some(Compression::Xz) => Some(Self::Xz),
            Some(Compression::Zstd) => Some(Self::Zstd),
            None => bytes.starts_with(b"BZh").then_some(Self::Bzip2),
        }
    }

    /// Returns the format of a virtual disk, unless it is raw. The first
    /// [`DISK_HEADER`](Self::DISK_HEADER) bytes are enough.
    #[must_use]
    pub fn disk_image(bytes: &[u8]) -> Option<Self> {
        let magics: [(&[u8], Self); 6] = [
            (b"QFI\xfb", Self::Qcow2),
            (b"QED\0", Self::Qed),
            (b"KDMV", Self::Vmdk),
            (b"# Disk DescriptorFile", Self::Vmdk),
            (b"vhdxfile", Self::Vhdx),
            (b"conectix", Self::Vhd),
        ];
        let is_vdi = u32_at(bytes, 0x40) == Some(0xbeda_107f);
        starts_with_one_of(bytes, &magics).or_else(|| is_vdi.then_some(Self::Vdi))
    }

    /// Number of bytes that are needed to detect a disk image.
    pub const DISK_HEADER: usize = 512;

    fn detect_uefi(bytes: &[u8]) -> Option<Self> {
        // Look for the signature of a firmware volume header (UEFI PI 1.7, volume 3, 3.2.1.1) in
        // every page, because the first volume need not be at the start of the file.
        let volume = |at: usize| bytes.get(at + 0x28..at + 0x2c) == Some(b"_FVH");
        if (0..bytes.len()).step_by(4096).any(volume) {
            return Some(Self::UefiFirmware);
        }
        let header = usize::try_from(u32_at(bytes, 0x3c)?).ok()?;
        let is_program = bytes.starts_with(b"MZ")
            && bytes.get(header..header.checked_add(4)?) == Some(b"PE\0\0");
        is_program.then_some(Self::UefiProgram)
    }

    fn detect_unbootable_elf(bytes: &[u8]) -> Option<Self> {
        let is_dynamic = match bytes.get(..6)? {
            b"\x7fELF\x01\x01" => has_interpreter::<elf::FileHeader32<LittleEndian>>(bytes),
            b"\x7fELF\x02\x01" => has_interpreter::<elf::FileHeader64<LittleEndian>>(bytes),
            [0x7f, b'E', b'L', b'F', ..] => return Some(Self::ForeignElf),
            _ => return None,
        };
        let machine = super::u16_at(bytes, 18)?;
        if !matches!(elf::Machine(machine), elf::EM_386 | elf::EM_X86_64) {
            return Some(Self::ForeignElf);
        }
        if is_dynamic {
            return Some(Self::Program);
        }
        is_multiboot_2(bytes).then_some(Self::Multiboot2)
    }
}

fn starts_with_one_of(bytes: &[u8], magics: &[(&[u8], Format)]) -> Option<Format> {
    let found = magics.iter().find(|(magic, _)| bytes.starts_with(magic));
    found.map(|&(_, format)| format)
}

/// Returns whether the image requests a program interpreter, like programs for an operating system.
fn has_interpreter<H: FileHeader<Endian = LittleEndian>>(bytes: &[u8]) -> bool {
    use object::read::elf::ProgramHeader;
    let headers = H::parse(bytes).and_then(|header| header.program_headers(LittleEndian, bytes));
    let mut headers = headers.unwrap_or_default().iter();
    headers.any(|header| header.p_type(LittleEndian) == elf::PT_INTERP)
}

/// Returns whether the image has a Multiboot 2 header. The header must be 8-byte aligned and lie
/// within the first 32768 bytes, and its magic, architecture, length and checksum must add up to 0
/// (Multiboot2 Specification 2.0, 3.1.1).
fn is_multiboot_2(bytes: &[u8]) -> bool {
    let searched = bytes.len().min(32 << 10);
    (0..searched).step_by(8).any(|at| {
        let (Some(first), Some(second)) = (u64_at(bytes, at), u64_at(bytes, at + 8)) else {
            return false;
        };
        let low = |word: u64| u32::try_from(word & 0xffff_ffff).unwrap_or(0);
        let words = [first, first >> 32, second, second >> 32].map(low);
        words[0] == 0xe852_50d6 && words.iter().fold(0, |sum: u32, w| sum.wrapping_add(*w)) == 0
    })
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Gzip => "compressed with gzip",
            Self::Xz => "compressed with XZ",
            Self::Zstd => "compressed with zstd",
            Self::Bzip2 => "compressed with bzip2",
            Self::Qcow2 => "a qcow2 disk image",
            Self::Qed => "a QED disk image",
            Self::Vmdk => "a VMDK disk image",
            Self::Vdi => "a VDI disk image",
            Self::Vhdx => "a VHDX disk image",
            Self::Vhd => "a VHD disk image",
            Self::UefiFirmware => "UEFI firmware",
            Self::UefiProgram => "a UEFI or Windows program",
            Self::Multiboot2 => "a Multiboot 2 image",
            Self::Program => "a program for an operating system",
            Self::ForeignElf => "an ELF image for another processor",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_are_detected_by_magic() {
        let at = |offset: usize, magic: &[u8]| {
            let mut bytes = vec![0; offset];
            bytes.extend(magic);
            bytes.resize(8192, 0);
            bytes
        };
        let mut program = at(0, b"MZ");
        program[0x3c] = 0x80;
        program[0x80..0x84].copy_from_slice(b"PE\0\0");
        for (bytes, expected) in [
            (at(0, &[0x1f, 0x8b, 8]), Format::Gzip),
            (at(0, b"QFI\xfb\0\0\0\x03"), Format::Qcow2),
            (at(0x40, &[0x7f, 0x10, 0xda, 0xbe]), Format::Vdi),
            (at(0x28, b"_FVH"), Format::UefiFirmware),
            (at(0x1028, b"_FVH"), Format::UefiFirmware),
            (at(0, b"\x7fELF\x02\x02\x01"), Format::ForeignElf),
            (program, Format::UefiProgram),
        ] {
            assert_eq!(Format::of(&bytes), Some(expected));
        }
        for length in 0..64 {
            assert_eq!(Format::of(&vec![0x55; length]), None, "{length}");
        }
    }

    #[test]
    fn host_executables_are_not_kernels() {
        let own = std::fs::read("/proc/self/exe").unwrap();
        assert_eq!(Format::of(&own), Some(Format::Program));
    }
}
