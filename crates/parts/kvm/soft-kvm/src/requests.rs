//! Passes the ioctls of a VMM in this process to the core.

use std::ffi::c_int;
use std::os::fd::{AsFd, FromRawFd, OwnedFd};
use std::sync::Arc;
use std::{fs, ptr};

use soft_kvm_core::seccomp::has_seccomp;
use soft_kvm_core::{
    Argument, Caller, IoctlResult, RunPage, Vm, codes, log_rejection, system_ioctl,
};

use crate::objects::{self, Object};
use crate::{allocator, errno, host_memory, logger};

/// # Safety
///
/// `value` must be valid for `request`, as KVM's API documentation specifies.
pub(crate) unsafe fn ioctl(object: &Object, request: u32, value: u64) -> IoctlResult {
    let _internal = host_memory::InternalCallGuard::enter();
    if matches!(object, Object::System) {
        logger::init_if_preloaded();
    }
    let argument = Argument::new(&ThisProcess, value);
    let (kind, result) = match (object, request) {
        // Only the default VM type, 0, is supported.
        (Object::System, codes::CREATE_VM) if value == 0 => ("system", create_vm()),
        (Object::System, _) => ("system", system_ioctl(request, argument)),
        (Object::Vm(vm), codes::CREATE_VCPU) => ("VM", create_vcpu(vm, value)),
        (Object::Vm(vm), codes::SET_USER_MEMORY_REGION) => {
            let set = |region| host_memory::set_slot(vm, &region);
            ("VM", argument.region().and_then(set))
        }
        (Object::Vm(vm), _) => ("VM", vm.ioctl(request, argument)),
        (Object::Vcpu(vcpu), _) => ("vCPU", vcpu.ioctl(request, argument)),
        (Object::Foreign, _) => ("another process's", Err(libc::EIO)),
    };
    result.inspect_err(|&errno| log_rejection(kind, request, errno))
}

fn create_vm() -> IoctlResult {
    match kvm_launcher::check_in_process(has_seccomp()) {
        Ok(None) => {}
        Ok(Some(message)) => log::warn!("{message}"),
        Err(message) => {
            log::error!("{message}");
            return Err(libc::EPERM);
        }
    }
    allocator::preload_overcommit_setting();
    soft_kvm_core::translations::open(true);
    let vm = Vm::new();
    vm.set_ring_file(objects::create_file()?)?;
    objects::register(objects::create_file()?, Object::Vm(vm))
}

fn create_vcpu(vm: &Arc<Vm>, id: u64) -> IoctlResult {
    let file = objects::create_file()?;
    let vcpu = vm.create_vcpu(id, RunPage::map(file.as_fd())?)?;

    objects::register(file, Object::Vcpu(Arc::new(vcpu)))
}

/// A caller in this process, whose non-null pointers are trusted. Only [`ioctl`] may use it.
#[derive(Debug)]
struct ThisProcess;

fn pointer(address: u64) -> Result<*mut u8, c_int> {
    match address {
        0 => Err(libc::EFAULT),
        _ => Ok(ptr::with_exposed_provenance_mut(address as usize)),
    }
}

impl Caller for ThisProcess {
    fn read(&self, address: u64, bytes: &mut [u8]) -> Result<(), c_int> {
        // SAFETY: the caller of `ioctl` guarantees that the request's input is readable.
        unsafe { pointer(address)?.copy_to(bytes.as_mut_ptr(), bytes.len()) };
        Ok(())
    }

    fn write(&self, address: u64, bytes: &[u8]) -> Result<(), c_int> {
        // SAFETY: the caller of `ioctl` guarantees that the request's output is writable.
        unsafe { pointer(address)?.copy_from(bytes.as_ptr(), bytes.len()) };
        Ok(())
    }

    fn eventfd(&self, fd: c_int) -> Result<OwnedFd, c_int> {
        // SAFETY: the call fails for a number that is not open.
        let copy = unsafe { libc::fcntl(fd, libc::F_DUPFD_CLOEXEC, 3) };
        if copy < 0 {
            return Err(errno());
        }
        // SAFETY: the descriptor was just created, and has no other owner.
        let copy = unsafe { OwnedFd::from_raw_fd(copy) };
        if !has_seccomp()
            && let Ok(name) = fs::read_link(format!("/proc/self/fd/{fd}"))
            && name.as_os_str() != "anon_inode:[eventfd]"
        {
            return Err(libc::EINVAL);
        }
        Ok(copy)
    }
}
