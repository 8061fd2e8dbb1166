//! The builder of an initramfs, and the order in which it adds the parts.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::PathBuf;

use super::archive::{EXECUTABLE, PIPE};
use super::{
    Addressing, Caller, Descriptors, InputFile, KernelLog, Overlay, Program, ScratchDisk, Shell,
    Streams, base, drivers, full_setup, scripts, shares, streams,
};
use crate::debian::{ModuleIndex, modules};

/// An initramfs builder, with more options than [`build`](super::build).
#[derive(Clone, Debug)]
pub struct RamDisk<'a> {
    pub(super) busybox: &'a [u8],
    pub(super) addressing: Addressing,
    pub(super) commands: Option<&'a str>,
    pub(super) network: &'a [PathBuf],
    pub(super) disk: &'a [PathBuf],
    pub(super) drivers: &'a [PathBuf],
    pub(super) files: Option<&'a HostFiles>,
    pub(super) folders: &'a [(String, String)],
    pub(super) root: Option<&'a str>,
    pub(super) shared_root: Option<&'a SharedRoot>,
    pub(super) streams: Option<Streams>,
    pub(super) descriptors: Option<Descriptors>,
    pub(super) input_file: Option<&'a InputFile>,
    pub(super) kernel_log: Option<KernelLog>,
    pub(super) shell: Option<&'a Shell>,
    pub(super) programs: &'a [(String, Vec<u8>)],
    pub(super) user: Option<&'a str>,
    pub(super) own_kernel: bool,
    pub(super) uncached_9p: bool,
    pub(super) virtio_fs_tools: bool,
    pub(super) virtio_fs: bool,
    pub(super) late_processors: bool,
    pub(super) later: bool,
    pub(super) full_setup: bool,
    pub(super) module_index: Option<&'a ModuleIndex>,
    pub(super) caller: Option<&'a Caller>,
    pub(super) share_agent: bool,
    pub(super) supervisor: bool,
    pub(super) quick_power_off: bool,
    pub(super) direct_program: Option<&'a Program>,
    pub(super) overlay: Option<&'a Overlay>,
    pub(super) private_tags: &'a [String],
    pub(super) scratch_disk: Option<&'a ScratchDisk>,
}

/// Files of the host that the guest sees, shared by the tag [`SHARE`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostFiles {
    /// The mount point in the guest.
    pub at: String,
    /// Whether the guest runs the host's programs. The [`TOOLS`] share is then its root, and `at`
    /// equals the host path.
    pub tools: bool,
}

/// A host directory that the guest boots from as its root file system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedRoot {
    /// The directory's tag.
    pub tag: String,
    /// The 9p mount options (`rootflags=`).
    pub options: String,
    /// The path of the init program.
    pub init: String,
}

/// The tag of a shared directory.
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
            descriptors: None,
            input_file: None,
            kernel_log: None,
            shell: None,
            programs: &[],
            user: None,
            own_kernel: false,
            uncached_9p: false,
            virtio_fs_tools: false,
            virtio_fs: false,
            late_processors: false,
            later: false,
            full_setup: false,
            module_index: None,
            caller: None,
            share_agent: false,
            supervisor: false,
            private_tags: &[],
            scratch_disk: None,
            direct_program: None,
            quick_power_off: false,
            overlay: None,
        }
    }

    /// Makes the guest run `commands` and power off instead of offering a shell.
    #[must_use]
    pub fn with_commands(self, commands: Option<&'a str>) -> Self {
        Self { commands, ..self }
    }

    /// Sets the NIC's modules, in load order. The guest then brings the interface up.
    #[must_use]
    pub fn with_network(self, network: &'a [PathBuf]) -> Self {
        Self { network, ..self }
    }

    /// Sets the disk modules, in load order.
    #[must_use]
    pub fn with_disk(self, disk: &'a [PathBuf]) -> Self {
        Self { disk, ..self }
    }

    /// Sets modules to load on demand, such as file systems. Each must follow its dependencies.
    #[must_use]
    pub fn with_drivers(self, drivers: &'a [PathBuf]) -> Self {
        Self { drivers, ..self }
    }

    /// Mounts a host directory and runs the commands in it. Pass the required modules to
    /// [`with_disk`](Self::with_disk).
    #[must_use]
    pub fn with_host_files(self, files: Option<&'a HostFiles>) -> Self {
        Self { files, ..self }
    }

    /// Mounts the directory [`TOOLS`] by virtio-fs instead of 9p.
    #[must_use]
    pub fn with_virtio_fs_tools(self, virtio_fs_tools: bool) -> Self {
        Self {
            virtio_fs_tools,
            ..self
        }
    }

    /// Mounts all host directories by virtio-fs instead of 9p. With [`Streams`], the host must then
    /// answer [`Streams::TIME_REQUEST`], and a guest without a supervisor handles
    /// [`Streams::SYNC`], [`Streams::REFRESH`] and [`Streams::WAITER`].
    #[must_use]
    pub fn with_virtio_fs(self, virtio_fs: bool) -> Self {
        Self { virtio_fs, ..self }
    }

    /// Mounts more host directories, each given as tag and mount point.
    #[must_use]
    pub fn with_folders(self, folders: &'a [(String, String)]) -> Self {
        Self { folders, ..self }
    }

    /// Runs the commands as this guest user instead of root.
    #[must_use]
    pub fn with_user(self, user: Option<&'a str>) -> Self {
        Self { user, ..self }
    }

    /// Makes the guest check a custom kernel for required config options and report missing ones.
    #[must_use]
    pub fn with_own_kernel(self, own_kernel: bool) -> Self {
        Self { own_kernel, ..self }
    }

    /// After setup, brings online the vCPUs that the kernel skipped, as with `maxcpus=1`.
    #[must_use]
    pub fn with_late_processors(self, late_processors: bool) -> Self {
        Self {
            late_processors,
            ..self
        }
    }

    /// Makes the guest wait for the script from [`start`](Self::start), so that a snapshot taken at
    /// that point can run any commands.
    #[must_use]
    pub fn with_commands_later(self, later: bool) -> Self {
        Self { later, ..self }
    }

    /// Boots the system on this disk, such as `/dev/vda`, instead of running commands or a shell.
    /// With [`Streams`], the commands run with that disk as their root.
    #[must_use]
    pub fn with_root(self, root: Option<&'a str>) -> Self {
        Self { root, ..self }
    }

    /// Boots from a shared host directory, as a kernel with built-in drivers could without an
    /// initramfs.
    #[must_use]
    pub fn with_shared_root(self, shared_root: Option<&'a SharedRoot>) -> Self {
        Self {
            shared_root,
            ..self
        }
    }

    /// Connects the commands' standard streams to the host, and reports their exit code.
    #[must_use]
    pub fn with_streams(self, streams: Option<Streams>) -> Self {
        Self { streams, ..self }
    }

    /// Runs commands that have [`Streams`] under a supervisor, a statically linked agent that
    /// replaces the shell scripts. The supervisor sends [`Streams::STARTED`], and then handles
    /// [`Streams::SIGNAL`] and [`Streams::KILL`]. This option also creates `/dev/stdin`,
    /// `/dev/stdout` and `/dev/stderr`, even in a guest that runs no supervisor.
    ///
    /// This is off by default, because the digest of a run depends on each byte of the initramfs.
    #[must_use]
    pub fn with_supervisor(self, supervisor: bool) -> Self {
        Self { supervisor, ..self }
    }

    /// Mounts an overlay, in a guest with a supervisor, the full setup and the host's programs.
    /// Pass the module `overlay` to [`with_disk`](Self::with_disk).
    #[must_use]
    pub fn with_overlay(self, overlay: Option<&'a Overlay>) -> Self {
        Self { overlay, ..self }
    }

    /// Adds executables, each with its path relative to the root.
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
        let mut archive = base::archive(self.busybox)?;
        for (path, program) in self.programs {
            archive.add_with_parents(path, EXECUTABLE, program)?;
        }
        if self.share_agent || self.is_supervised() {
            archive.add(shares::AGENT_PATH, EXECUTABLE, shares::AGENT)?;
        }
        if self.starts_system() {
            let init = self.shared_root.map_or("/sbin/init", |root| &root.init);
            archive.add(
                "init",
                EXECUTABLE,
                scripts::switch_root_script(init).as_bytes(),
            )?;
        } else {
            base::add_busybox_init(&mut archive)?;
        }
        let mut setup = String::new();
        if self.has_full_setup() {
            setup += &self.add_full_setup(&mut archive)?;
        } else if self.supervisor && !self.starts_system() {
            full_setup::add_stream_links(&mut archive)?;
            setup += "cp -a /etc/dev /\n";
        }
        setup += &base::add_modules(&mut archive, self.disk, self.network, self.addressing)?;
        if self.own_kernel {
            if self.supervisor {
                setup += &scripts::setup_failure_shell_function();
            }
            let needs_9p = self.files.is_some() && !self.virtio_fs;
            setup += &scripts::kernel_feature_checks(self.streams.is_some(), needs_9p);
        }
        if self.is_supervised() {
            setup += &self.mount_root();
        } else if !self.later {
            setup += &(self.mount_tools() + &self.mounts());
        } else if !self.virtio_fs {
            // Mount the host's root before the snapshot only over 9p. A virtio-fs mount would tie
            // the snapshot to the host's files.
            setup += &self.mount_tools();
        }
        setup.extend(self.scratch_disk.map(ScratchDisk::setup_script));
        if self.late_processors {
            setup += scripts::PROCESSORS;
        }
        archive.add("etc/rc", EXECUTABLE, scripts::rc(&setup).as_bytes())?;
        if (self.later || self.reports_exit_code())
            && !self.has_full_setup()
            && !self.is_supervised()
        {
            for pipe in streams::PIPES {
                archive.add(pipe, PIPE, b"")?;
            }
        }
        if self.is_supervised() {
            self.add_supervisor(&mut archive)?;
        } else {
            for (name, mode, text) in self.init_files() {
                archive.add(name, mode, text.as_bytes())?;
            }
        }
        if self.usable_module_index().is_none() {
            drivers::add_drivers(&mut archive, self.drivers)?;
        }
        archive.finish()
    }

    /// A cache key for this initramfs, computed without building it. It covers the settings, the
    /// programs, and each module's size and mtime.
    ///
    /// # Errors
    ///
    /// If a module is missing.
    pub fn identity(&self) -> io::Result<String> {
        let mut contents = DefaultHasher::new();
        (self.busybox, self.programs).hash(&mut contents);
        let mut described = Self {
            busybox: &[],
            programs: &[],
            ..self.clone()
        };
        if self.later {
            // Exclude the settings that `start` sends later.
            described = Self {
                commands: None,
                descriptors: None,
                input_file: None,
                kernel_log: None,
                files: None,
                folders: &[],
                user: None,
                caller: None,
                overlay: None,
                quick_power_off: false,
                direct_program: None,
                private_tags: &[],
                uncached_9p: self.uncached_9p && !self.virtio_fs,
                ..described
            };
        }
        // Include the number of shares in the key, but not their mount points, which are sent
        // later. With a supervisor and virtio-fs, leave out the number too, because the supervisor
        // can mount any device that the machine has.
        let is_fixed = !(self.is_supervised() && self.virtio_fs);
        let count = is_fixed.then_some(self.folders.len());
        let files = self.files.map(|files| (files.tools, count));
        let contents = contents.finish();
        let mut identity = format!("{described:?} {contents} {files:?}");
        let files = self.disk.iter().chain(self.network).chain(self.drivers);
        for file in files.filter(|file| modules::name(file).is_some()) {
            let metadata = file.metadata()?;
            identity += &format!(" {} {:?}", metadata.len(), metadata.modified()?);
        }
        Ok(identity)
    }
}
