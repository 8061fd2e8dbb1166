//! How the network delivers frames.

mod faults;
mod links;
