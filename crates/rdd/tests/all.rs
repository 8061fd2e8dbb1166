//! All tests in one program, so that shared code is compiled once.

mod actions;
mod addresses;
mod captures;
mod checkpoints;
mod cluster;
mod conditions;
mod csv_rows;
mod datasets;
mod gateway;
mod lineage;
mod memory;
mod object_stores;
mod operators;
mod parquet_rows;
mod pool;
mod progress;
mod pyspark;
mod rollback;
mod rows;
mod scheduler;
mod sharing;
mod shuffles;
mod simulator;
mod sources;
mod user_errors;
mod workers;
