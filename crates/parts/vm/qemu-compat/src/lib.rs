#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod balloon;
mod chardev;
mod chardev_config;
mod config;
mod debug_exit;
mod host_io;
mod keys;
mod monitor;
mod netdev;
mod options;
mod os_text;
mod pid_file;
mod properties;
mod sandbox;
mod screendumps;
mod settings;
mod vga;

pub use balloon::Balloon;
pub use chardev::{Chardev, ChardevInput};
pub use chardev_config::ChardevConfig;
pub use config::{Bus, DiskConfig, VmConfig, disk_format};
pub use debug_exit::DebugExit;
pub use keys::Keys;
pub use monitor::{Monitors, serve_qmp_on_stdio};
pub use netdev::SocketNetdev;
pub use options::{Action, parse};
pub use sandbox::Sandbox;
pub use screendumps::{Screendumps, write_png};
pub use settings::{HostResources, QemuSettings, SharedDir, VirtioSerial};
pub use vga::VgaRegisters;

/// An invalid option, or a host resource that cannot be opened. Format it with `{:#}` to include
/// the causes.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct Error(#[from] anyhow::Error);
