//! The descriptors of `/dev/kvm`, of VMs and of vCPUs.
//!
//! Each is a memfd, so the kernel serves `mmap` of `kvm_run`. A table maps descriptor numbers to
//! objects, and an object lives until its last number is closed. A process that inherited or
//! received a descriptor recognizes its kind by the file's length.

use std::ffi::c_int;
use std::ops::RangeInclusive;
use std::os::fd::{AsRawFd, FromRawFd, IntoRawFd, OwnedFd};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use soft_kvm_core::{IoctlResult, VcpuFile, Vm};

use crate::{errno, fork};

/// The object behind a descriptor.
#[derive(Clone, Debug)]
pub(crate) enum Object {
    System,
    Vm(Arc<Vm>),
    Vcpu(Arc<VcpuFile>),
    /// A VM or vCPU of another address space, which KVM refuses to serve.
    Foreign,
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    object: Object,
    inode: libc::ino_t,
}

/// The objects, indexed by descriptor number.
pub(crate) type Table = Vec<Option<Entry>>;

/// The global descriptor table. It uses the standard library's lock, which a child may unlock after
/// `fork`.
static TABLE: RwLock<Table> = RwLock::new(Vec::new());

/// Arbitrary file lengths that identify our descriptors: one for `/dev/kvm`, and one for VMs and
/// vCPUs, which has room for `kvm_run`.
const SYSTEM_LENGTH: libc::off_t = 0x1ae;
const OBJECT_LENGTH: libc::off_t = 0x31ae;

fn table() -> RwLockReadGuard<'static, Table> {
    TABLE.read().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn table_mut() -> RwLockWriteGuard<'static, Table> {
    TABLE.write().unwrap_or_else(PoisonError::into_inner)
}

fn entry(fd: c_int) -> Option<Entry> {
    table().get(usize::try_from(fd).ok()?)?.clone()
}

fn memfd(length: libc::off_t, flags: u32) -> Result<OwnedFd, c_int> {
    // SAFETY: the name is a C string.
    let fd = unsafe { libc::memfd_create(c"soft-kvm".as_ptr(), flags) };
    if fd < 0 {
        return Err(errno());
    }
    // SAFETY: the descriptor was just created, and has no other owner.
    let file = unsafe { OwnedFd::from_raw_fd(fd) };
    // SAFETY: the file is ours.
    if unsafe { libc::ftruncate(fd, length) } < 0 {
        return Err(errno());
    }
    Ok(file)
}

/// Opens `/dev/kvm`.
pub(crate) fn open_system(closes_on_exec: bool) -> IoctlResult {
    let flags = if closes_on_exec { libc::MFD_CLOEXEC } else { 0 };
    register(memfd(SYSTEM_LENGTH, flags)?, Object::System)
}

/// A file for a VM or a vCPU.
pub(crate) fn create_file() -> Result<OwnedFd, c_int> {
    memfd(OBJECT_LENGTH, libc::MFD_CLOEXEC)
}

/// Hands `file` to the VMM as the descriptor of `object`.
pub(crate) fn register(file: OwnedFd, object: Object) -> IoctlResult {
    let inode = status(file.as_raw_fd()).ok_or_else(errno)?.st_ino;
    set_entry(file.as_raw_fd(), Some(Entry { object, inode }));
    Ok(file.into_raw_fd())
}

fn set_entry(fd: c_int, entry: Option<Entry>) {
    let Some(index) = usize::try_from(fd).ok().filter(|_| fork::owns_state()) else {
        return;
    };
    let mut table = table_mut();
    if table.len() <= index {
        table.resize(index + 1, None);
    }
    let old = std::mem::replace(&mut table[index], entry);
    // Release the lock first, because dropping a VM closes descriptors, which takes the lock again.
    drop(table);
    drop(old);
}

/// The object behind `fd`; `None` for other files.
pub(crate) fn get(fd: c_int) -> Option<Object> {
    Some(entry(fd).or_else(|| recognize(fd))?.object)
}

/// The vCPU behind a known descriptor. Makes no system call.
pub(crate) fn vcpu(fd: c_int) -> Option<Arc<VcpuFile>> {
    match entry(fd)?.object {
        Object::Vcpu(vcpu) => Some(vcpu),
        _ => None,
    }
}

/// Identifies a descriptor that was inherited, received over a socket, or duplicated by a raw
/// system call.
#[cold]
fn recognize(fd: c_int) -> Option<Entry> {
    let status = status(fd).filter(|status| status.st_nlink == 0)?;
    let inode = status.st_ino;
    let object = match status.st_size {
        SYSTEM_LENGTH => Object::System,
        OBJECT_LENGTH => {
            let table = table();
            let original = table.iter().flatten().find(|entry| entry.inode == inode);
            original.map_or(Object::Foreign, |entry| entry.object.clone())
        }
        _ => return None,
    };
    let entry = Some(Entry { object, inode });
    set_entry(fd, entry.clone());
    entry
}

/// Updates the table after `from` was duplicated to `to`.
pub(crate) fn record_duplicate(from: c_int, to: c_int) {
    let original = entry(from);
    if original.is_some() || entry(to).is_some() {
        set_entry(to, original);
    }
}

/// Removes descriptors that are being closed.
pub(crate) fn remove(fds: RangeInclusive<u32>) {
    let end = table().len();
    for fd in fds
        .take_while(|&fd| (fd as usize) < end)
        .map(u32::cast_signed)
    {
        if entry(fd).is_some() {
            set_entry(fd, None);
        }
    }
}

fn status(fd: c_int) -> Option<libc::stat> {
    // SAFETY: all zeros is a valid value of this C structure.
    let mut status: libc::stat = unsafe { std::mem::zeroed() };
    // SAFETY: the call writes to `status`.
    (unsafe { libc::fstat(fd, &raw mut status) } == 0).then_some(status)
}
