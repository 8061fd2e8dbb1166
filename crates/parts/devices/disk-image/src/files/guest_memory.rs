//! Transfers between raw images and guest memory, without a buffer in between.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use nix::libc;
use vm_memory::VolatileSlice;
use vm_memory::bitmap::BitmapSlice;

use super::base::Base;
use super::image::{Access, DiskImage};
use super::raw::RawFile;
use crate::SECTOR;

/// Size of the bounce buffer, for transfers that cannot access the image directly.
const BOUNCE_BYTES: usize = 64 * 1024;

impl DiskImage {
    /// Like [`read`](Self::read), but into guest memory. A bounce buffer is used unless the image
    /// is a raw file and the range has no blocks in the overlay.
    ///
    /// # Errors
    ///
    /// Like [`read`](Self::read).
    pub fn read_volatile<B: BitmapSlice>(
        &self,
        sector: u64,
        buffer: &VolatileSlice<'_, B>,
    ) -> io::Result<()> {
        let length = buffer.len() as u64;
        let offset = self.offset(sector, length)?;
        let overlay = self.overlay.as_ref();
        if let Base::Raw(file) = &*self.base
            && overlay.is_none_or(|overlay| !overlay.overlaps(offset, length))
        {
            return file.read_volatile(offset, buffer);
        }
        let mut bounce = vec![0; buffer.len().min(BOUNCE_BYTES)];
        for (sector, at) in chunks(sector, buffer.len()) {
            let chunk = &mut bounce[..BOUNCE_BYTES.min(buffer.len() - at)];
            self.read(sector, chunk)?;
            let guest_slice = buffer.subslice(at, chunk.len()).map_err(io::Error::other)?;
            guest_slice.copy_from(chunk);
        }
        Ok(())
    }

    /// Like [`write`](Self::write), but from guest memory, without a bounce buffer where possible.
    ///
    /// # Errors
    ///
    /// Like [`write`](Self::write).
    pub fn write_volatile<B: BitmapSlice>(
        &mut self,
        sector: u64,
        from: &VolatileSlice<'_, B>,
    ) -> io::Result<()> {
        let offset = self.offset(sector, from.len() as u64)?;
        // The first sector must go through a bounce buffer: otherwise the guest could insert a
        // qcow2 magic number after it was checked.
        let needs_header_check = self.is_probed_raw && offset == 0;
        if let (Base::Raw(file), Access::Write, false) =
            (&*self.base, self.access(), needs_header_check)
        {
            return file.write_volatile(offset, from);
        }
        let mut bounce = vec![0; from.len().min(BOUNCE_BYTES)];
        for (sector, at) in chunks(sector, from.len()) {
            let chunk = &mut bounce[..BOUNCE_BYTES.min(from.len() - at)];
            let guest_slice = from.subslice(at, chunk.len()).map_err(io::Error::other)?;
            guest_slice.copy_to(chunk);
            self.write(sector, chunk)?;
        }
        Ok(())
    }
}

/// Splits a transfer into chunks that fit the bounce buffer. Yields each chunk's first sector and
/// its byte offset within the transfer.
fn chunks(sector: u64, length: usize) -> impl Iterator<Item = (u64, usize)> {
    let offsets = (0..length).step_by(BOUNCE_BYTES);
    offsets.map(move |at| (sector + (at / SECTOR) as u64, at))
}

impl RawFile {
    /// Reads into guest memory, zero-padding the last sector like [`read`](Self::read).
    fn read_volatile<B: BitmapSlice>(
        &self,
        offset: u64,
        buffer: &VolatileSlice<'_, B>,
    ) -> io::Result<()> {
        let rest = |done| buffer.offset(done).map_err(io::Error::other);
        let done = self.read_all(offset, buffer.len(), |done, at| {
            read_at(&self.file, at, &rest(done)?)
        })?;
        rest(done)?.copy_from(&vec![0_u8; buffer.len() - done]);
        Ok(())
    }

    fn write_volatile<B: BitmapSlice>(
        &self,
        offset: u64,
        from: &VolatileSlice<'_, B>,
    ) -> io::Result<()> {
        let mut done = 0;
        while done < from.len() {
            let rest = from.offset(done).map_err(io::Error::other)?;
            match write_at(&self.file, offset + done as u64, &rest) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => done += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

#[expect(
    unsafe_code,
    reason = "vm-memory reads files only at their current position"
)]
fn read_at<B: BitmapSlice>(
    file: &File,
    offset: u64,
    buffer: &VolatileSlice<'_, B>,
) -> io::Result<usize> {
    let (guard, offset) = (buffer.ptr_guard_mut(), to_off_t(offset)?);
    // SAFETY: the guard keeps `guard.len()` bytes mapped. The kernel may write to them, because
    // guest memory is allowed to change at any time.
    let count =
        unsafe { libc::pread(file.as_raw_fd(), guard.as_ptr().cast(), guard.len(), offset) };
    let count = usize::try_from(count).map_err(|_| io::Error::last_os_error())?;
    // The kernel wrote through a raw pointer, which bypasses vm-memory's dirty tracking.
    buffer.bitmap().mark_dirty(0, count);
    Ok(count)
}

#[expect(
    unsafe_code,
    reason = "vm-memory writes files only at their current position"
)]
fn write_at<B: BitmapSlice>(
    file: &File,
    offset: u64,
    from: &VolatileSlice<'_, B>,
) -> io::Result<usize> {
    let (guard, offset) = (from.ptr_guard(), to_off_t(offset)?);
    // SAFETY: the guard keeps `guard.len()` bytes mapped, and the kernel only reads them.
    let count =
        unsafe { libc::pwrite(file.as_raw_fd(), guard.as_ptr().cast(), guard.len(), offset) };
    usize::try_from(count).map_err(|_| io::Error::last_os_error())
}

fn to_off_t(offset: u64) -> io::Result<libc::off_t> {
    offset
        .try_into()
        .map_err(|_| io::ErrorKind::InvalidInput.into())
}
