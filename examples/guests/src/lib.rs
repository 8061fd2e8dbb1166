//! The former name of [`linux_guests`]. New programs use that crate.
//!
//! Functions return `anyhow::Result` as they did under this name.
#![forbid(unsafe_code)]

mod files;
mod machines;
mod packed;

pub use linux_guests::*;
pub use packed::Packed;

/// Converts to the types of the former name. Most are the same.
trait Former<T> {
    fn into_former(self) -> T;
}

impl<T> Former<T> for T {
    fn into_former(self) -> T {
        self
    }
}

macro_rules! as_before {
    ($module:ident: $(fn $name:ident($($argument:ident: $of:ty),*) -> $out:ty;)*) => { $(
        #[doc = concat!("See [`linux_guests::", stringify!($module), "::", stringify!($name), "`].")]
        ///
        /// # Errors
        ///
        /// The errors of the wrapped `linux_guests` function.
        pub fn $name($($argument: $of),*) -> anyhow::Result<$out> {
            let done = linux_guests::$module::$name($($argument),*)?;
            Ok(Former::<$out>::into_former(done))
        }
    )* };
}

/// Debian's packages by name.
pub mod debian {
    use std::path::{Path, PathBuf};

    use linux_guests::{Flavour, Net};

    use crate::Former;
    pub use crate::files::Files;
    pub use linux_guests::debian::*;

    as_before! {
        debian:
        fn obtain(flavour: Flavour, net: Option<Net>) -> Files;
        fn obtain_version(version: &str, flavour: Flavour, net: Option<Net>) -> Files;
        fn beside(kernel: &Path, net: Option<Net>) -> Files;
        fn package(name: &str) -> PathBuf;
        fn packages(names: &[&str]) -> Vec<PathBuf>;
    }
}

/// The host's own kernel.
pub mod host {
    use linux_guests::Net;

    use crate::Former;
    use crate::files::Files;

    as_before! {
        host:
        fn obtain(net: Option<Net>) -> Files;
    }
}

/// The cache directory for packages.
pub mod cache {
    use std::path::PathBuf;

    use crate::Former;
    pub use linux_guests::cache::*;

    as_before! {
        cache:
        fn directory() -> PathBuf;
    }
}

/// Disks with ext4.
pub mod ext4 {
    use std::path::Path;

    use crate::Former;
    pub use linux_guests::ext4::*;

    as_before! {
        ext4:
        fn make(disk: &Path, mebibytes: u32) -> ();
        fn check(disk: &Path) -> ();
        fn read(disk: &Path, file: &str) -> Vec<u8>;
        fn copy(disk: &Path, into: &Path) -> ();
    }
}

/// Standard output and standard error.
pub mod output {
    use std::path::PathBuf;

    use crate::Former;
    pub use linux_guests::output::*;

    as_before! {
        output:
        fn can_write(file: Option<&PathBuf>) -> ();
    }
}

/// Host directories that are shared with a guest.
pub mod share {
    use std::path::Path;

    use linux_guests::machine::virtio_9p::Folder;

    use crate::Former;
    pub use linux_guests::share::*;

    as_before! {
        share:
        fn open(path: &Path, read_only: bool) -> Folder;
    }
}

/// Initramfs archives.
pub mod initramfs {
    use std::path::PathBuf;

    use crate::Former;
    pub use linux_guests::initramfs::*;

    as_before! {
        initramfs:
        fn of_folders(roots: &[PathBuf]) -> Vec<u8>;
    }
}

/// Guests that run a script.
pub mod scripted {
    use linux_guests::initramfs::Addressing;
    use linux_guests::machine::StartState;
    use linux_guests::machine::kernel::Ram;

    use crate::Former;
    pub use crate::machines::{Scripted, load_own};
    pub use linux_guests::scripted::*;

    as_before! {
        scripted:
        fn load_cloud(ram: &Ram, processors: u8, script: &str, drivers: &[&str], addressing: Addressing, seed: [u8; 32]) -> StartState;
    }
}

/// A server for gdb.
pub mod gdb {
    use std::net::TcpStream;

    use linux_guests::machine::{Board, DbtEngine, Replay};

    use crate::Former;
    pub use crate::machines::Server;
    pub use linux_guests::gdb::*;

    as_before! {
        gdb:
        fn debug(stream: TcpStream, machine: (&mut DbtEngine, &mut Board), way: Way, screen: &mut dyn Screen) -> (Left, Replay);
    }
}
