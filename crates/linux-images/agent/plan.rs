//! The encoding of a plan: the steps that the supervisor takes for one run. The host and the agent
//! are built together, so it has no version.
//!
//! A step is an operation, a condition and the number of its fields. A field is [`NUMBER`] and a
//! value, or a length, that many bytes and a zero. Operation and condition take a byte each, a
//! value eight, and the other numbers four.

pub(crate) const NUMBER: u32 = u32::MAX;

// Conditions, on the result of the last step that was taken.
pub(crate) const ALWAYS: u8 = 0;
pub(crate) const AFTER_SUCCESS: u8 = 1;
pub(crate) const AFTER_FAILURE: u8 = 2;

/// A system call's number and arguments. Bytes are passed by address.
pub(crate) const SYSTEM_CALL: u8 = 0;
/// Creates a directory and its parents.
pub(crate) const CREATE_DIRECTORY: u8 = 1;
/// Appends bytes to a file, which is created with the given mode if it is missing.
pub(crate) const APPEND: u8 = 2;
/// Copies a file to a new one.
pub(crate) const COPY: u8 = 3;
/// Like [`EXECUTE`], in a new process, and waits for it.
pub(crate) const RUN: u8 = 4;
/// Executes a program in this process. Fields: NUL-separated candidate paths, then arguments.
pub(crate) const EXECUTE: u8 = 5;
/// Mixes bytes into the kernel's random number generator, with immediate effect.
pub(crate) const RESEED: u8 = 6;
/// Asks the host for the time of day, and sets the clock.
pub(crate) const SET_TIME: u8 = 7;
/// Creates the command's process, which takes the steps before [`WAIT`]. The fields tell whether it
/// has input, and whether stderr is joined with stdout.
pub(crate) const SPAWN: u8 = 8;
/// Relays the command's streams and signals until it exits.
pub(crate) const WAIT: u8 = 9;
/// Reports the names in a directory as discarded.
pub(crate) const REPORT_DISCARDED: u8 = 10;
/// Reports the exit code, ends all leftover processes and sends the last output.
pub(crate) const FINISH: u8 = 11;
/// Syncs all files and powers off, by writing a value to an I/O port if both are given.
pub(crate) const POWER_OFF: u8 = 12;
/// Prints a message and the last error, and powers off.
pub(crate) const FAIL: u8 = 13;
/// Adds a new variable (`NAME=VALUE`), or removes an inherited one (`NAME`).
pub(crate) const SET_VARIABLE: u8 = 14;
/// Opens and closes a path.
pub(crate) const PROBE: u8 = 15;
/// Waits for closed TCP connections to send their last data.
pub(crate) const DRAIN_NETWORK: u8 = 16;
