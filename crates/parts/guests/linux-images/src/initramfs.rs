//! Builds an initramfs: a cpio archive with busybox as init and shell.

mod archive;
mod base;
#[cfg(feature = "full")]
mod caller;
#[cfg(feature = "full")]
mod commands;
#[cfg(feature = "full")]
mod descriptors;
#[cfg(feature = "full")]
mod drivers;
#[cfg(feature = "full")]
mod full_setup;
#[cfg(feature = "full")]
mod kernel_log;
#[cfg(feature = "full")]
mod mounts;
#[cfg(feature = "full")]
mod overlay;
#[cfg(feature = "full")]
mod plan;
#[cfg(feature = "full")]
mod private;
#[cfg(feature = "full")]
mod program;
#[cfg(feature = "full")]
mod ram_disk;
mod scripts;
#[cfg(feature = "full")]
mod setup_layer;
#[cfg(feature = "full")]
mod shares;
#[cfg(feature = "full")]
mod shell;
#[cfg(feature = "full")]
mod streams;
#[cfg(feature = "full")]
mod supervisor;
#[cfg(feature = "full")]
mod system_tools;
#[cfg(feature = "full")]
mod trees;

use std::io;
use std::path::PathBuf;

use archive::EXECUTABLE;

pub use scripts::quoted;
#[cfg(feature = "full")]
pub use {
    caller::Caller,
    descriptors::{Descriptor, Descriptors, InputFile, WindowSize},
    full_setup::numeric_user,
    kernel_log::KernelLog,
    overlay::Overlay,
    private::ScratchDisk,
    program::Program,
    ram_disk::{HostFiles, RamDisk, SHARE, SharedRoot, TOOLS},
    shell::Shell,
    streams::Streams,
    trees::{of_dirs_excluding, of_folders},
};

/// The line that the guest prints once user space is up; used to time the boot.
pub const READY: &str = "softmetal: user space is up";

/// The prefix of the exit code that the guest prints when commands on shared files fail. With
/// [`Streams`] the code goes to the control port instead.
pub const FAILED: &str = "softmetal: the commands failed with code ";

/// The prefix of the message that the guest prints before it powers off after a setup failure.
pub const CANNOT: &str = "softmetal: cannot ";

/// How the guest's interface gets its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Addressing {
    /// The guest uses DHCP.
    Dhcp,
    /// The guest's commands configure the address.
    Manual,
}

/// Builds the archive. With `commands` the guest runs them and powers off, else it offers a shell.
/// With `modules` it loads them in this order, and brings the interface up.
///
/// # Errors
///
/// When a module cannot be read.
pub fn build(
    busybox: &[u8],
    commands: Option<&str>,
    modules: &[PathBuf],
    addressing: Addressing,
) -> io::Result<Vec<u8>> {
    let mut archive = base::archive(busybox)?;
    base::add_busybox_init(&mut archive)?;
    let setup = base::add_modules(&mut archive, &[], modules, addressing)?;
    archive.add("etc/rc", EXECUTABLE, scripts::rc(&setup).as_bytes())?;
    for (name, mode, text) in base::init_files(commands.is_some()) {
        archive.add(name, mode, text.as_bytes())?;
    }
    let run = commands.map(base::script).unwrap_or_default();
    archive.add("etc/run", EXECUTABLE, run.as_bytes())?;
    archive.finish()
}

#[cfg(all(test, feature = "full"))]
mod tests {
    use super::*;

    #[test]
    fn build_gives_the_bytes_of_a_minimal_ram_disk() {
        let directory = tempfile::tempdir().unwrap();
        let module = directory.path().join("e1000.ko");
        std::fs::write(&module, "code").unwrap();
        for commands in [None, Some("uname")] {
            for modules in [&[][..], std::slice::from_ref(&module)] {
                let disk = RamDisk::new(b"busybox", Addressing::Dhcp)
                    .with_commands(commands)
                    .with_network(modules);
                let built = build(b"busybox", commands, modules, Addressing::Dhcp).unwrap();
                assert!(built == disk.build().unwrap(), "{commands:?} {modules:?}");
            }
        }
    }
}
