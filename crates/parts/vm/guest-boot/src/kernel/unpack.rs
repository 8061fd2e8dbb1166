//! Decompresses kernels on the host. This extracts the ELF kernel from a bzImage, which is much
//! faster than letting the guest do so, and decompresses files that are compressed as a whole.

use std::io::{self, Read};

use checked_unpack::{Compression, Unpacked};

use super::bzimage::is_bzimage;
use super::elf::is_elf_kernel;
use super::{KernelImage, LoadError, u32_at};

impl KernelImage {
    /// Returns the 64-bit ELF kernel inside this bzImage, if its compression is supported (LZ4, XZ,
    /// zstd or gzip).
    ///
    /// The kernel starts in the same way; only its own decompression is skipped, and with it the
    /// choice of a random address.
    ///
    /// # Errors
    ///
    /// [`LoadError::File`] if that kernel is damaged, or larger than any kernel.
    pub fn unpacked(&self) -> Result<Option<Self>, LoadError> {
        let Some(payload) = payload(&self.bytes) else {
            return Ok(None);
        };
        // Linux appends the decompressed size to all formats but gzip, which ends with it anyway.
        let bytes = if let Some(compression) = Compression::of_contents(payload) {
            compression.member_reader(payload).and_then(read_kernel)
        } else if let Some([blocks @ .., _, _, _, _]) = payload.strip_prefix(&LZ4_LEGACY) {
            unpack_lz4(blocks)
                .ok_or_else(|| io::Error::other("its LZ4 data is damaged or too large"))
        } else {
            return Ok(None);
        };
        let bytes = bytes.map_err(|source| self.unreadable(source))?;
        // Return `None` for a 32-bit kernel, so that it is loaded as a bzImage with its original
        // header.
        Ok(is_elf_kernel(&bytes).then(|| Self {
            name: self.name.clone(),
            bytes,
        }))
    }

    /// Decompresses a file that is compressed as a whole with gzip, XZ or zstd, like boot loaders
    /// do. Other files are not changed.
    ///
    /// # Errors
    ///
    /// [`LoadError::File`] if the file is damaged, or larger than any kernel.
    pub fn decompressed(self) -> Result<Self, LoadError> {
        let Some(compression) = Compression::of_contents(&self.bytes) else {
            return Ok(self);
        };
        let bytes = compression.reader(&self.bytes[..]).and_then(read_kernel);
        let bytes = bytes.map_err(|source| self.unreadable(source))?;
        Ok(Self { bytes, ..self })
    }

    fn unreadable(&self, source: io::Error) -> LoadError {
        let path = self.name.clone().into();
        LoadError::File { path, source }
    }
}

fn read_kernel(unpacked: Unpacked<'_>) -> io::Result<Vec<u8>> {
    unpacked.into_bytes(UNPACKED_MAX as u64)
}

/// Verifies the compressed archives of an initramfs, up to `bytes_max` of their contents. Linux
/// ignores gzip's checksum, and after other damage it boots with the files that it has got.
///
/// The format is that of Linux's `early-userspace/buffer-format.rst`. Other data ends the check.
pub(super) fn verify_initramfs(mut rest: &[u8], mut bytes_max: u64) -> io::Result<()> {
    loop {
        let padding = rest.iter().take_while(|byte| **byte == 0).count();
        rest = &rest[padding..];
        if let Some(compression) = Compression::of_contents(rest) {
            let mut archive = compression.member_reader(rest.by_ref())?.take(bytes_max);
            bytes_max -= io::copy(&mut archive, &mut io::sink())?;
            if bytes_max == 0 {
                return Err(io::Error::other(
                    "it unpacks to more than the guest's memory",
                ));
            }
        } else if let Some(after) = skip_cpio_entry(rest) {
            rest = after;
        } else {
            return Ok(());
        }
    }
}

/// Returns what follows the first entry of an uncompressed archive.
fn skip_cpio_entry(archive: &[u8]) -> Option<&[u8]> {
    let header = archive
        .get(..CPIO_HEADER)
        .filter(|header| header.starts_with(b"07070"))?;
    let size_at = |at: usize| {
        let digits = &header[at..at + 8];
        usize::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
    };
    let contents = (CPIO_HEADER + size_at(CPIO_NAME_SIZE)?).next_multiple_of(4);
    archive.get(contents + size_at(CPIO_FILE_SIZE)?..)
}

/// Returns the compressed kernel inside a bzImage. `payload_offset` is relative to the
/// protected-mode code (boot.rst).
fn payload(image: &[u8]) -> Option<&[u8]> {
    if !is_bzimage(image) {
        return None;
    }
    let setup_sectors = match usize::from(*image.get(SETUP_SECTS)?) {
        0 => 4,
        sectors => sectors,
    };
    let offset = usize::try_from(u32_at(image, PAYLOAD_OFFSET)?).ok()?;
    let length = usize::try_from(u32_at(image, PAYLOAD_LENGTH)?).ok()?;
    let start = (setup_sectors + 1) * 512 + offset;
    image.get(start..start.checked_add(length)?)
}

/// The legacy format: blocks preceded by a 32-bit length.
fn unpack_lz4(mut blocks: &[u8]) -> Option<Vec<u8>> {
    let mut unpacked = Vec::new();
    let mut block = vec![0; LZ4_BLOCK];
    while !blocks.is_empty() {
        let length = usize::try_from(u32_at(blocks, 0)?).ok()?;
        let packed = blocks.get(4..length.checked_add(4)?)?;
        let written = lz4_flex::block::decompress_into(packed, &mut block).ok()?;
        unpacked.extend_from_slice(&block[..written]);
        if unpacked.len() > UNPACKED_MAX {
            return None;
        }
        blocks = &blocks[4 + length..];
    }
    Some(unpacked)
}

const LZ4_LEGACY: [u8; 4] = [0x02, 0x21, 0x4c, 0x18];
/// Maximum decompressed size of a block in the legacy format.
const LZ4_BLOCK: usize = 8 << 20;
/// The limit on the decompressed size, which keeps a malicious image from using all memory. It is
/// larger than any kernel.
const UNPACKED_MAX: usize = 512 << 20;
const SETUP_SECTS: usize = 0x1f1;
const PAYLOAD_OFFSET: usize = 0x248;
const PAYLOAD_LENGTH: usize = 0x24c;
const CPIO_HEADER: usize = 110;
const CPIO_FILE_SIZE: usize = 54;
const CPIO_NAME_SIZE: usize = 94;

#[cfg(test)]
mod tests {
    use test_support::{compress, require};

    use super::*;

    /// Compressors with the options of Linux's build, apart from their levels.
    const COMPRESSORS: [&str; 3] = ["gzip -n", "xz --check=crc32 --x86 --lzma2=preset=0", "zstd"];

    /// Builds a bzImage that consists only of a header and `payload`.
    fn image(payload: &[u8]) -> KernelImage {
        let mut bytes = vec![0; 1024];
        bytes[SETUP_SECTS] = 1;
        bytes[0x1fe..0x200].copy_from_slice(&0xaa55u16.to_le_bytes());
        bytes[0x202..0x206].copy_from_slice(b"HdrS");
        bytes[0x206..0x208].copy_from_slice(&0x020fu16.to_le_bytes());
        let is_gzip = Compression::of_contents(payload) == Some(Compression::Gzip);
        let size: &[u8] = if is_gzip { &[] } else { &[0; 4] };
        let length = u32::try_from(payload.len() + size.len()).unwrap();
        bytes[PAYLOAD_LENGTH..PAYLOAD_LENGTH + 4].copy_from_slice(&length.to_le_bytes());
        bytes.extend_from_slice(payload);
        bytes.extend_from_slice(size);
        KernelImage {
            name: "test".into(),
            bytes,
        }
    }

    /// Returns a fake kernel: the start of an x86-64 ELF header, followed by compressible data.
    fn kernel() -> Vec<u8> {
        let mut bytes = b"\x7fELF\x02\x01\x01".to_vec();
        bytes.resize(18, 0);
        bytes.extend([62, 0]);
        bytes.extend(b"a kernel, a kernel, a kernel");
        bytes
    }

    /// Flips a bit of the checksum, which alone can tell that.
    fn damaged(mut packed: Vec<u8>) -> Vec<u8> {
        let from_end = match Compression::of_contents(&packed).unwrap() {
            Compression::Gzip => 8,
            // The index and the footer follow.
            Compression::Xz => 24,
            Compression::Zstd => 4,
        };
        let at = packed.len() - from_end;
        packed[at] ^= 1;
        packed
    }

    fn file(bytes: Vec<u8>) -> KernelImage {
        let name = "xen".into();
        KernelImage { name, bytes }
    }

    fn lz4(bytes: &[u8]) -> Vec<u8> {
        let packed = lz4_flex::block::compress(bytes);
        let mut payload = LZ4_LEGACY.to_vec();
        payload.extend_from_slice(&u32::try_from(packed.len()).unwrap().to_le_bytes());
        payload.extend_from_slice(&packed);
        payload
    }

    #[test]
    fn kernels_are_unpacked_unless_their_checksums_are_wrong() {
        let unpacked = |payload: &[u8]| image(payload).unpacked();
        assert_eq!(unpacked(&lz4(&kernel())).unwrap().unwrap().bytes, kernel());
        assert_eq!(file(kernel()).decompressed().unwrap().bytes, kernel());
        for command in COMPRESSORS {
            let packed = require!("compressors", compress(command, &kernel()));
            assert_eq!(unpacked(&packed).unwrap().unwrap().bytes, kernel());
            assert_eq!(file(packed.clone()).decompressed().unwrap().bytes, kernel());

            let packed = damaged(packed);
            unpacked(&packed).expect_err(command);
            let error = file(packed).decompressed().unwrap_err();
            assert_eq!(error.to_string(), "cannot read xen");
        }
    }

    #[test]
    fn bzimage_with_32_bit_kernel_is_not_unpacked() {
        let mut kernel = kernel();
        (kernel[4], kernel[18]) = (1, 3);
        assert!(image(&lz4(&kernel)).unpacked().unwrap().is_none());
    }

    #[test]
    fn malformed_payloads_are_not_unpacked() {
        let payload = [&LZ4_LEGACY[..], &[0xff; 12]].concat();
        image(&payload).unpacked().unwrap_err();
        let mut cut = image(b"whatever this is");
        cut.bytes.truncate(1030);
        assert!(cut.unpacked().unwrap().is_none());
    }

    #[test]
    fn kernel_past_the_limit_is_refused() {
        let frame = require!("compressors", compress("zstd", &vec![0; 1 << 20]));
        let error = file(frame.repeat(100_000)).decompressed().unwrap_err();
        assert!(
            format!("{error:?}").contains("more than 512 MiB"),
            "{error:?}"
        );
    }

    #[test]
    fn each_compressed_archive_of_an_initramfs_is_verified() {
        // Distributions put an uncompressed archive with microcode first. This one has one file.
        let fields = [0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 2, 0].map(|field| format!("{field:08x}"));
        let plain = format!("070701{}a\0hello\0\0\0", fields.concat()).into_bytes();
        for command in COMPRESSORS {
            let packed = require!("compressors", compress(command, &plain));
            let with_last = |last: &[u8]| [&plain[..], &packed, &[0; 3], last].concat();
            verify_initramfs(&with_last(&packed), 1 << 20).unwrap();
            verify_initramfs(&with_last(&packed), 200).expect_err("it is too large");
            verify_initramfs(&with_last(&damaged(packed.clone())), 1 << 20).expect_err(command);
        }
    }
}
