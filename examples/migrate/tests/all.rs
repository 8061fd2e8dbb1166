//! All tests in one program, so that shared code is compiled once.

mod common;
mod demo;
mod disks;
mod engines;
mod outside;
