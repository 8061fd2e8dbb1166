//! The low-level interface between a task and its operators.
//!
//! Programs that use [`Stream`](crate::Stream) and the provided runtimes do not need this module.

pub use crate::body::message::{Batch, Message};
pub use crate::body::ports::Ports;
pub use crate::body::push::Push;
pub use crate::body::{
    Body, CapturedState, Emitter, KeyedState, ReadStateFile, RestoredState, StateFiles,
    StateSnapshot, TaskInfo,
};
