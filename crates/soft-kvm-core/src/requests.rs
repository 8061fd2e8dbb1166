//! KVM's descriptors and the handlers of their ioctls.

pub(crate) mod argument;
pub(crate) mod codes;
pub(crate) mod fork;
pub(crate) mod objects;
pub(crate) mod system;
pub(crate) mod vcpu;
pub(crate) mod vm;

use argument::Argument;
use objects::Object;

use crate::IoctlResult;
use crate::vm::host_memory;

pub(crate) fn ioctl(object: &Object, request: u32, argument: Argument) -> IoctlResult {
    let _internal = host_memory::InternalCallGuard::enter();
    let result = match object {
        Object::System => system::ioctl(request, argument),
        Object::Vm(vm) => vm.ioctl(request, argument),
        Object::Vcpu(vcpu) => vcpu.ioctl(request, argument),
        Object::Foreign => Err(libc::EIO),
    };
    result.inspect_err(|&errno| log_rejection(object, request, errno))
}

#[cold]
fn log_rejection(object: &Object, request: u32, errno: i32) {
    let kind = match object {
        // These are ordinary results of `KVM_RUN`.
        _ if matches!(errno, libc::EINTR | libc::EAGAIN) => return,
        Object::System => "system",
        Object::Vm(_) => "VM",
        Object::Vcpu(_) => "vCPU",
        Object::Foreign => "another process's",
    };
    let name = codes::name(request).unwrap_or("unknown");
    // Not `strerror`, which may open a message catalogue under the VMM's seccomp filter.
    env_log::log(
        log::Level::Debug,
        module_path!(),
        format_args!("rejected {kind} ioctl {request:#x} ({name}): errno {errno}"),
    );
}
