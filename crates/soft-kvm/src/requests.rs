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
    match object {
        Object::System => system::ioctl(request, argument),
        Object::Vm(vm) => vm.ioctl(request, argument),
        Object::Vcpu(vcpu) => vcpu.ioctl(request, argument),
        Object::Foreign => Err(libc::EIO),
    }
}
