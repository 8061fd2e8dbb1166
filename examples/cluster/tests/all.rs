//! All tests in one program, so that shared code is compiled once.

mod cli;
mod ext4;
mod trees;
