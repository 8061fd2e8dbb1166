#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod balloon;
mod cable;
mod config;
mod debug_exit;
mod ends;
mod front;
mod keys;
mod monitor;
mod options;
mod os_text;
mod pairs;
mod pictures;
mod pid_file;
mod places;
mod sandbox;
mod screen;
mod stream;

pub use balloon::Balloon;
pub use cable::Cable;
pub use config::{Bus, DiskArg, Machine, disk_format};
pub use debug_exit::DebugExit;
pub use ends::{End, Input};
pub use front::{Folder, Front, Lines, PortsDevice};
pub use keys::Keys;
pub use monitor::{Monitors, talk_alone};
pub use options::{Answer, parse};
pub use pictures::{Pictures, write_png};
pub use sandbox::Sandbox;
pub use screen::Screen;
pub use stream::Stream;

/// An invalid option, or a host resource that cannot be opened. Format it with `{:#}` to include
/// the causes.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct Error(#[from] anyhow::Error);
