//! All tests in one program, so that shared code is compiled once.

mod block;
mod cli;
mod dpdk;
mod pair;
mod qemu;
