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
const PART: usize = 64 * 1024;

impl DiskImage {
    /// Like [`read`](Self::read), but into guest memory. The host's kernel writes there directly,
    /// unless the image is a qcow2 one, or a snapshot that was written there.
    ///
    /// # Errors
    ///
    /// Like [`read`](Self::read).
    pub fn read_volatile<B: BitmapSlice>(
        &self,
        sector: u64,
        into: &VolatileSlice<'_, B>,
    ) -> io::Result<()> {
        let length = into.len() as u64;
        let offset = self.offset(sector, length)?;
        let overlay = self.overlay.as_ref();
        if let Base::Raw(file) = &*self.base
            && overlay.is_none_or(|overlay| !overlay.has(offset, length))
        {
            return file.read_volatile(offset, into);
        }
        let mut buffer = vec![0; into.len().min(PART)];
        for (sector, at) in parts(sector, into.len()) {
            let part = &mut buffer[..PART.min(into.len() - at)];
            self.read(sector, part)?;
            let place = into.subslice(at, part.len()).map_err(io::Error::other)?;
            place.copy_from(part);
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
        // The guest could change the first bytes after they were checked.
        let is_checked = self.guards_format && offset == 0;
        if let (Base::Raw(file), Access::Write, false) = (&*self.base, self.access(), is_checked) {
            return file.write_volatile(offset, from);
        }
        let mut buffer = vec![0; from.len().min(PART)];
        for (sector, at) in parts(sector, from.len()) {
            let part = &mut buffer[..PART.min(from.len() - at)];
            let place = from.subslice(at, part.len()).map_err(io::Error::other)?;
            place.copy_to(part);
            self.write(sector, part)?;
        }
        Ok(())
    }
}

/// The first sector and the offset of each part of a transfer.
fn parts(sector: u64, length: usize) -> impl Iterator<Item = (u64, usize)> {
    let offsets = (0..length).step_by(PART);
    offsets.map(move |at| (sector + (at / SECTOR) as u64, at))
}

impl RawFile {
    /// See [`read`](Self::read) for the end of the file.
    fn read_volatile<B: BitmapSlice>(
        &self,
        offset: u64,
        into: &VolatileSlice<'_, B>,
    ) -> io::Result<()> {
        let rest = |done| into.offset(done).map_err(io::Error::other);
        let done = self.read_all(offset, into.len(), |done, at| {
            read_at(&self.file, at, &rest(done)?)
        })?;
        rest(done)?.copy_from(&vec![0_u8; into.len() - done]);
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
    into: &VolatileSlice<'_, B>,
) -> io::Result<usize> {
    let (guard, offset) = (into.ptr_guard_mut(), position(offset)?);
    // SAFETY: the guard keeps this many bytes mapped, and guest memory may change at any time.
    let count =
        unsafe { libc::pread(file.as_raw_fd(), guard.as_ptr().cast(), guard.len(), offset) };
    let count = usize::try_from(count).map_err(|_| io::Error::last_os_error())?;
    into.bitmap().mark_dirty(0, count);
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
    let (guard, offset) = (from.ptr_guard(), position(offset)?);
    // SAFETY: the guard keeps this many bytes mapped, and the kernel only reads them.
    let count =
        unsafe { libc::pwrite(file.as_raw_fd(), guard.as_ptr().cast(), guard.len(), offset) };
    usize::try_from(count).map_err(|_| io::Error::last_os_error())
}

fn position(offset: u64) -> io::Result<libc::off_t> {
    offset
        .try_into()
        .map_err(|_| io::ErrorKind::InvalidInput.into())
}
