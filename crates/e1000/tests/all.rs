//! Builds all integration tests as one binary, so that shared code is compiled only once.

mod backend;
mod bursts;
mod common;
mod descriptor;
mod frames;
mod hostile;
mod management;
mod qemu_drivers;
mod qemu_oracle;
mod receive;
mod registers;
mod shared;
mod statistics;
mod transmit;
