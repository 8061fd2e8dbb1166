#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod backend;
mod body;
mod chain;
#[cfg(feature = "fjall")]
mod disk;
mod error;
mod event_time;
#[cfg(feature = "files")]
mod files;
mod job;
mod join;
#[cfg(feature = "kafka")]
mod kafka;
mod keyed;
mod keyed_stream;
#[cfg(feature = "files")]
mod lines;
mod local;
mod message;
mod notes;
mod operators;
mod output_history;
mod output_state;
mod persist;
mod program;
mod push;
mod recovery;
mod restore_error;
mod router;
#[cfg(any(feature = "threads", feature = "micro-batch"))]
mod runtime;
mod sessions;
mod sink;
mod skew;
mod source;
mod split;
mod stream;
mod task;
#[cfg(feature = "tcp")]
mod tcp;
mod timers;
mod timing;
mod transactional;
mod watermarks;
mod window;

pub use backend::Backend;
pub use body::{Body, Captured, Emitter, Files, Place, Poll, Read, Restored, State, Written};
pub use error::TaskError;
#[cfg(feature = "files")]
pub use files::FileOutput;
pub use job::{Job, Ports};
pub use join::Joined;
#[cfg(feature = "kafka")]
pub use kafka::{KafkaOutput, KafkaTopic};
pub use keyed_stream::KeyedStream;
#[cfg(feature = "files")]
pub use lines::{ByteLines, Lines, LinesCut, PipedLines};
pub use local::{Local, LocalOutcome};
pub use message::{Batch, Message, Record};
pub use persist::{PersistError, Persister, tasks};
pub use program::Program;
pub use push::Push;
#[cfg(feature = "kafka")]
pub use rdkafka;
pub use restore_error::RestoreError;
#[cfg(feature = "processes")]
pub use runtime::Processes;
#[cfg(feature = "micro-batch")]
pub use runtime::{BatchReport, MicroBatch};
#[cfg(feature = "threads")]
pub use runtime::{Continuous, Durable, DurableReport, Replicated, ReplicatedReport, Report};
#[cfg(any(feature = "threads", feature = "micro-batch"))]
pub use runtime::{Ended, Stopper};
pub use sink::{CommitPoint, Output, Shared};
pub use skew::{HeavyKeys, Weight};
pub use source::{Generator, Source};
pub use stream::Stream;
pub use task::{Capture, Task, TaskEvent};
#[cfg(feature = "tcp")]
pub use tcp::{TcpByteLines, TcpLines, TcpOutput};
pub use timers::Context;
pub use timing::{LeftOut, Timing};
pub use window::Windows;

/// Time: for events in the unit of the program, for snapshots in the unit of the runtime.
pub type Time = u64;
