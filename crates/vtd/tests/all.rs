//! Builds all integration tests as one binary, so that shared code is compiled once.

mod capabilities;
mod common;
mod dma;
mod events;
mod interrupts;
mod legacy;
mod loom;
mod qemu_oracle;
mod registers;
mod requests;
mod routes;
mod scalable;
mod shadow;
mod stale;
mod state;
mod tables;
