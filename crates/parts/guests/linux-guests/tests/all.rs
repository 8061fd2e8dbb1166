//! All integration tests, in one program.

mod guest;
mod initramfs;
