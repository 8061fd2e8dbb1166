//! All tests in one program, so that shared code is compiled once.

mod cli;
mod peers;
mod sriov;
