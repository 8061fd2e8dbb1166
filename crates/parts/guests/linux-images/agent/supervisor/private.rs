//! Sends the upper layer of a private share to the host. The README of `virtio-fs` has the format.

use core::ffi::CStr;

use crate::linux::*;
use crate::shares::send;

const ENTRY: i64 = 1;
const DATA: i64 = 2;
const LEAVE: i64 = 3;
const FAILURE: i64 = 4;
const IN_INDEX: i64 = 1 << 0;
const NO_USER_XATTRS: i64 = 1 << 1;
const NO_DUMP: i64 = 1 << 2;
const STATX_ATTR_NODUMP: u64 = 0x40;

const HEADER_SIZE: usize = 24;
/// The longest write that is one request, and the longest entry.
const TRANSFER_MAX: usize = 1 << 20;
/// The buffer is sent at this length, which keeps few of its pages in use.
const BATCH: usize = 128 << 10;
/// Less data than this is copied to the buffer, which costs less than a request.
const SPLICE_MIN: i64 = 64 << 10;
const XATTR_MAX: usize = 1 << 16;
/// The size of the bitmap of inode numbers. A file with a higher number is sent for each link.
const BITMAP_SIZE: usize = 8 << 20;

/// `struct stat`.
#[derive(Default)]
#[repr(C)]
struct Status {
    device: u64,
    inode: usize,
    links: u64,
    mode: u32,
    owner: [u32; 2],
    special_device: u64,
    size: i64,
    block_size: i64,
    blocks: i64,
    times: [i64; 9],
}

/// Gives the upper layer's root, which the overlay shows, the metadata of the lower one's.
pub fn copy_metadata(from: &CStr, to: &CStr) -> Result<()> {
    let mut status = Status::default();
    syscall!(NEWFSTATAT, AT_FDCWD, from, &mut status)?;
    let [user, group] = status.owner.map(i64::from);
    syscall!(CHOWN, to, user, group)?;
    syscall!(CHMOD, to, i64::from(status.mode))?;
    for_each_xattr(
        from.to_bytes(),
        allocate(2 * XATTR_MAX)?,
        |name, value| match syscall!(SETXATTR, to, name, value, value.len() as i64) {
            Err(EOPNOTSUPP) => Ok(()),
            result => result.map(drop),
        },
    )?;
    syscall!(UTIMENSAT, AT_FDCWD, to, &status.times).map(drop)
}

/// Executes [`WRITE_BACK`](crate::plan::WRITE_BACK).
pub fn write_back(layers: &CStr) -> Result<()> {
    let layers = syscall!(OPENAT, AT_FDCWD, layers)?;
    let lower = syscall!(OPENAT, layers, c"lower")?;
    send(lower, format_args!("write-back"))?;
    let mut sender = Sender {
        channel: syscall!(OPENAT, lower, c".virtio-fs-changes", O_WRONLY | O_DIRECT)?,
        pipe: pipe()?,
        buffer: allocate(BATCH + TRANSFER_MAX)?,
        length: 0,
        xattrs: allocate(2 * XATTR_MAX)?,
        sent: allocate(BITMAP_SIZE)?,
        flags: match syscall!(FGETXATTR, layers, c"user.any") {
            Err(EOPNOTSUPP) => NO_USER_XATTRS,
            _ => 0,
        },
    };
    // A smaller pipe only takes more requests.
    let _ = syscall!(FCNTL, sender.pipe[1], F_SETPIPE_SZ, TRANSFER_MAX as i64);
    if let Err(error) = sender.send_layer(layers) {
        sender.put_record([FAILURE, 0, error], 0)?;
    }
    sender.flush()
}

/// Names are relative to the current directory, and a NUL follows each in memory.
struct Sender {
    channel: Fd,
    pipe: [Fd; 2],
    buffer: &'static mut [u8],
    /// The length of the complete records in the buffer, which is below [`BATCH`].
    length: usize,
    xattrs: &'static mut [u8],
    /// The inodes whose data has been sent.
    sent: &'static mut [u8],
    flags: i64,
}

impl Sender {
    fn send_layer(&mut self, layers: Fd) -> Result<()> {
        syscall!(FCHDIR, layers)?;
        self.send_entry(c"upper".to_bytes(), 0)?;
        self.send_directory(layers, c"work/index".to_bytes(), IN_INDEX)?;
        self.send_directory(layers, c"upper".to_bytes(), 0)
    }

    fn send_directory(&mut self, parent: Fd, name: &[u8], flags: i64) -> Result<()> {
        let directory = syscall!(OPENAT, parent, name, O_DIRECTORY)?;
        let mut result = syscall!(FCHDIR, directory).map(drop);
        for_each_name(directory, |name| {
            // The index also holds the temporary files of overlayfs.
            if result.is_ok() && !(flags == IN_INDEX && name.starts_with(b"#")) {
                result = match self.send_entry(name, flags) {
                    Ok(S_IFDIR) => self.send_directory(directory, name, flags),
                    sent => sent.map(drop),
                };
            }
        });
        close(directory);
        result.and(syscall!(FCHDIR, parent))?;
        match flags {
            IN_INDEX => Ok(()),
            _ => self.put_record([LEAVE, 0, 0], 0),
        }
    }

    /// Sends a file's metadata and contents, and returns its type.
    fn send_entry(&mut self, name: &[u8], flags: i64) -> Result<u32> {
        let mut free = &mut self.buffer[self.length + HEADER_SIZE..];
        let room = free.len();
        let raw = free.split_off_mut(..size_of::<Status>()).ok_or(E2BIG)?;
        syscall!(NEWFSTATAT, AT_FDCWD, name, &mut *raw, AT_SYMLINK_NOFOLLOW)?;
        // SAFETY: `raw` has the size of `Status`, whose fields are all integers.
        let status = unsafe { raw.as_ptr().cast::<Status>().read_unaligned() };
        let kind = status.mode & S_IFMT;
        let target = match kind {
            S_IFLNK => syscall!(READLINK, name, &mut *self.xattrs, PATH_MAX as i64)?,
            _ => 0,
        };
        let mut put = |parts: [&[u8]; 4]| {
            for part in parts {
                free.split_off_mut(..part.len())
                    .ok_or(E2BIG)?
                    .copy_from_slice(part);
            }
            Ok(())
        };
        put([name, &[0], &self.xattrs[..target as usize], &[0]])?;
        for_each_xattr(name, self.xattrs, |name, value| {
            put([name, &[0], &(value.len() as u32).to_le_bytes(), value])
        })?;
        let length = room - free.len();
        let flags = flags | self.flags | if has_no_dump_flag(name) { NO_DUMP } else { 0 };
        self.put_record([ENTRY, length as i64, flags], length)?;
        if kind == S_IFREG && status.blocks > 0 && self.is_first_link(&status) {
            let file = syscall!(OPENAT, AT_FDCWD, name, O_NOATIME)?;
            self.send_contents(file, status.size)?;
            close(file);
        }
        Ok(kind)
    }

    fn is_first_link(&mut self, status: &Status) -> bool {
        let bit = 1 << (status.inode % 8);
        let byte = self
            .sent
            .get_mut(status.inode / 8)
            .filter(|_| status.links > 1);
        byte.is_none_or(|byte| core::mem::replace(byte, *byte | bit) & bit == 0)
    }

    fn send_contents(&mut self, file: Fd, size: i64) -> Result<()> {
        let mut end = 0;
        while end < size {
            let start = match syscall!(LSEEK, file, end, SEEK_DATA) {
                Err(ENXIO) => break,
                start => start?,
            };
            end = syscall!(LSEEK, file, start, SEEK_HOLE)?;
            self.send_range(file, start, end)?;
        }
        Ok(())
    }

    fn send_range(&mut self, file: Fd, mut offset: i64, end: i64) -> Result<()> {
        let length = end - offset;
        if length < SPLICE_MIN {
            let free = &mut self.buffer[self.length + HEADER_SIZE..];
            return match syscall!(PREAD64, file, free, length, offset)? == length {
                true => self.put_record([DATA, length, offset], length as usize),
                false => Err(EIO),
            };
        }
        self.put_record([DATA, length, offset], 0)?;
        self.flush()?;
        // The pipe passes references to the file's pages, so only the host copies them.
        while let left @ 1.. = end - offset {
            let mut piped = syscall!(SPLICE, file, &mut offset, self.pipe[1], 0, left)?;
            if piped == 0 {
                return Err(EIO);
            }
            while piped > 0 {
                piped -= syscall!(SPLICE, self.pipe[0], 0, self.channel, 0, piped)?;
            }
        }
        Ok(())
    }

    /// Completes a record, of which `length` bytes are already behind the place of its header.
    fn put_record(&mut self, header: [i64; 3], length: usize) -> Result<()> {
        let header = header.map(i64::to_le_bytes);
        self.buffer[self.length..][..HEADER_SIZE].copy_from_slice(header.as_flattened());
        self.length += HEADER_SIZE + length;
        match self.length < BATCH {
            true => Ok(()),
            false => self.flush(),
        }
    }

    fn flush(&mut self) -> Result<()> {
        write_all(
            self.channel,
            &self.buffer[..core::mem::take(&mut self.length)],
        )
    }
}

/// overlayfs keeps the other flags of `chattr` in an extended attribute.
fn has_no_dump_flag(path: &[u8]) -> bool {
    let mut status = [0_u64; 32];
    let _ = syscall!(STATX, AT_FDCWD, path, AT_SYMLINK_NOFOLLOW, 0, &mut status);
    status[1] & STATX_ATTR_NODUMP != 0
}

/// Visits the names and values of the extended attributes at `path`, which a NUL must follow.
fn for_each_xattr(
    path: &[u8],
    buffer: &mut [u8],
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<()>,
) -> Result<()> {
    // Try a small size first, because Linux allocates and clears as much.
    fn sized(mut call: impl FnMut(i64) -> Result<i64>) -> Result<usize> {
        Ok(call(256).or_else(|_| call(XATTR_MAX as i64))? as usize)
    }
    let (names, value) = buffer.split_at_mut(XATTR_MAX);
    let length = match sized(|size| syscall!(LLISTXATTR, path, &mut *names, size)) {
        Err(EOPNOTSUPP) => 0,
        length => length?,
    };
    for name in names[..length]
        .split(|&byte| byte == 0)
        .filter(|name| !name.is_empty())
    {
        match sized(|size| syscall!(LGETXATTR, path, name, &mut *value, size)) {
            Err(ENODATA) => {}
            length => visit(name, &value[..length?])?,
        }
    }
    Ok(())
}
