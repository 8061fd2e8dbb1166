#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![expect(
    deprecated,
    reason = "the library implements the deprecated interface of named jobs"
)]

mod command;
mod executor;
mod flight;
mod gateway;
mod grpc;
mod host;
mod named_jobs;
mod plan;
mod scheduler;
mod tls;
mod workers;

#[doc(hidden)]
pub use command::run_command;
pub use named_jobs::cluster::Cluster;
pub use named_jobs::error::Error;
pub use named_jobs::registry::Registry;
pub use named_jobs::serve::{
    Executor, serve_executor, serve_executor_as, serve_scheduler, serve_scheduler_as,
};
