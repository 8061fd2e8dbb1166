//! The tests of the asynchronous disk.

#[path = "common/daemon.rs"]
mod daemon;
mod firmware;
#[path = "common/front_end.rs"]
mod front_end;
#[path = "guest/pattern.rs"]
mod pattern;
mod qemu;
mod requests;
mod scripted;
mod vm;

const DISK: &str = env!("CARGO_BIN_EXE_async-disk");
