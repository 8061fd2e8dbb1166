#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod channel;
mod device;
mod mixer;
mod played;
mod state;

pub use device::Ac97;
pub use played::Played;
pub use state::{Ac97State, InvalidState};
pub use vm_memory;
