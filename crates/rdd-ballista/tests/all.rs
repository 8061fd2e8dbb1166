//! Runs the tests of `rdd` and its examples on real clusters. Cargo builds them in their own
//! workspace, so these are the same binaries that also run locally on threads.

mod namespaces;
mod programs;
mod renewal;
mod streams;
mod support;
mod tls;
