//! All tests in one program, so that shared code is compiled once.

mod actions;
mod checkpoints;
mod cluster;
mod gateway;
mod lineage;
mod memory;
mod operators;
mod pool;
mod pyspark;
mod scheduler;
mod sharing;
mod simulator;
mod sources;
mod user_errors;
