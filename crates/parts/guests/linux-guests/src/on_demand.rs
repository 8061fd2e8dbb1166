//! On-demand servers: a guest starts when the first client connects, and stops after an idle
//! timeout.
//!
//! A template VM boots until the server accepts connections. Guests are copy-on-write forks of it.

mod guest;
pub mod ports;
mod template;
mod worker;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use linux_images::internal::ErrorContext;
use mio::net::TcpListener;
use mio::{Poll, Waker};

use self::template::TemplateVm;
use self::worker::Worker;
use crate::server::{Description, Generations};
use crate::{Error, Result, share};

/// Controls when guests are started and stopped, and how many may run.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// Maximum number of concurrent guests. Clients that would need another are refused.
    pub guests: usize,
    /// How long a guest is kept after its last client disconnects.
    pub idle: Duration,
    /// Whether each client gets its own guest; otherwise there is one guest per port.
    pub is_per_client: bool,
}

/// The front end that accepts clients and starts guests for them. It serves its ports until it is
/// dropped.
#[derive(Debug)]
pub struct Front {
    /// The listening address of each requested port.
    pub addresses: Vec<SocketAddr>,
    /// The time from the first instruction until the server was ready and could be forked.
    pub ready_after: Duration,
    counts: Arc<Counts>,
    failed: mpsc::Receiver<Error>,
    wakers: Vec<Waker>,
}

/// State shared by the worker threads.
#[derive(Debug, Default)]
struct Counts {
    /// Guests currently running.
    guests: AtomicUsize,
    /// Guests started in total.
    started: AtomicUsize,
    /// Clients refused for lack of a guest.
    refused: AtomicUsize,
    /// The [`Front`] was dropped.
    is_stopped: AtomicBool,
}

impl Front {
    /// Boots the server once and listens on `ports` of 127.0.0.1; port 0 picks a free one.
    ///
    /// # Errors
    ///
    /// If a port is in use, or the server does not accept connections.
    pub fn start(server: Description, ports: &[u16], policy: Policy) -> Result<Self> {
        // Each client needs a file descriptor.
        share::raise_file_limit();
        let listeners = ports.iter().map(|&port| {
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            TcpListener::bind(address).doing(|| format!("listen on port {port}"))
        });
        let listeners = listeners.collect::<Result<Vec<_>>>()?;
        let addresses = listeners.iter().map(TcpListener::local_addr);
        let addresses = addresses.collect::<std::io::Result<_>>()?;
        let template = Arc::new(TemplateVm::boot(server, Generations::new()?)?);
        let counts = Arc::new(Counts::default());
        let (report, failed) = mpsc::channel();
        let threads = thread::available_parallelism().map_or(1, usize::from);
        let mut shares: Vec<Vec<_>> = (0..threads).map(|_| Vec::new()).collect();
        for (number, listener) in listeners.into_iter().enumerate() {
            if policy.is_per_client {
                // All workers share the listener, so that an idle one accepts the next client.
                for share in &mut shares[1..] {
                    share.push(clone_listener(&listener)?);
                }
                shares[0].push(listener);
            } else {
                shares[number % threads].push(listener);
            }
        }
        let mut wakers = Vec::new();
        for (number, listeners) in shares.into_iter().enumerate() {
            if listeners.is_empty() {
                continue;
            }
            let (template, counts, report) =
                (Arc::clone(&template), Arc::clone(&counts), report.clone());
            let poll = Poll::new()?;
            wakers.push(Waker::new(poll.registry(), worker::WAKER)?);
            let work = move || {
                let worker = Worker::new(poll, listeners, template, counts, policy);
                if let Err(error) = worker.and_then(Worker::run) {
                    // Ignore send errors: the receiver is gone once the `Front` has been dropped.
                    let _ = report.send(error);
                }
            };
            let name = format!("guests {number}");
            thread::Builder::new().name(name).spawn(work)?;
        }
        Ok(Self {
            addresses,
            ready_after: template.ready_after,
            counts,
            failed,
            wakers,
        })
    }

    /// The numbers of running guests, started guests and refused clients.
    #[must_use]
    pub fn counts(&self) -> [usize; 3] {
        let counts = &self.counts;
        [&counts.guests, &counts.started, &counts.refused]
            .map(|count| count.load(Ordering::Relaxed))
    }

    /// Blocks until a worker fails.
    ///
    /// # Errors
    ///
    /// Always returns that failure.
    pub fn wait(self) -> Result<()> {
        match self.failed.recv() {
            Ok(error) => Err(error),
            Err(_) => Err(Error::Guest {
                reason: "all worker threads have exited".into(),
                printed: String::new(),
            }),
        }
    }
}

impl Drop for Front {
    fn drop(&mut self) {
        self.counts.is_stopped.store(true, Ordering::Relaxed);
        for waker in &self.wakers {
            // The worker may have exited already.
            let _ = waker.wake();
        }
    }
}

/// Duplicates a listener for another thread.
fn clone_listener(listener: &TcpListener) -> Result<TcpListener> {
    let copy = rustix::io::fcntl_dupfd_cloexec(listener, 0).map_err(std::io::Error::from)?;
    Ok(TcpListener::from_std(copy.into()))
}
