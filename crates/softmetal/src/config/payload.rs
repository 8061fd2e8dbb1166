//! The kernel, initramfs and firmware.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use clap::Args;

use super::GuestArg;

#[derive(Clone, Debug, Args)]
pub(crate) struct PayloadArgs {
    /// The system to boot without --kernel.
    #[arg(long, value_enum, default_value_t = GuestArg::Cloud)]
    pub(crate) guest: GuestArg,
    /// A kernel image, a version such as 6.1, or latest.
    ///
    /// An image is a Linux bzImage, a 64-bit ELF kernel or a Multiboot image, and may be
    /// compressed. A version selects Debian's newest such kernel; "softmetal kernels" lists them.
    /// Repeat the option to run on each of several kernels.
    #[arg(short, long, value_name = "FILE", action = clap::ArgAction::Append)]
    pub(crate) kernel: Vec<PathBuf>,
    /// The initramfs for --kernel.
    #[arg(long, value_name = "FILE")]
    pub(crate) initrd: Option<PathBuf>,
    /// A module for a Multiboot or PVH kernel, followed by its command line, such as "vmlinuz
    /// console=hvc0"; repeatable. The initramfs, if any, comes first. For Linux's modules, see
    /// --load.
    #[arg(long, value_name = "FILE TEXT", requires = "kernel")]
    pub(crate) module: Vec<OsString>,
    /// The kernel command line, replacing the default one.
    #[arg(long, value_name = "TEXT")]
    pub(crate) cmdline: Option<String>,
    /// Text to add to the default kernel command line.
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["cmdline", "firmware"])]
    pub(crate) append: Option<String>,
    /// Load a kernel module first; repeatable.
    #[arg(long, value_name = "MODULE", conflicts_with_all = ["firmware", "initrd", "restore", "replay"])]
    pub(crate) load: Vec<String>,
    /// Add a Debian package to busybox; repeatable.
    ///
    /// Its dependencies are installed, too.
    #[arg(long, value_name = "PACKAGE", conflicts_with_all = ["firmware", "initrd", "root", "host_tools", "restore", "replay"])]
    pub(crate) install: Vec<String>,
    /// Firmware to start instead of a kernel, such as SeaBIOS. Its debug console is shown.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["kernel", "initrd", "cmdline", "run", "write_initrd"])]
    pub(crate) firmware: Option<PathBuf>,
    /// An option ROM for the firmware to run, such as iPXE's for the NIC.
    #[arg(long, value_name = "FILE", requires = "firmware")]
    pub(crate) option_rom: Option<PathBuf>,
    /// Write the initramfs that the Linux guest would get to a file, and stop. Use it to boot the
    /// same system elsewhere.
    #[arg(long, value_name = "FILE")]
    pub(crate) write_initrd: Option<PathBuf>,
    /// Let the guest decompress its kernel itself.
    #[arg(long)]
    pub(crate) no_unpack: bool,
    /// Files in the guest's initramfs.
    #[arg(skip)]
    pub(crate) packed: Vec<(String, Vec<u8>)>,
    /// Kernel modules that replace the guest's own.
    #[arg(skip)]
    pub(crate) own_modules: Vec<PathBuf>,
    /// Why a module in the command needs the distribution's kernel, if it does.
    #[arg(skip)]
    pub(crate) module_reason: Option<String>,
}

/// Where a Linux kernel comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin<'a> {
    File(&'a Path),
    Host,
    /// Debian's current kernel.
    Debian,
    DebianVersion(&'a str),
    /// The host's kernel, used because Debian's kernel cannot be downloaded.
    HostWithoutApt,
}

/// Whether a value of `--kernel` has the form of a version.
pub(crate) fn is_kernel_version(name: &str) -> bool {
    let is_number = |part: &str| part.starts_with(|first: char| first.is_ascii_digit());
    name == linux_guests::debian::LATEST
        || name.contains('.') && name.split(['.', '-']).all(is_number)
}

impl PayloadArgs {
    /// Returns the first `--kernel` value, if any. If several kernels are given, each is booted in
    /// a separate run.
    pub(crate) fn kernel(&self) -> Option<&Path> {
        self.kernel.first().map(PathBuf::as_path)
    }

    /// Where a Linux kernel comes from.
    pub(crate) fn origin(&self) -> Origin<'_> {
        static HAS_APT: LazyLock<bool> = LazyLock::new(linux_guests::debian::has_apt);
        match (self.kernel(), self.kernel_version()) {
            (Some(file), None) => Origin::File(file),
            _ if self.guest == GuestArg::Host => Origin::Host,
            (_, Some(version)) => Origin::DebianVersion(version),
            _ if *HAS_APT => Origin::Debian,
            _ => Origin::HostWithoutApt,
        }
    }

    /// Whether this run boots Debian's current kernel, whose drivers and features are known.
    pub(crate) fn boots_debians_kernel(&self) -> bool {
        self.origin() == Origin::Debian && self.write_initrd.is_none()
    }

    /// Whether this run boots any version of Debian's kernel.
    pub(crate) fn boots_any_debian_kernel(&self) -> bool {
        matches!(self.origin(), Origin::Debian | Origin::DebianVersion(_))
            && self.write_initrd.is_none()
    }

    /// The value of `--kernel`, if it is a file.
    pub(crate) fn custom_kernel(&self) -> Option<&Path> {
        self.kernel().filter(|_| self.kernel_version().is_none())
    }

    /// The value of `--kernel`, if it is a version.
    pub(crate) fn kernel_version(&self) -> Option<&str> {
        let name = self.kernel()?.to_str()?;
        (is_kernel_version(name) && !Path::new(name).is_file()).then_some(name)
    }
}
