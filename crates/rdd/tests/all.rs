//! All tests in one program, so that shared code is compiled once.

mod checkpoints;
mod cluster;
mod memory;
mod operators;
mod pool;
mod pyspark;
mod scheduler;
mod sharing;
mod simulator;
mod sources;
mod user_errors;
