//! All integration tests, in one program.

#[cfg(target_os = "linux")]
mod linux;
