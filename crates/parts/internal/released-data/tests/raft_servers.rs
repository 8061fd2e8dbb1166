//! Runs servers of `raft-server` on threads.

use std::net::TcpListener;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use raft_server::server::{Server, Settings, Stopper};
use raft_server::{Error, Program};

/// This only ends a test that hangs.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct Running {
    stopper: Stopper,
    thread: JoinHandle<Result<(), Error>>,
}

impl Running {
    pub(crate) fn start<P: Program>(settings: Settings) -> Self {
        let server = Server::<P>::start(settings).unwrap();
        Self {
            stopper: server.stopper(),
            thread: thread::spawn(|| server.run()),
        }
    }

    /// Asserts that the server has run without an error until now.
    pub(crate) fn stop(self) {
        assert!(!self.thread.is_finished(), "{:?}", self.thread.join());
        self.stopper.stop();
        self.thread.join().unwrap().unwrap();
    }
}

pub(crate) fn free_addresses(count: usize) -> Vec<String> {
    // All are bound at once, so that they differ.
    let listeners = Vec::from_iter((0..count).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()));
    let address = |listener: &TcpListener| listener.local_addr().unwrap().to_string();
    listeners.iter().map(address).collect()
}

/// Repeats `request` until it returns `true`. Servers do not announce their progress.
#[track_caller]
pub(crate) fn ask_until(mut request: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !request() {
        assert!(Instant::now() < deadline, "the servers make no progress");
        thread::yield_now();
    }
}
