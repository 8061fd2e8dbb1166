#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![cfg_attr(
    not(any(feature = "gzip", feature = "xz", feature = "zstd")),
    expect(
        unreachable_code,
        unused_variables,
        clippy::needless_pass_by_value,
        reason = "there is no decoder"
    )
)]

use std::fmt;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Seek};
use std::path::Path;

/// The largest window of zstd, and the largest dictionary of xz.
const WINDOW_MIB_MAX: u32 = 128;

/// A format of compressed data. Its text is the name of its program and of its feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// RFC 1952.
    Gzip,
    /// The .xz file format.
    Xz,
    /// RFC 8878.
    Zstd,
}

impl Compression {
    /// Returns the format of data that begins with `head`. Six bytes are enough.
    #[must_use]
    pub fn of_contents(head: &[u8]) -> Option<Self> {
        match head {
            [0x1f, 0x8b, 8, ..] => Some(Self::Gzip),
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Some(Self::Xz),
            // The second is a skippable frame, with which `pzstd` begins.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Some(Self::Zstd),
            _ => None,
        }
    }

    /// Returns the format of a file whose name ends in `.gz`, `.xz` or `.zst`, in any case.
    #[must_use]
    pub fn of_name(path: &Path) -> Option<Self> {
        match path.extension()?.to_ascii_lowercase().to_str()? {
            "gz" => Some(Self::Gzip),
            "xz" => Some(Self::Xz),
            "zst" => Some(Self::Zstd),
            _ => None,
        }
    }

    /// Decompresses all of `input`.
    ///
    /// # Errors
    ///
    /// If the format's feature is off.
    pub fn reader<'a>(self, input: impl BufRead + Send + 'a) -> io::Result<Unpacked<'a>> {
        self.decoder(input, Members::All)
    }

    /// Decompresses one member, stream or frame, and leaves the rest of `input` unread.
    ///
    /// # Errors
    ///
    /// If the format's feature is off.
    pub fn member_reader<'a>(self, input: impl BufRead + Send + 'a) -> io::Result<Unpacked<'a>> {
        self.decoder(input, Members::First)
    }

    /// Decompresses a file twice, so that no byte of a damaged one is returned.
    ///
    /// # Errors
    ///
    /// If the format's feature is off, or the file is damaged or cannot be read.
    pub fn verified_reader<'a>(
        self,
        file: impl Read + Seek + Send + 'a,
    ) -> io::Result<Unpacked<'a>> {
        let mut file = BufReader::new(file);
        io::copy(&mut self.reader(&mut file)?, &mut io::sink())?;
        file.rewind()?;
        self.reader(file)
    }

    fn decoder<'a>(
        self,
        input: impl BufRead + Send + 'a,
        members: Members,
    ) -> io::Result<Unpacked<'a>> {
        let decoder: Box<dyn Read + Send> = match self {
            #[cfg(feature = "gzip")]
            Self::Gzip => match members {
                Members::All => Box::new(flate2::bufread::MultiGzDecoder::new(input)),
                Members::First => Box::new(flate2::bufread::GzDecoder::new(input)),
            },
            #[cfg(feature = "xz")]
            Self::Xz => {
                // This limit also counts the decoder's tables.
                let limit_kib = (WINDOW_MIB_MAX + 1) << 10;
                let reads_all = members == Members::All;
                Box::new(lzma_rust2::XzReader::new_mem_limit(
                    input, reads_all, limit_kib,
                ))
            }
            #[cfg(feature = "zstd")]
            Self::Zstd => {
                let mut decoder = zstd::Decoder::with_buffer(input)?;
                decoder.window_log_max((WINDOW_MIB_MAX << 20).ilog2())?;
                match members {
                    Members::All => Box::new(decoder),
                    Members::First => Box::new(decoder.single_frame()),
                }
            }
            #[cfg(not(all(feature = "gzip", feature = "xz", feature = "zstd")))]
            _ => {
                let text = format!(
                    "this program was built without {self}: enable that feature, or unpack the \
                     file with `{self} -d`"
                );
                return Err(io::Error::new(ErrorKind::Unsupported, text));
            }
        };
        Ok(Unpacked {
            compression: self,
            decoder,
        })
    }
}

impl fmt::Display for Compression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Gzip => "gzip",
            Self::Xz => "xz",
            Self::Zstd => "zstd",
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Members {
    All,
    First,
}

/// A reader of decompressed data. It fails at a wrong checksum instead of reporting the end.
pub struct Unpacked<'a> {
    compression: Compression,
    decoder: Box<dyn Read + Send + 'a>,
}

impl Unpacked<'_> {
    /// Returns all data.
    ///
    /// # Errors
    ///
    /// If the data is damaged, or has more than `bytes_max` bytes.
    pub fn into_bytes(self, bytes_max: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let mut limited = self.take(bytes_max);
        limited.read_to_end(&mut bytes)?;
        if limited.into_inner().read(&mut [0])? > 0 {
            let text = format!("it unpacks to more than {} MiB", bytes_max >> 20);
            return Err(io::Error::new(ErrorKind::FileTooLarge, text));
        }
        Ok(bytes)
    }
}

impl Read for Unpacked<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // The decoder of xz would take an empty read for the end of a block.
        if buffer.is_empty() {
            return Ok(0);
        }
        self.decoder.read(buffer).map_err(|error| {
            let program = self.compression;
            let text = format!(
                "the data cannot be unpacked ({error}): check with `{program} -t` that it is \
                 intact, and needs at most {WINDOW_MIB_MAX} MiB of memory"
            );
            io::Error::new(error.kind(), text)
        })
    }
}

impl fmt::Debug for Unpacked<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Unpacked({})", self.compression)
    }
}
