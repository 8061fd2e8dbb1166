//! The result of parsing a command line.

use std::ffi::OsString;
use std::path::PathBuf;

use linux_guests::Net;
use machine::devices::disk_image::{Access, Format};

use crate::{QemuSettings, Sandbox};

/// The VM that a command line describes.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct VmConfig {
    /// `-kernel`. Without it, the BIOS boots from a disk.
    pub kernel: Option<PathBuf>,
    /// `-initrd`.
    pub initrd: Option<PathBuf>,
    /// `-append`.
    pub cmdline: Option<OsString>,
    /// `-bios`.
    pub bios: Option<PathBuf>,
    /// `-m`, in MiB.
    pub memory_mib: u64,
    /// `-smp`, limited to the board's maximum.
    pub vcpus: u64,
    /// `-accel tcg,thread=multi`.
    pub vcpu_threads: bool,
    /// Whether `-cpu` asks the emulator for x86-64-v3, and the host has it.
    pub x86_64_v3: bool,
    /// `-gdb` or `-s`.
    pub gdb_port: Option<u16>,
    /// `-device pc-testdev`.
    pub test_device: bool,
    /// `-device virtio-balloon`.
    pub balloon: bool,
    /// `-device AC97`.
    pub ac97: bool,
    /// `-device virtio-rng`.
    pub rng: bool,
    /// The width and height of `-device virtio-gpu`.
    pub gpu: Option<(u16, u16)>,
    /// The NIC model. The next three fields are set only together with it.
    pub nic: Option<Net>,
    /// The interface of `-netdev tap`.
    pub tap: Option<String>,
    /// Whether user networking allows outbound connections.
    pub outbound: bool,
    /// The host port and guest port of each `hostfwd`.
    pub forwards: Vec<(u16, u16)>,
    /// Disks and CD-ROMs.
    pub disks: Vec<DiskConfig>,
    /// Character devices, monitors and the other settings that this crate implements itself.
    pub qemu: QemuSettings,
    /// `-sandbox`.
    pub sandbox: Option<Sandbox>,
    /// Warnings for the user, where the VM differs from the command line.
    pub notes: Vec<String>,
}

/// A disk image, and how it is attached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskConfig {
    /// The image.
    pub file: PathBuf,
    /// Whether guest writes reach the image.
    pub access: Access,
    /// The controller that the disk is attached to.
    pub bus: Bus,
    /// Overrides format detection.
    pub format: Option<Format>,
    /// The model name that the guest sees.
    pub model: String,
    /// The serial number that the guest sees.
    pub serial: String,
    /// The SCSI device identifier.
    pub id: String,
}

/// The controller of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bus {
    /// IDE, for up to four disks.
    Ata,
    /// A virtio-blk device for each disk.
    Virtio,
    /// A shared virtio-scsi controller.
    Scsi,
    /// A CD-ROM drive on that SCSI controller.
    Cdrom,
}

/// Parses the value of `format=`.
///
/// # Errors
///
/// If the format is neither raw nor qcow2. The error suggests the command that converts the image.
pub fn disk_format(name: &str) -> Result<Format, String> {
    match name {
        "raw" => Ok(Format::Raw),
        "qcow2" => Ok(Format::Qcow2),
        _ => Err(format!(
            "disks are raw or qcow2: convert this one (qemu-img convert -f {name} -O qcow2)"
        )),
    }
}
