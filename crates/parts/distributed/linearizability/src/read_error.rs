//! Parse errors.

use crate::EventError;

/// A parse error with its position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column}: {problem}")]
pub struct ReadError {
    /// The 1-based line number.
    pub line: usize,
    /// The 1-based column, in characters.
    pub column: usize,
    /// The kind of parse error.
    pub problem: ReadProblem,
}

/// The kind of parse error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadProblem {
    /// Unexpected input; holds a description of the expected input.
    #[error("expected {0}")]
    Expected(&'static str),
    /// An integer does not fit 64 bits.
    #[error("the integer does not fit 64 bits")]
    IntegerTooLarge,
    /// Vectors and maps are nested more than 32 levels deep.
    #[error("nested too deeply")]
    TooDeep,
    /// The event cannot follow those before it.
    #[error("{0}")]
    Event(EventError),
    /// The response does not match the process's open request.
    #[error("process {process}: the response does not match its request")]
    WrongAnswer {
        /// The client.
        process: u64,
    },
}
