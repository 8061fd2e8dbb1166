#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

#[cfg(feature = "authority")]
mod authority;
mod config;
mod pem_file;
mod renewal;

#[cfg(feature = "authority")]
pub use authority::{Authority, Issued};
pub use config::{describe_error, provider, server_name};
pub use renewal::Tls;
