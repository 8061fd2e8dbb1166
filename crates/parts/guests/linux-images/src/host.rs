//! The kernel of the host itself, for hosts without apt.

use std::cmp::Reverse;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::debian::{self, Files};
use crate::{Error, Net, Result, programs};

/// Finds the host's running kernel, or else its newest readable one, with its modules and busybox.
///
/// # Errors
///
/// If one of them is missing. The error suggests a fix.
pub fn obtain(net: Option<Net>) -> Result<Files> {
    let running = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let kernel = find_kernel(Path::new("/"), running.trim())?;
    let busybox =
        programs::find("busybox").ok_or_else(|| programs::missing_program_error("busybox"))?;
    Files::new(kernel, busybox, net)
}

fn find_kernel(root: &Path, running: &str) -> Result<PathBuf> {
    let mut all = debian::kernels_in(root);
    let is_running = |kernel: &Path| debian::release(kernel).is_some_and(|name| name == running);
    let age = |kernel: &Path| {
        let changed = kernel.metadata().and_then(|metadata| metadata.modified());
        Reverse(changed.unwrap_or(SystemTime::UNIX_EPOCH))
    };
    all.sort_by_cached_key(|kernel| (!is_running(kernel), age(kernel)));
    if let Some(kernel) = all.iter().find(|kernel| File::open(kernel).is_ok()) {
        return Ok(kernel.clone());
    }
    match all.first() {
        Some(kernel) => {
            let kernel = kernel.display();
            let remedy = format!("is readable only by root: sudo chmod a+r {kernel}");
            Err(Error::invalid(kernel, remedy))
        }
        None => Err(Error::missing(
            "this host has no kernel in /boot or /usr/lib/modules",
            "install the distribution's kernel package (kernel-core and kernel-modules on Fedora, \
             linux on Arch), or name a kernel with --kernel",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefers_running_kernel_then_newest() {
        let root = tempfile::tempdir().unwrap();
        let error = find_kernel(root.path(), "6.2").unwrap_err();
        assert!(error.to_string().contains("--kernel"), "{error}");
        fs::create_dir(root.path().join("boot")).unwrap();
        for (release, seconds) in [("6.1", 10), ("6.2", 20), ("6.3", 30)] {
            let file = File::create(root.path().join(format!("boot/vmlinuz-{release}"))).unwrap();
            let changed = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(seconds);
            file.set_modified(changed).unwrap();
        }
        let found = |running| find_kernel(root.path(), running).unwrap();
        assert_eq!(found("6.2"), root.path().join("boot/vmlinuz-6.2"));
        assert_eq!(found("5.0-other"), root.path().join("boot/vmlinuz-6.3"));
    }
}
