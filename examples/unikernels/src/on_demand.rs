//! Servers that start when a client connects to them.

pub mod measure;

pub use linux_guests::on_demand::{Front, Policy, ports};
