//! Devices other than disks and the NIC.

use std::path::PathBuf;

use clap::Args;

use super::resolution::parse_resolution;
use super::values::parse_balloon_size;
use super::{ConsoleArg, IommuArg, Resolution};

#[derive(Clone, Debug, Args)]
pub(crate) struct DeviceArgs {
    /// The guest's console: the serial port, or a virtio device, which needs one exit for each line
    /// instead of each byte.
    #[arg(long, value_enum, default_value_t = ConsoleArg::Serial, conflicts_with_all = ["firmware", "check"])]
    pub(crate) console: ConsoleArg,
    /// Add a virtio entropy device, /dev/hwrng. It uses the host's RNG, or a seed if the run is
    /// deterministic.
    #[arg(long, conflicts_with = "check")]
    pub(crate) rng: bool,
    /// A memory balloon: the guest returns memory that it does not use, and gives up SIZE unless it
    /// runs out of memory. --qmp changes the size while the guest runs.
    #[arg(long, value_name = "SIZE", num_args = 0..=1, require_equals = true, default_missing_value = "0", value_parser = parse_balloon_size, conflicts_with = "check")]
    pub(crate) balloon: Option<u64>,
    /// Add a virtio GPU, /dev/dri/card0 and /dev/fb0, with this resolution; by default 1024x768.
    #[arg(long, value_name = "WIDTHxHEIGHT", num_args = 0..=1, require_equals = true, default_missing_value = "1024x768", value_parser = parse_resolution, conflicts_with = "check")]
    pub(crate) gpu: Option<Resolution>,
    /// Write the final contents of the guest's screen to this PNG file. Without --gpu, Linux gets a
    /// framebuffer in memory, with /dev/tty1 and the kernel's messages.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["warm", "check", "write_initrd"])]
    pub(crate) screen: Option<PathBuf>,
    /// A sound card: AC'97, as in Intel's chipsets.
    #[arg(long, conflicts_with = "check")]
    pub(crate) ac97: bool,
    /// Record audio to this WAV file: from the sound card with --ac97, otherwise from the PC
    /// speaker.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["warm", "check", "write_initrd"])]
    pub(crate) sound: Option<PathBuf>,
    /// Add a VT-d IOMMU for DMA and interrupt remapping, and enable it in Linux. Selects the
    /// emulator, unless --engine is given.
    #[arg(long, value_enum, value_name = "MODE", num_args = 0..=1, default_missing_value = "legacy",
          conflicts_with_all = ["check", "firmware"])]
    pub(crate) iommu: Option<IommuArg>,
    /// Serve QMP on this socket: balloon, query-balloon, query-status, screendump, send-key, quit.
    #[arg(long, value_name = "SOCKET", conflicts_with_all = ["check", "icount", "replay", "gdb"])]
    pub(crate) qmp: Option<PathBuf>,
    /// Add the test device that kvm-unit-tests expects.
    #[arg(long)]
    pub(crate) test_device: bool,
    /// Provide ACPI tables to the firmware.
    #[arg(long, hide = true)]
    pub(crate) firmware_tables: bool,
    /// Delay the output interrupts of virtio consoles, and omit them if the driver has already
    /// reclaimed its buffer.
    #[arg(long, hide = true)]
    pub(crate) late_interrupts: bool,
}
