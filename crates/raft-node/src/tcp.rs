//! The default transport: one TCP connection to each peer, and one port for peers and clients.

mod blocking;
mod client;
mod listener;
mod stream;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tcp_mesh::Security;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;

use crate::error::prefix_error_with;
use crate::{Inbox, Transport};
pub use blocking::BlockingClient;
pub use client::Client;
use stream::{Connection, Role, write_frames};

/// Maximum number of unsent bytes for one peer.
const QUEUE_BYTES: usize = 256 << 20;

/// A peer may be down for this long without a warning, because restarts are routine.
const RESTART_TIME: Duration = Duration::from_secs(10);

/// A queued packet, with the share of the queue's capacity that it holds.
type Queued = (Vec<u8>, OwnedSemaphorePermit);

/// TCP, with or without mutual TLS. Addresses have the form `HOST:PORT`.
#[derive(Debug)]
pub struct Tcp {
    listener: TcpListener,
    address: SocketAddr,
    security: Security,
    cluster: Arc<str>,
    /// Dropping these ends all connections.
    tasks: JoinSet<()>,
    queues: BTreeMap<String, (mpsc::UnboundedSender<Queued>, Arc<Semaphore>)>,
}

impl Tcp {
    /// Listens for peers and [clients](Client). `security` is a [`Security`], or an optional
    /// [`Tls`](crate::tls::Tls).
    ///
    /// # Errors
    ///
    /// If the address is invalid or in use, or if it is not a loopback address and there are no
    /// credentials.
    pub fn bind(
        address: impl ToSocketAddrs + Display,
        security: impl Into<Security>,
    ) -> io::Result<Self> {
        let security = security.into();
        let listener = security
            .resolve(&address)
            .and_then(|addresses| TcpListener::bind(&addresses[..]))
            .map_err(prefix_error_with(format!("cannot listen on {address}")))?;
        listener.set_nonblocking(true)?;
        Ok(Self {
            address: listener.local_addr()?,
            listener,
            security,
            cluster: Arc::default(),
            tasks: JoinSet::new(),
            queues: BTreeMap::new(),
        })
    }

    /// The address on which the transport listens, with the port that the system has chosen.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }
}

impl Transport for Tcp {
    fn start(&mut self, inbox: Inbox) -> io::Result<()> {
        let listener = self.listener.try_clone()?.try_into()?;
        self.cluster = inbox.cluster.clone();
        self.tasks
            .spawn(listener::accept(listener, self.security.clone(), inbox));
        Ok(())
    }

    fn send(&mut self, address: &str, packet: Vec<u8>) {
        if self
            .queues
            .get(address)
            .is_none_or(|(queue, _)| queue.is_closed())
        {
            while self.tasks.try_join_next().is_some() {}
            self.queues.retain(|_, (queue, _)| !queue.is_closed());
            let (queue, packets) = mpsc::unbounded_channel();
            self.queues.insert(
                address.to_owned(),
                (queue, Arc::new(Semaphore::new(QUEUE_BYTES))),
            );
            self.tasks.spawn(send_packets(
                address.to_owned(),
                self.security.clone(),
                self.cluster.clone(),
                packets,
            ));
        }
        let (queue, space) = &self.queues[address];
        if let Ok(share) = space
            .clone()
            .try_acquire_many_owned(packet.len().try_into().unwrap_or(u32::MAX))
        {
            drop(queue.send((packet, share)));
        }
    }
}

impl Drop for Tcp {
    fn drop(&mut self) {
        // Shut the listener down to release the port now, because the accepting task may not end
        // until later.
        let _closed_anyway = rustix::net::shutdown(&self.listener, rustix::net::Shutdown::Both);
    }
}

/// Sends the queued packets to a peer, connecting on demand. Returns once the address is no longer
/// used.
async fn send_packets(
    address: String,
    security: Security,
    cluster: Arc<str>,
    mut packets: mpsc::UnboundedReceiver<Queued>,
) {
    let mut reported = None;
    let mut failing_since = None;
    while let Ok(Some((first, _))) =
        tokio::time::timeout(Duration::from_secs(60), packets.recv()).await
    {
        match Connection::open(&address, &security, &cluster, Role::Peer).await {
            Ok(Connection { mut reader, writer }) => {
                reported = None;
                failing_since = None;
                // The peer sends nothing on this connection, so a read completes only when it
                // closes.
                tokio::select! {
                    _ = write_frames(writer, first, &mut packets) => {}
                    _ = reader.next() => {}
                }
            }
            Err(error) => {
                use io::ErrorKind::{ConnectionRefused, ConnectionReset};
                let is_down = matches!(error.kind(), ConnectionRefused | ConnectionReset);
                let since = *failing_since.get_or_insert_with(Instant::now);
                let may_be_restarting = is_down && since.elapsed() < RESTART_TIME;
                if !may_be_restarting && reported.replace(error.kind()) != Some(error.kind()) {
                    log::warn!("cannot connect to {error}");
                }
            }
        }
        while packets.try_recv().is_ok() {}
    }
}
