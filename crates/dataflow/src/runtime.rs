//! The runtimes, which drive the tasks of a job.

#[cfg(any(feature = "threads", feature = "micro-batch"))]
mod activity;
#[cfg(feature = "threads")]
mod any_storage;
#[cfg(feature = "threads")]
mod balance;
#[cfg(feature = "threads")]
mod channel;
#[cfg(feature = "processes")]
mod connection;
#[cfg(feature = "threads")]
mod continuous;
#[cfg(feature = "processes")]
mod control_link;
#[cfg(feature = "threads")]
mod driver;
#[cfg(feature = "threads")]
mod durable;
#[cfg(feature = "threads")]
mod durable_savepoint;
#[cfg(feature = "threads")]
mod durable_task;
mod local;
#[cfg(feature = "micro-batch")]
mod micro_batch;
#[cfg(feature = "processes")]
mod processes;
#[cfg(feature = "threads")]
mod replica;
#[cfg(feature = "threads")]
mod replicated;
#[cfg(feature = "threads")]
mod restore;
#[cfg(any(feature = "threads", feature = "micro-batch"))]
mod snapshot_metrics;
#[cfg(feature = "threads")]
mod snapshot_writer;
#[cfg(feature = "threads")]
mod steps;
#[cfg(any(feature = "threads", feature = "micro-batch"))]
mod stopper;
#[cfg(feature = "threads")]
mod storage_link;
#[cfg(feature = "threads")]
mod termination;
#[cfg(feature = "threads")]
mod thread_pool;
#[cfg(any(feature = "threads", feature = "micro-batch"))]
mod watchdog;
#[cfg(feature = "threads")]
mod worker;

#[cfg(feature = "threads")]
pub use continuous::{Continuous, Report};
#[cfg(feature = "threads")]
pub use durable::{Durable, DurableReport};
pub use local::{Local, LocalOutcome};
#[cfg(feature = "micro-batch")]
pub use micro_batch::{BatchReport, MicroBatch};
#[cfg(feature = "processes")]
pub use processes::Processes;
#[cfg(feature = "threads")]
pub use replicated::{Replicated, ReplicatedReport};
#[cfg(any(feature = "threads", feature = "micro-batch"))]
pub use stopper::{Ended, Stopper};
