//! All tests in one binary, so that shared code is compiled once.

mod api;
mod debugger;
mod devices;
mod differential;
mod features;
mod guest;
mod launcher;
mod memory;
mod msi;
mod native;
mod qemu;
mod registers;
mod server;
mod table;
mod vcpus;
