#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod device;
mod features;
mod input;
mod output;
mod serial;
mod state;
mod virtio;

pub use device::{ConsoleCounters, ConsoleSize, VirtioConsole};
pub use features::{ConsoleFeatures, SerialFeatures};
pub use input::INPUT_MAX;
pub use output::{CALL_MAX, CHAIN_MAX};
pub use serial::{InvalidSerialState, Port, Ports, SerialState, VirtioSerial};
pub use state::{ConsoleState, InvalidState};
pub use virtio::Terminal;
pub use virtqueue;
