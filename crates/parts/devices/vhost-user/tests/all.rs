//! All tests in one program, so that shared code is compiled once.

#[cfg(target_os = "linux")]
mod dpdk;
#[cfg(target_os = "linux")]
mod linux;
mod messages;
#[cfg(target_os = "linux")]
mod serving;
mod session;
