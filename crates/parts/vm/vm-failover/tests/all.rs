//! Combines all tests of the public API into one binary.

mod hosts;
