//! Streaming decompression of text.

use std::boxed::Box;
use std::fmt;
use std::io::{self, Cursor, ErrorKind, Read};
use std::vec::Vec;

use flate2::read::MultiGzDecoder;
use lzma_rust2::XzReader;
use ruzstd::decoding::{FrameDecoder, StreamingDecoder};

/// A reader that decompresses gzip, xz and zstd. Other input passes through unchanged;
/// [`opening`](crate::opening) reports unsupported compression formats.
pub struct Unpacked<R>(State<R>);

type Reader = Box<dyn Read + Send>;
/// The decoder of the current zstd frame; `None` after the last.
type Frame = Option<Box<StreamingDecoder<Reader, FrameDecoder>>>;

enum State<R> {
    /// Nothing has been read yet. Reading is deferred, because a pipe may block.
    Unread(Option<R>),
    Plain(Reader),
    Gzip(MultiGzDecoder<Reader>),
    Xz(Box<XzReader<Reader>>),
    /// A sequence of zstd frames.
    Zstd(Frame),
}

impl<R: Read + Send + 'static> Unpacked<R> {
    /// Reads from a file, a pipe or memory. Nothing is read before the first call of `read`.
    pub fn new(from: R) -> Self {
        Self(State::Unread(Some(from)))
    }
}

impl<R: Read + Send + 'static> Read for Unpacked<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match &mut self.0 {
                State::Unread(from) => {
                    let from = from.take().ok_or(ErrorKind::UnexpectedEof)?;
                    self.0 = open(from)?;
                }
                State::Plain(from) => return from.read(buffer),
                State::Gzip(from) => return from.read(buffer),
                State::Xz(from) => return from.read(buffer),
                State::Zstd(frame) => {
                    let Some(open) = frame else {
                        return Ok(0);
                    };
                    let read = open.read(buffer)?;
                    if read > 0 || buffer.is_empty() {
                        return Ok(read);
                    }
                    let ended = frame.take().map(|frame| frame.into_inner());
                    *frame = next_frame(ended)?;
                }
            }
        }
    }
}

impl<R> fmt::Debug for Unpacked<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0 {
            State::Unread(_) => "not read yet",
            State::Plain(_) => "not packed",
            State::Gzip(_) => "gzip",
            State::Xz(_) => "xz",
            State::Zstd(_) => "zstd",
        })
    }
}

fn open<R: Read + Send + 'static>(mut from: R) -> io::Result<State<R>> {
    let head = read_leading_bytes(&mut from)?;
    let is_gzip = head.starts_with(&[0x1f, 0x8b, 8]);
    let (is_xz, is_zstd) = (head == XZ, head.starts_with(&ZSTD));
    let whole: Reader = Box::new(Cursor::new(head).chain(from));
    Ok(if is_gzip {
        State::Gzip(MultiGzDecoder::new(whole))
    } else if is_xz {
        State::Xz(Box::new(XzReader::new(whole, true)))
    } else if is_zstd {
        State::Zstd(frame(whole)?)
    } else {
        State::Plain(whole)
    })
}

/// Reads enough leading bytes to detect the format.
fn read_leading_bytes(from: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    from.take(XZ.len() as u64).read_to_end(&mut head)?;
    Ok(head)
}

fn next_frame(from: Option<Reader>) -> io::Result<Frame> {
    let Some(mut from) = from else {
        return Ok(None);
    };
    let head = read_leading_bytes(&mut from)?;
    if head.is_empty() {
        return Ok(None);
    }
    frame(Box::new(Cursor::new(head).chain(from)))
}

fn frame(from: Reader) -> io::Result<Frame> {
    let frame = StreamingDecoder::new(from);
    let invalid = |error| io::Error::new(ErrorKind::InvalidData, error);
    frame.map(|frame| Some(Box::new(frame))).map_err(invalid)
}

/// The magic number of xz, which is the longest of these signatures.
const XZ: [u8; 6] = *b"\xfd7zXZ\0";
const ZSTD: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
