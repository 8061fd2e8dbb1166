//! Chooses between the preloaded library and the server.

use std::env;
use std::ffi::OsString;
use std::path::Path;

use crate::elf::Elf;

pub(crate) const VARIABLE: &str = "SOFT_KVM_TRANSPORT";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    Preload,
    Server,
    /// The server, or the preloaded library on a host that cannot run the server.
    PreferServer,
}

pub(crate) fn choose(path: &Path, arguments: &[OsString]) -> Transport {
    let elf = Elf::read(path);
    match env::var(VARIABLE).as_deref() {
        Ok("preload") => Transport::Preload,
        Ok("server") => Transport::Server,
        _ if elf.as_ref().is_some_and(Elf::is_static) => Transport::Server,
        // Go makes system calls without the C library.
        _ if elf.as_ref().is_some_and(Elf::is_go) || uses_seccomp(path, arguments) => {
            Transport::PreferServer
        }
        _ => Transport::Preload,
    }
}

/// Whether the program is known to put its VMM under a seccomp filter, with which the preloaded
/// library cannot run guest code natively.
fn uses_seccomp(path: &Path, arguments: &[OsString]) -> bool {
    let value = |option: &str| {
        let mut words = arguments
            .iter()
            .filter_map(|word| word.to_str())
            .flat_map(|word| word.splitn(2, '='));
        words.find(|word| word.starts_with('-') && word.trim_start_matches('-') == option)?;
        words.next()
    };
    match path
        .file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default()
    {
        "virsh" | "virt-install" | "libvirtd" | "virtqemud" => true,
        "cloud-hypervisor" => value("seccomp") != Some("false"),
        name => {
            name.starts_with("qemu") && value("sandbox").is_some_and(|value| !value.contains("off"))
        }
    }
}
