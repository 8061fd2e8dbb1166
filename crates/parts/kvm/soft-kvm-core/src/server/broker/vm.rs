//! The broker's record of a VM, and the descriptors that the VMM gets.

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::fs::File;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd};
use std::rc::Rc;

use crate::CoalescedZones;
use kvm_bindings::{kvm_coalesced_mmio_zone, kvm_coalesced_mmio_zone__bindgen_ty_1};
use rangemap::RangeSet;
use rustix::fs::{
    FlockOperation, MemfdFlags, SealFlags, fcntl_add_seals, flock, fstat, memfd_create,
};

use super::arguments::read_field_at;
use super::call::Call;
use super::low_lines::LowLines;
use super::vcpu::Vcpu;
use super::vm_process::VmProcess;
use crate::server::error::{Error, Result};

/// Arbitrary file lengths by which the broker recognizes its descriptors. The first is for
/// `/dev/kvm`. The second is for VMs and vCPUs, and is large enough for `kvm_run`. The preloaded
/// library uses different lengths, so it passes calls on these descriptors to the kernel.
pub(super) const SYSTEM_LENGTH: u64 = 0x2ae;
pub(super) const OBJECT_LENGTH: u64 = 0x32ae;

/// A memfd of fixed length, so that no holder can cause `SIGBUS` in another.
pub(super) fn sealed_file(name: &CStr, length: u64) -> Result<File> {
    let file = File::from(memfd_create(
        name,
        MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING,
    )?);
    file.set_len(length).map_err(|error| {
        Error::Refused(format!(
            "cannot size a memory file ({error}): run `ulimit -f unlimited`"
        ))
    })?;
    fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
    Ok(file)
}

/// The file behind the descriptor of a VM or vCPU.
#[derive(Debug)]
pub(super) struct Handle {
    pub(super) file: File,
    pub(super) inode: u64,
}

impl Handle {
    pub(super) fn new() -> Result<Self> {
        let file = sealed_file(c"soft-kvm", OBJECT_LENGTH)?;
        Ok(Self {
            inode: fstat(&file)?.st_ino,
            file,
        })
    }

    /// Installs a descriptor for this file in the calling process. The descriptor holds a `flock`
    /// lock until its last duplicate or mapping is gone, which lets `is_open` detect whether it is
    /// still in use.
    pub(super) fn install(&self, call: &mut Call<'_>) -> Result<u64> {
        let path = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        let reopened = File::options().read(true).write(true).open(path)?;
        flock(&reopened, FlockOperation::NonBlockingLockExclusive)?;
        call.install(reopened.as_fd(), true)
    }

    pub(super) fn is_open(&self) -> bool {
        flock(&self.file, FlockOperation::NonBlockingLockExclusive).is_err()
    }
}

/// The broker's record of a VM. All addresses are in the VMM's address space.
#[derive(Debug)]
pub(super) struct Vm {
    pub(super) handle: Handle,
    pub(super) process: Rc<VmProcess>,
    pub(super) vcpus: Vec<Vcpu>,
    /// The coalesced MMIO zones. The broker, not the untrusted VM process, writes to the coalesced
    /// MMIO ring, because VMMs trust the ring's indices.
    pub(super) zones: CoalescedZones,
    pub(super) low_lines: LowLines,
    pub(super) slots: BTreeMap<u32, Range<u64>>,
    /// The address ranges in which the broker tracks mapping changes. They cover the current slots,
    /// and also deleted slots, because VMMs often add those again.
    pub(super) watched: RangeSet<u64>,
    /// The part of `watched` that the VM's process has mapped, and whose changes the broker is
    /// certain to intercept.
    pub(super) mirrored: RangeSet<u64>,
}

impl Vm {
    /// Returns the VM and its descriptor number in the caller.
    pub(super) fn create(call: &mut Call<'_>, library: &File) -> Result<(Self, u64)> {
        let process = VmProcess::start(call, library)
            .map_err(|error| Error::Refused(format!("cannot start the VM's process: {error}")))?;
        let handle = Handle::new()?;
        let number = handle.install(call)?;
        let vm = Self {
            handle,
            process: Rc::new(process),
            vcpus: Vec::new(),
            zones: CoalescedZones::default(),
            low_lines: LowLines::default(),
            slots: BTreeMap::new(),
            watched: RangeSet::new(),
            mirrored: RangeSet::new(),
        };
        Ok((vm, number))
    }

    pub(super) fn is_in_use(&self) -> bool {
        self.vcpus.iter().any(Vcpu::is_in_use) || self.handle.is_open()
    }

    pub(super) fn change_zone(&self, call: &Call<'_>, register: bool) -> Result<u64> {
        let bytes = call
            .thread
            .read_vec(call.arguments[2], size_of::<kvm_coalesced_mmio_zone>())?;
        let zone = kvm_coalesced_mmio_zone {
            addr: read_field_at(&bytes, 0),
            size: read_field_at(&bytes, 8),
            __bindgen_anon_1: kvm_coalesced_mmio_zone__bindgen_ty_1 {
                pio: read_field_at(&bytes, 12),
            },
        };
        self.zones.change(&zone, register)?;
        Ok(0)
    }
}
