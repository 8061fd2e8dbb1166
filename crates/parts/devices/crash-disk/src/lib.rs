#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod crash_state;
mod disk;
mod files;
mod record;

pub use crash_state::{Left, States};
pub use disk::CrashDisk;
pub use disk_image;
pub use files::CrashFiles;
pub use record::{Recorded, Step};
