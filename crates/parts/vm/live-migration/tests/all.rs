//! All integration tests, in one program.

mod codec;
#[cfg(all(feature = "linux", target_os = "linux"))]
mod linux;
mod machines;
mod model;
mod pages;
mod prepaging;
mod simulation;
mod wire;
