//! Decompresses kernels on the host. This extracts the ELF kernel from a bzImage, which is much
//! faster than letting the guest do so, and decompresses files that are compressed as a whole.

use std::io::{self, Read};

use super::bzimage::is_bzimage;
use super::elf::is_elf_kernel;
use super::{Format, KernelImage, LoadError, u32_at};

impl KernelImage {
    /// Returns the 64-bit ELF kernel inside this bzImage, if its compression is supported (LZ4, XZ,
    /// zstd or gzip).
    ///
    /// The kernel starts in the same way; only its own decompression is skipped, and with it the
    /// choice of a random address.
    #[must_use]
    pub fn unpacked(&self) -> Option<Self> {
        if !is_bzimage(&self.bytes) {
            return None;
        }
        let payload = payload(&self.bytes)?;
        let bytes = if payload.starts_with(&LZ4_LEGACY) {
            unpack_lz4(&payload[LZ4_LEGACY.len()..])?
        } else {
            decompress(Format::compression(payload)?, payload).ok()??
        };
        // Return `None` for a 32-bit kernel, so that it is loaded as a bzImage with its original
        // header.
        is_elf_kernel(&bytes).then(|| Self {
            name: self.name.clone(),
            bytes,
        })
    }

    /// Decompresses a file that is compressed as a whole with gzip, XZ or zstd, like boot loaders
    /// do. Other files are not changed.
    ///
    /// # Errors
    ///
    /// [`LoadError::File`] if the file is damaged, or larger than any kernel.
    pub fn decompressed(self) -> Result<Self, LoadError> {
        let Some(format) = Format::compression(&self.bytes) else {
            return Ok(self);
        };
        match decompress(format, &self.bytes) {
            Ok(Some(bytes)) => Ok(Self { bytes, ..self }),
            Ok(None) => Ok(self),
            Err(source) => Err(LoadError::File {
                path: self.name.into(),
                source,
            }),
        }
    }
}

/// Decompresses `packed`. Returns `None` if the compression format is not supported.
fn decompress(format: Format, packed: &[u8]) -> io::Result<Option<Vec<u8>>> {
    let decoder: Box<dyn Read> = match format {
        Format::Gzip => Box::new(flate2::read::GzDecoder::new(packed)),
        Format::Xz => Box::new(lzma_rust2::XzReader::new(packed, false)),
        Format::Zstd => {
            let decoder = ruzstd::decoding::StreamingDecoder::new(packed);
            Box::new(decoder.map_err(io::Error::other)?)
        }
        _ => return Ok(None),
    };
    let mut unpacked = Vec::new();
    decoder
        .take(UNPACKED_MAX as u64 + 1)
        .read_to_end(&mut unpacked)?;
    if unpacked.len() > UNPACKED_MAX {
        let text = format!("it unpacks to more than {} MiB", UNPACKED_MAX >> 20);
        return Err(io::Error::other(text));
    }
    Ok(Some(unpacked))
}

/// Returns the compressed kernel inside a bzImage, without its last four bytes, which hold the
/// decompressed size. `payload_offset` is relative to the protected-mode code (boot.rst).
fn payload(image: &[u8]) -> Option<&[u8]> {
    let setup_sectors = match usize::from(*image.get(SETUP_SECTS)?) {
        0 => 4,
        sectors => sectors,
    };
    let offset = usize::try_from(u32_at(image, PAYLOAD_OFFSET)?).ok()?;
    let length = usize::try_from(u32_at(image, PAYLOAD_LENGTH)?).ok()?;
    let start = (setup_sectors + 1) * 512 + offset;
    let packed = length.checked_sub(4)?;
    image.get(start..start.checked_add(packed)?)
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a bzImage that consists only of a header and `payload`.
    fn image(payload: &[u8]) -> KernelImage {
        let mut bytes = vec![0; 1024];
        bytes[SETUP_SECTS] = 1;
        bytes[0x1fe..0x200].copy_from_slice(&0xaa55u16.to_le_bytes());
        bytes[0x202..0x206].copy_from_slice(b"HdrS");
        bytes[0x206..0x208].copy_from_slice(&0x020fu16.to_le_bytes());
        let length = u32::try_from(payload.len() + 4).unwrap();
        bytes[PAYLOAD_LENGTH..PAYLOAD_LENGTH + 4].copy_from_slice(&length.to_le_bytes());
        bytes.extend_from_slice(payload);
        bytes.extend_from_slice(&[0; 4]);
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

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        use std::io::Write;
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    fn zstd(bytes: &[u8]) -> Vec<u8> {
        use ruzstd::encoding::{CompressionLevel, compress_to_vec};
        compress_to_vec(bytes, CompressionLevel::Fastest)
    }

    fn lz4(bytes: &[u8]) -> Vec<u8> {
        let packed = lz4_flex::block::compress(bytes);
        let mut payload = LZ4_LEGACY.to_vec();
        payload.extend_from_slice(&u32::try_from(packed.len()).unwrap().to_le_bytes());
        payload.extend_from_slice(&packed);
        payload
    }

    #[test]
    fn compressed_bzimage_payloads_are_unpacked() {
        let kernel = kernel();
        for payload in [lz4(&kernel), gzip(&kernel), zstd(&kernel)] {
            assert_eq!(image(&payload).unpacked().unwrap().bytes, kernel);
        }
    }

    #[test]
    fn bzimage_with_32_bit_kernel_is_not_unpacked() {
        let mut kernel = kernel();
        (kernel[4], kernel[18]) = (1, 3);
        assert!(image(&lz4(&kernel)).unpacked().is_none());
    }

    #[test]
    fn compressed_kernel_file_is_decompressed() {
        let named = |bytes| KernelImage {
            name: "xen.gz".into(),
            bytes,
        };
        for packed in [gzip(b"a kernel"), zstd(b"a kernel"), b"a kernel".to_vec()] {
            assert_eq!(named(packed).decompressed().unwrap().bytes, b"a kernel");
        }
        let mut damaged = gzip(b"a kernel");
        damaged.truncate(12);
        let error = named(damaged).decompressed().unwrap_err();
        assert_eq!(error.to_string(), "cannot read xen.gz");
    }

    #[test]
    fn damaged_payloads_are_refused() {
        let mut payload = LZ4_LEGACY.to_vec();
        payload.extend_from_slice(&[0xff; 12]);
        assert!(image(&payload).unpacked().is_none());
        let mut payload = b"\xfd7zXZ\0".to_vec();
        payload.extend_from_slice(&[0x55; 64]);
        assert!(image(&payload).unpacked().is_none());
        let mut cut = image(b"whatever this is");
        cut.bytes.truncate(1030);
        assert!(cut.unpacked().is_none());
    }
}
