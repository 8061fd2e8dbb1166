//! The handlers of KVM's ioctls.

pub(crate) mod argument;
pub mod codes;
pub(crate) mod system;
pub(crate) mod vcpu;
pub(crate) mod vm;

/// Logs a failed ioctl on a `kind` of descriptor, such as "VM".
#[cold]
pub fn log_rejection(kind: &str, request: u32, errno: i32) {
    // Do not log errors that are ordinary results of `KVM_RUN`.
    if matches!(errno, libc::EINTR | libc::EAGAIN) {
        return;
    }
    let name = codes::name(request).unwrap_or("unknown");
    // Avoid `strerror`, which may open a message catalogue under the VMM's seccomp filter.
    log::debug!(target: "soft_kvm::requests", "rejected {kind} ioctl {request:#x} ({name}): errno {errno}");
}
