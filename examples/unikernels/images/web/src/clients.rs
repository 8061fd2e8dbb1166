//! Open connections. When memory is short, the one idle longest is closed to admit a new one.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::sync::atomic::{AtomicU64, Ordering};

use unikernel::net::TcpStream;
use unikernel::sync::Mutex;
use unikernel::thread;
use unikernel::time::{Duration, Instant};

pub struct Client {
    pub stream: TcpStream,
    /// Nanoseconds since boot; [`BUSY`] while a request is being served.
    idle_since: AtomicU64,
}

#[derive(Default)]
pub struct Clients(Vec<Arc<Client>>);

impl Client {
    pub fn new(stream: TcpStream) -> Self {
        Self {
            stream,
            idle_since: AtomicU64::new(BUSY),
        }
    }

    /// Marks the connection as waiting for its next request, or as busy.
    pub fn set_idle(&self, is_idle: bool) {
        let since = if is_idle {
            Instant::now().as_nanos()
        } else {
            BUSY
        };
        self.idle_since.store(since, Ordering::Relaxed);
    }

    fn idle_since(&self) -> u64 {
        self.idle_since.load(Ordering::Relaxed)
    }
}

impl Clients {
    pub fn add(&mut self, client: &Arc<Client>) {
        self.0.push(Arc::clone(client));
    }

    pub fn remove(&mut self, client: &Arc<Client>) {
        self.0.retain(|other| !Arc::ptr_eq(other, client));
    }

    /// Removes clients whose thread could not be spawned.
    pub fn forget_gone(&mut self) {
        self.0.retain(|client| Arc::strong_count(client) > 1);
    }

    /// Closes idle connections until `has_room` holds. Returns `false` on timeout.
    pub fn make_room(clients: &Mutex<Self>, has_room: impl Fn() -> bool) -> bool {
        for _ in 0..TRIES {
            if has_room() {
                return true;
            }
            let all = clients.lock().unwrap();
            let longest = all.0.iter().min_by_key(|client| client.idle_since());
            let longest = longest.filter(|client| client.idle_since() != BUSY);
            if let Some(client) = longest {
                client.idle_since.store(BUSY, Ordering::Relaxed);
                let _ = client.stream.abort();
            }
            drop(all);
            // Let the threads of closed connections exit and free their memory.
            thread::sleep(Duration::from_millis(1));
        }
        false
    }
}

const BUSY: u64 = u64::MAX;
/// Attempts, 1 ms apart, to free memory for a new connection.
const TRIES: usize = 50;
