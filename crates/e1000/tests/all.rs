//! All tests in one program, so that shared code is compiled once.

mod common;
mod frames;
mod hostile;
mod management;
mod qemu_oracle;
mod receive;
mod registers;
mod statistics;
mod transmit;
