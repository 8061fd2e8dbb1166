#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod driver;
pub mod frame;
pub mod release;
#[cfg(feature = "tls")]
pub mod tls;
