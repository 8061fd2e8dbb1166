//! The encoding of a plan, which is the list of steps that the supervisor executes for one run. The
//! format has no version number, because the host and the agent are built together.
//!
//! Each step begins with an operation (1 byte), a condition (1 byte) and a field count, and its
//! fields follow. A numeric field is the marker [`NUMBER`] and a value. A string field is a length
//! and that many bytes, of which the last is NUL. All numbers are unsigned LEB128, because each
//! byte takes two accesses to a serial port.

pub(crate) const NUMBER: u64 = 0;

// The conditions under which a step runs. They refer to the result of the last executed step.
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
/// Forks the command's process, which executes the following steps, up to [`WAIT`]. The fields say
/// whether the command has input, whether its stderr is merged into stdout, and whether the host
/// wants to know how much input it reads.
pub(crate) const SPAWN: u8 = 8;
/// Relays the command's streams and signals until it exits.
pub(crate) const WAIT: u8 = 9;
/// Reports changed paths. Fields: the host's root, the setup's own paths, and the directory
/// that holds the changes.
pub(crate) const REPORT_DISCARDED: u8 = 10;
/// Reports the exit code, ends all leftover processes and sends the last output.
pub(crate) const FINISH: u8 = 11;
/// Flushes all files and powers off, by writing a value to an I/O port if both are given.
pub(crate) const POWER_OFF: u8 = 12;
/// Prints a message and the last error, and powers off.
pub(crate) const FAIL: u8 = 13;
/// Adds a new variable (`NAME=VALUE`), or removes an inherited one (`NAME`).
pub(crate) const SET_VARIABLE: u8 = 14;
/// Opens and closes a path.
pub(crate) const PROBE: u8 = 15;
/// Waits for closed TCP connections to send their last data.
pub(crate) const DRAIN_NETWORK: u8 = 16;
/// Starts to send the kernel's log. The field says whether to send all of it.
pub(crate) const RELAY_KERNEL_LOG: u8 = 17;
/// Creates the controlling terminal from a `struct termios` and a `struct winsize`.
pub(crate) const OPEN_TERMINAL: u8 = 18;
/// Connects one of the command's standard descriptors to the controlling terminal.
pub(crate) const USE_TERMINAL: u8 = 19;
/// Connects descriptor 1 or 2 to a new terminal with the given `struct winsize`.
pub(crate) const USE_OTHER_TERMINAL: u8 = 20;
/// Leaves one of the command's standard descriptors closed.
pub(crate) const CLOSE_STREAM: u8 = 21;
/// Makes a file the command's input. Fields: path, size, nanoseconds of mtime, and position.
pub(crate) const USE_INPUT_FILE: u8 = 22;
/// Copies the owner, mode, times and attributes of one directory to another.
pub(crate) const COPY_METADATA: u8 = 23;
/// Sends a private share's changes, given the directory that has `lower`, `upper` and `work`.
pub(crate) const WRITE_BACK: u8 = 24;
/// Reports the regular files in `/dev`, which writes to missing devices have created.
pub(crate) const REPORT_FILES_IN_DEV: u8 = 25;
/// Flushes all file systems, as far as they respond.
pub(crate) const FLUSH: u8 = 26;
/// Starts udev when it is needed. Fields: the path of its control socket, and its program.
pub(crate) const LISTEN_FOR_UDEV: u8 = 27;
/// Offers to fetch the command's input from the virtio-fs server of this mount.
pub(crate) const USE_INPUT_SERVER: u8 = 28;
