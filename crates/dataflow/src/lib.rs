#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![warn(clippy::missing_errors_doc)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod body;
mod connectors;
mod error;
mod input;
mod job;
pub mod operator;
mod operators;
mod program;
mod restore;
mod runtime;
pub mod task;
mod time;

pub use body::Poll;
pub use body::backend::Backend;
pub use body::message::Record;
pub use body::shares::InputShare;
#[cfg(feature = "files")]
pub use connectors::files::FileOutput;
#[cfg(feature = "kafka")]
pub use connectors::kafka::{
    KafkaMessage, KafkaOutput, KafkaPartition, KafkaSink, KafkaSource, KafkaStart, KafkaTopic,
};
#[cfg(feature = "files")]
pub use connectors::lines;
#[cfg(feature = "files")]
pub use connectors::lines::{Lines, PipedLines};
#[cfg(feature = "files")]
pub use connectors::rolling_files::RollingFiles;
pub use connectors::sink::{CommitPoint, MemoryOutput, Output, Sink};
pub use connectors::source::{Generator, Source};
pub use connectors::split_source::SplitSource;
#[cfg(feature = "tcp")]
pub use connectors::tcp::{TcpByteLines, TcpLines, TcpOutput};
pub use error::TaskError;
pub use error::restore_error::RestoreError;
pub use input::fingerprint::Fingerprint;
pub use job::Job;
pub use operators::join::Joined;
pub use operators::skew;
pub use operators::timers::Context;
pub use operators::window::Windows;
pub use program::Program;
pub use program::keyed_stream::KeyedStream;
pub use program::stream::Stream;
#[cfg(feature = "kafka")]
pub use rdkafka;
#[cfg(feature = "processes")]
pub use runtime::Processes;
#[cfg(feature = "micro-batch")]
pub use runtime::{BatchReport, MicroBatch};
#[cfg(feature = "threads")]
pub use runtime::{Continuous, Durable, DurableReport, Replicated, ReplicatedReport, Report};
#[cfg(any(feature = "threads", feature = "micro-batch"))]
pub use runtime::{Ended, Stopper};
pub use runtime::{Local, LocalOutcome};
#[cfg(any(feature = "processes", feature = "tcp"))]
pub use tcp_mesh::Security;
#[cfg(feature = "tls")]
pub use tcp_mesh::tls::Tls;
pub use time::Time;
pub use time::timing::{Timing, TimingCounters};
