//! All tests in one program, so that shared code is compiled once.

mod common;
mod config;
mod notifications;
mod refusals;
mod requests;
mod state;
