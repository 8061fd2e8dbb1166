//! Writes many small ranges of a file without touching the bytes between them.

#![expect(
    unsafe_code,
    reason = "only a mapping takes many ranges in one system call"
)]

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;

use nix::libc;
use rustix::fs::{MemfdFlags, memfd_create};

/// The minimum number of ranges for which a mapping is faster than one `pwrite` per range.
const MAPPED_RANGES_MIN: usize = 16;
const IOV_MAX: usize = 1024;

/// Writes the given `ranges` of `data` to `file`, where byte 0 of `data` corresponds to file
/// position `offset`. The bytes between the ranges are not written, so other processes' writes to
/// them are preserved, as with stores to a shared mapping.
///
/// # Errors
///
/// Returns the errors of `pwrite`.
///
/// # Panics
///
/// If a range is not within `data`.
pub fn write_ranges(
    file: &File,
    offset: u64,
    data: &[u8],
    ranges: &[Range<usize>],
) -> io::Result<()> {
    if ranges.len() >= MAPPED_RANGES_MIN && write_mapped(file, offset, data, ranges).is_ok() {
        return Ok(());
    }
    ranges.iter().try_for_each(|range| {
        file.write_all_at(
            &data[range.clone()],
            offset.saturating_add(range.start as u64),
        )
    })
}

/// Writes the ranges through a shared mapping. The kernel performs the stores, so that a truncated
/// file or a full disk causes `EFAULT` instead of SIGBUS.
fn write_mapped(file: &File, offset: u64, data: &[u8], ranges: &[Range<usize>]) -> io::Result<()> {
    if file.metadata()?.len() < offset.saturating_add(data.len() as u64) {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    let mut packed = Vec::with_capacity(data.len());
    for range in ranges {
        packed.extend_from_slice(&data[range.clone()]);
    }
    let source = File::from(memfd_create("ranges", MemfdFlags::CLOEXEC)?);
    (&source).write_all(&packed)?;
    let (any, offset) = (std::ptr::null_mut(), offset.cast_signed());
    // SAFETY: A new mapping at an address of the kernel's choice affects no other memory.
    let base = unsafe {
        libc::mmap(
            any,
            data.len(),
            libc::PROT_WRITE,
            libc::MAP_SHARED,
            file.as_raw_fd(),
            offset,
        )
    };
    if base == libc::MAP_FAILED {
        return Err(io::Error::last_os_error());
    }
    let copied = ranges.chunks(IOV_MAX).try_fold(0, |done, ranges| {
        let target = |range: &Range<usize>| libc::iovec {
            iov_base: base.wrapping_byte_add(range.start),
            iov_len: range.len(),
        };
        let targets: Vec<_> = ranges.iter().map(target).collect();
        let count = targets.len().try_into().ok()?;
        // SAFETY: Each range was used to index `data` above, so it lies within the mapping, which
        // has the same length. No Rust reference points into the mapping.
        let read = unsafe { libc::preadv(source.as_raw_fd(), targets.as_ptr(), count, done) };
        (read.cast_unsigned() == ranges.iter().map(Range::len).sum()).then_some(done + read as i64)
    });
    // SAFETY: This is the mapping from above, which is not used again.
    unsafe { libc::munmap(base, data.len()) };
    copied.map(drop).ok_or_else(|| ErrorKind::WriteZero.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scattered_write_preserves_bytes_between_its_ranges() {
        let ranges: Vec<_> = (0..3000).map(|number| 3 * number..3 * number + 2).collect();
        let data: Vec<u8> = (1..=251).cycle().take(9000).collect();
        // The second offset is unaligned and cannot be mapped, so it tests the `pwrite` fallback.
        for (offset, is_mapped) in [(1 << 16, true), (1, false)] {
            let file = tempfile::tempfile().unwrap();
            let mut found = [255; 9000];
            file.write_all_at(&found, offset).unwrap();
            let write = if is_mapped {
                write_mapped
            } else {
                write_ranges
            };
            write(&file, offset, &data, &ranges).unwrap();
            file.read_exact_at(&mut found, offset).unwrap();
            assert!(
                found
                    .into_iter()
                    .eq(data.chunks(3).flat_map(|new| [new[0], new[1], 255]))
            );
        }
    }
}
