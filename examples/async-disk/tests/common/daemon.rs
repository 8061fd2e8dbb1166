//! Starts a disk daemon as a child process.

use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};
use std::{fs, thread};

/// A child process that is killed when it is dropped.
pub(crate) struct Process(pub(crate) Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs `command`, and returns once it listens on `socket`. Connecting would use up the daemon's
/// only connection, so this looks for the socket in the kernel's table.
pub(crate) fn start_listener(command: &mut Command, socket: &Path) -> Process {
    let mut process = Process(command.spawn().unwrap());
    let is_listening =
        |line: &str| line.contains(" 00010000 ") && line.ends_with(socket.to_str().unwrap());
    let deadline = Instant::now() + Duration::from_secs(60);
    while !fs::read_to_string("/proc/net/unix")
        .unwrap()
        .lines()
        .any(is_listening)
    {
        assert_eq!(process.0.try_wait().unwrap(), None, "{command:?} ended");
        assert!(Instant::now() < deadline, "{command:?} does not listen");
        thread::sleep(Duration::from_millis(5));
    }
    process
}
