//! Builds all integration tests as one binary.
//!
//! The expected values are those of Unicorn 2.1.4, except where doc/differences.md says otherwise.

mod arguments;
mod common;
mod contexts;
mod hooks;
mod memory;
mod registers;
mod runs;
