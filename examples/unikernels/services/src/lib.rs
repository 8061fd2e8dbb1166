//! Application logic shared by the images and their Linux counterparts. It does no I/O: callers own
//! sockets, threads and disks.
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

pub mod cache;
mod commands;
pub mod graph;
pub mod http;
mod introduction;
pub mod kv;
mod pattern;
mod reply;
pub mod resp;
mod server;
mod skip;
mod store;
mod text;
mod values;
