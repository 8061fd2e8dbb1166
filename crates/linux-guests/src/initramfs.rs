//! The initial RAM disk: busybox as init and shell, in a cpio archive.

mod archive;
mod caller;
mod commands;
mod drivers;
mod folders;
mod full_setup;
mod scripts;
mod streams;
mod trees;

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::PathBuf;

use crate::debian::{ModuleIndex, modules};
use crate::libraries;
use archive::{Archive, DIRECTORY, EXECUTABLE, FILE, FOR_EVERYBODY, LINK, PIPE};

pub use caller::Caller;
pub use full_setup::numeric_user;
pub use scripts::quoted;
pub use streams::Streams;
pub use trees::of_folders;
pub(crate) use trees::of_folders_without;

/// What the guest prints when user space is up; the session takes the time then.
pub const READY: &str = "softmetal: user space is up";

/// What the guest prints when its commands had files of the host and failed; their exit code
/// follows. With [`Streams`] it reports the code instead.
pub const FAILED: &str = "softmetal: the commands failed with code ";

/// What the guest prints before it ends without what it was to have; what that is follows.
pub const CANNOT: &str = "softmetal: cannot ";

/// How the guest's interface gets its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Addressing {
    /// It asks for one.
    Dhcp,
    /// The guest's commands see to it.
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
    RamDisk {
        commands,
        network: modules,
        ..RamDisk::new(busybox, addressing)
    }
    .build()
}

/// The archive of a guest with more than [`build`] gives it.
#[derive(Clone, Debug)]
pub struct RamDisk<'a> {
    busybox: &'a [u8],
    addressing: Addressing,
    commands: Option<&'a str>,
    network: &'a [PathBuf],
    disk: &'a [PathBuf],
    drivers: &'a [PathBuf],
    files: Option<&'a HostFiles>,
    folders: &'a [(String, String)],
    root: Option<&'a str>,
    shared_root: Option<&'a SharedRoot>,
    streams: Option<Streams>,
    programs: &'a [(String, Vec<u8>)],
    user: Option<&'a str>,
    own_kernel: bool,
    virtio_fs_tools: bool,
    late_processors: bool,
    later: bool,
    full_setup: bool,
    module_index: Option<&'a ModuleIndex>,
    caller: Option<&'a Caller>,
}

/// Files of the host that the guest sees, shared by the tag [`SHARE`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostFiles {
    /// Where the guest has the shared folder.
    pub at: String,
    /// Whether the guest's programs are the host's: the folder [`TOOLS`] is `/` then, and `at` is
    /// where the host has the folder.
    pub tools: bool,
}

/// A folder of the host that has the guest's whole system, which starts there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedRoot {
    /// The folder's tag.
    pub tag: String,
    /// What the kernel mounts 9p folders with (`rootflags=`).
    pub options: String,
    /// The program that is started, with its arguments.
    pub init: String,
}

/// The tag of a shared folder.
pub const SHARE: &str = "share";
/// The tag of the host's root.
pub const TOOLS: &str = "tools";

impl<'a> RamDisk<'a> {
    /// A guest that offers a shell.
    #[must_use]
    pub fn new(busybox: &'a [u8], addressing: Addressing) -> Self {
        Self {
            busybox,
            addressing,
            commands: None,
            network: &[],
            disk: &[],
            drivers: &[],
            files: None,
            folders: &[],
            root: None,
            shared_root: None,
            streams: None,
            programs: &[],
            user: None,
            own_kernel: false,
            virtio_fs_tools: false,
            late_processors: false,
            later: false,
            full_setup: false,
            module_index: None,
            caller: None,
        }
    }

    /// Has the guest run `commands` and power off instead, if there are any.
    #[must_use]
    pub fn with_commands(self, commands: Option<&'a str>) -> Self {
        Self { commands, ..self }
    }

    /// Modules for the network adapter, in the order in which they go in; the guest then brings the
    /// interface up.
    #[must_use]
    pub fn with_network(self, network: &'a [PathBuf]) -> Self {
        Self { network, ..self }
    }

    /// Modules for disks, likewise.
    #[must_use]
    pub fn with_disk(self, disk: &'a [PathBuf]) -> Self {
        Self { disk, ..self }
    }

    /// Modules that the guest loads when it needs them, such as file systems; each comes after
    /// those that it needs.
    #[must_use]
    pub fn with_drivers(self, drivers: &'a [PathBuf]) -> Self {
        Self { drivers, ..self }
    }

    /// Mounts files of the host, and runs the commands there; the modules that it takes are
    /// [`with_disk`](Self::with_disk)'s.
    #[must_use]
    pub fn with_host_files(self, files: Option<&'a HostFiles>) -> Self {
        Self { files, ..self }
    }

    /// Mounts the folder [`TOOLS`] by virtio-fs instead of 9p.
    #[must_use]
    pub fn with_virtio_fs_tools(self, virtio_fs_tools: bool) -> Self {
        Self {
            virtio_fs_tools,
            ..self
        }
    }

    /// Mounts further folders of the host, each by its tag, at its place.
    #[must_use]
    pub fn with_folders(self, folders: &'a [(String, String)]) -> Self {
        Self { folders, ..self }
    }

    /// Has a user run the commands whom the guest knows by name; else root does.
    #[must_use]
    pub fn with_user(self, user: Option<&'a str>) -> Self {
        Self { user, ..self }
    }

    /// The kernel may be anybody's: the guest names the options that it was built without, of those
    /// that it takes.
    #[must_use]
    pub fn with_own_kernel(self, own_kernel: bool) -> Self {
        Self { own_kernel, ..self }
    }

    /// Starts the processors that the kernel has left out, as with `maxcpus=1`, once the guest is
    /// set up.
    #[must_use]
    pub fn with_late_processors(self, late_processors: bool) -> Self {
        Self {
            late_processors,
            ..self
        }
    }

    /// The guest waits for what [`start`](Self::start) makes, so that a machine which is saved then
    /// can run any commands.
    #[must_use]
    pub fn with_commands_later(self, later: bool) -> Self {
        Self { later, ..self }
    }

    /// Mounts this disk, such as `/dev/vda`, and starts the system that is on it, in place of the
    /// commands and the shell. With [`Streams`] the commands run in that system's files.
    #[must_use]
    pub fn with_root(self, root: Option<&'a str>) -> Self {
        Self { root, ..self }
    }

    /// Mounts this folder of the host and starts the system there, as a kernel does by itself that
    /// has the drivers built in.
    #[must_use]
    pub fn with_shared_root(self, shared_root: Option<&'a SharedRoot>) -> Self {
        Self {
            shared_root,
            ..self
        }
    }

    /// Has the commands' streams apart, and their exit code reported.
    #[must_use]
    pub fn with_streams(self, streams: Option<Streams>) -> Self {
        Self { streams, ..self }
    }

    /// Adds programs, by their path without the first slash.
    #[must_use]
    pub fn with_programs(self, programs: &'a [(String, Vec<u8>)]) -> Self {
        Self { programs, ..self }
    }

    /// Builds the archive.
    ///
    /// # Errors
    ///
    /// When a module cannot be read, or a library of a busybox that is linked dynamically.
    pub fn build(&self) -> io::Result<Vec<u8>> {
        let mut archive = Archive::default();
        for directory in [
            "bin", "dev", "etc", "lib", "mnt", "proc", "root", "run", "sbin", "sys", "usr",
            "usr/bin", "usr/sbin", "var",
        ] {
            archive.add(directory, DIRECTORY, b"")?;
        }
        for directory in ["tmp", "var/tmp"] {
            archive.add(directory, FOR_EVERYBODY, b"")?;
        }
        for (name, contents) in scripts::FILES {
            archive.add(name, FILE, contents.as_bytes())?;
        }
        archive.add("bin/busybox", EXECUTABLE, self.busybox)?;
        archive.add("bin/sh", LINK, b"busybox")?;
        for (path, library) in libraries::of(self.busybox)? {
            archive.add_with_folders(&path, EXECUTABLE, &library)?;
        }
        for (path, program) in self.programs {
            archive.add_with_folders(path, EXECUTABLE, program)?;
        }
        if self.starts_system() {
            let init = self.shared_root.map_or("/sbin/init", |root| &root.init);
            archive.add("init", EXECUTABLE, scripts::start(init).as_bytes())?;
        } else {
            // The kernel starts /init; as PID 1 under this name, busybox is an init with an
            // inittab.
            archive.add("init", LINK, b"bin/busybox")?;
        }
        let mut setup = String::new();
        if self.is_full() {
            setup += &self.add_full_setup(&mut archive)?;
        }
        setup += &self.modules(&mut archive)?;
        if self.own_kernel {
            setup += &scripts::checks(self.streams.is_some(), self.files.is_some());
        }
        if let Some(files) = self.files {
            setup += &files.tools(self.virtio_fs_tools, &self.complete_root("/host"));
        }
        if !self.later {
            setup += &self.mounts();
        }
        if self.late_processors {
            setup += scripts::PROCESSORS;
        }
        archive.add("etc/rc", EXECUTABLE, scripts::rc(&setup).as_bytes())?;
        if (self.later || self.reports()) && !self.is_full() {
            for pipe in streams::PIPES {
                archive.add(pipe, PIPE, b"")?;
            }
        }
        for (name, mode, text) in self.init() {
            archive.add(name, mode, text.as_bytes())?;
        }
        if self.usable_module_index().is_none() {
            drivers::add(&mut archive, self.drivers)?;
        }
        archive.finish()
    }

    /// What tells this RAM disk from others, without making it: all that it is made of, and its
    /// files by their age.
    ///
    /// # Errors
    ///
    /// When a module is not there.
    pub fn identity(&self) -> io::Result<String> {
        let mut contents = DefaultHasher::new();
        (self.busybox, self.programs).hash(&mut contents);
        let mut described = Self {
            busybox: &[],
            programs: &[],
            ..self.clone()
        };
        if self.later {
            // What `start` says is not in here.
            described = Self {
                commands: None,
                files: None,
                folders: &[],
                user: None,
                caller: None,
                ..described
            };
        }
        // Where folders are is told later, but not how many there are.
        let files = self.files.map(|files| (files.tools, self.folders.len()));
        let contents = contents.finish();
        let mut identity = format!("{described:?} {contents} {files:?}");
        let files = self.disk.iter().chain(self.network).chain(self.drivers);
        for file in files.filter(|file| modules::name(file).is_some()) {
            let metadata = file.metadata()?;
            identity += &format!(" {} {:?}", metadata.len(), metadata.modified()?);
        }
        Ok(identity)
    }

    /// Adds the modules that go in at the start; what loads them.
    fn modules(&self, archive: &mut Archive) -> io::Result<String> {
        let mut setup = String::new();
        let mut known = HashSet::new();
        for file in self.disk.iter().chain(self.network) {
            // Else it is the list of what needs no file.
            let Some(module) = modules::name(file) else {
                continue;
            };
            // Disks and networks have modules in common.
            if known.insert(module.clone()) {
                archive.add(&format!("lib/{module}.ko"), FILE, &modules::read(file)?)?;
                setup += &scripts::insert(&module);
            }
        }
        if !self.network.is_empty() {
            setup += scripts::UP;
            if self.addressing == Addressing::Dhcp {
                setup += scripts::DHCP;
            }
            archive.add("etc/udhcpc", EXECUTABLE, scripts::UDHCPC.as_bytes())?;
        }
        Ok(setup)
    }
}
