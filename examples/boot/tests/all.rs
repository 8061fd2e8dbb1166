//! All tests in one program, so that what they share is compiled and linked once.

#[path = "../../cli.rs"]
mod as_user;
mod cards;
mod commands;
mod common;
mod containers;
mod count;
mod debian;
mod direct;
mod disks;
mod docker;
mod engines;
mod gdb;
mod host_tools;
mod install;
mod kernels;
mod left;
mod ordinary;
mod output;
mod outside;
mod qemu;
mod races;
mod real_qemu;
mod saved;
mod saving;
mod screen;
mod tap;
mod terminal;
mod warm;
mod x86_64_v3;
mod xen;
