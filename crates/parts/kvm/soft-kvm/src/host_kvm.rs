//! Chooses between the host's KVM and this library.

use std::ffi::c_int;
use std::sync::LazyLock;

/// Selects the backend: `host` or `soft`. By default the host's KVM is used if the CPU has VMX or
/// SVM and this user can open `/dev/kvm`.
const BACKEND_VARIABLE: &str = "SOFT_KVM";

pub(crate) fn has_kvm() -> bool {
    static HAS_KVM: LazyLock<bool> =
        LazyLock::new(|| match std::env::var(BACKEND_VARIABLE).as_deref() {
            Ok("host") => true,
            // Even with `soft`, use the server if this process runs under one, so that no
            // descendant of a VMM escapes the server's sandbox.
            Ok("soft") => open_status().is_some_and(|status| is_from_server(&status)),
            // Detect the server directly, because the VMM may have cleared the `SOFT_KVM=host` that
            // the server sets.
            _ => {
                open_status().is_some_and(|status| is_from_server(&status) || has_virtualization())
            }
        });
    *HAS_KVM
}

/// Whether the CPU has VMX or SVM. Some hosts have a `/dev/kvm` without either, which is slower
/// than translated code.
fn has_virtualization() -> bool {
    let text = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let flags = text.lines().find(|line| line.starts_with("flags"));
    flags.is_some_and(|flags| {
        let mut flags = flags.split_ascii_whitespace();
        flags.any(|flag| matches!(flag, "vmx" | "svm"))
    })
}

/// Whether the opened `/dev/kvm` comes from the server. The server hands out a memfd, which unlike
/// a placeholder in `/dev` has no links.
fn is_from_server(status: &libc::stat) -> bool {
    status.st_mode & libc::S_IFMT == libc::S_IFREG && status.st_nlink == 0
}

/// The status of the file that opening `/dev/kvm` gives, if that succeeds.
fn open_status() -> Option<libc::stat> {
    let (path, flags) = (c"/dev/kvm".as_ptr(), libc::O_RDWR | libc::O_CLOEXEC);
    // SAFETY: the path is a C string.
    let file = unsafe { libc::syscall(libc::SYS_openat, libc::AT_FDCWD, path, flags) } as c_int;
    if file < 0 {
        return None;
    }
    // SAFETY: the structure has only integers.
    let mut status: libc::stat = unsafe { std::mem::zeroed() };
    // SAFETY: the kernel writes one such structure.
    let result = unsafe { libc::syscall(libc::SYS_fstat, file, &raw mut status) };
    // SAFETY: the file was opened above.
    unsafe { libc::syscall(libc::SYS_close, file) };
    (result == 0).then_some(status)
}
