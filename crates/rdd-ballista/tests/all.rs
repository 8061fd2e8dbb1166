//! Runs the tests of `rdd` and its examples on real clusters. Cargo builds them in their own
//! workspace, so they are the very programs that also run on threads.

mod named_jobs;
mod namespaces;
mod programs;
mod renewal;
mod support;
mod tls;
