#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod command;
mod executor;
mod flight;
mod gateway;
mod grpc;
mod host;
mod plan;
mod scheduler;
mod tls;
mod workers;

#[doc(hidden)]
pub use command::run_command;
