//! Runs servers of `raft-server` on threads.

use std::mem;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use raft_server::server::{Server, Settings, Stopper};
use raft_server::{Error, Program};
use tokio::net::TcpSocket;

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

/// Returns addresses that only this test's servers can bind.
///
/// A server cannot be given a listener, and a port that is released for it may be taken first. So
/// each port stays bound until the process ends. With `SO_REUSEADDR` on both sockets, the server
/// can still listen there.
pub(crate) fn reserve_addresses(count: usize) -> Vec<String> {
    let reserve = |_| {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = socket.local_addr().unwrap().to_string();
        mem::forget(socket);
        address
    };
    (0..count).map(reserve).collect()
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
