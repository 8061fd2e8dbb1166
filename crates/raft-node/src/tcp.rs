//! The default transport: one TCP connection to each peer, and one port for peers and clients.

mod client;
mod listener;
mod stream;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;

use crate::error::prefix_error_with;
use crate::tls::Tls;
use crate::{Inbox, Transport};
pub use client::Client;
use stream::{Connection, Role, write_frames};

/// Maximum number of unsent bytes for one peer.
const QUEUE_BYTES: usize = 256 << 20;

/// A queued packet, with the share of the queue's capacity that it holds.
type Queued = (Vec<u8>, OwnedSemaphorePermit);

/// TCP, with or without mutual TLS. Addresses have the form `HOST:PORT`.
#[derive(Debug)]
pub struct Tcp {
    listener: TcpListener,
    address: SocketAddr,
    tls: Option<Tls>,
    cluster: Arc<str>,
    /// Dropping these ends all connections.
    tasks: JoinSet<()>,
    queues: BTreeMap<String, (mpsc::UnboundedSender<Queued>, Arc<Semaphore>)>,
}

impl Tcp {
    /// Listens for peers and [clients](Client). Without `tls`, anyone who can reach the port can
    /// read and change all data.
    ///
    /// # Errors
    ///
    /// If the address is invalid or in use.
    pub fn bind(address: impl ToSocketAddrs + Display, tls: Option<Tls>) -> io::Result<Self> {
        let listener = TcpListener::bind(&address)
            .map_err(prefix_error_with(format!("cannot listen on {address}")))?;
        listener.set_nonblocking(true)?;
        Ok(Self {
            address: listener.local_addr()?,
            listener,
            tls,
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
            .spawn(listener::accept(listener, self.tls.clone(), inbox));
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
                self.tls.clone(),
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
    tls: Option<Tls>,
    cluster: Arc<str>,
    mut packets: mpsc::UnboundedReceiver<Queued>,
) {
    let mut reported = None;
    while let Ok(Some((first, _))) =
        tokio::time::timeout(Duration::from_secs(60), packets.recv()).await
    {
        match Connection::open(&address, tls.as_ref(), &cluster, Role::Peer).await {
            Ok(Connection { mut reader, writer }) => {
                reported = None;
                // The peer sends nothing on this connection, so a read completes only when it
                // closes.
                tokio::select! {
                    _ = write_frames(writer, first, &mut packets) => {}
                    _ = reader.next() => {}
                }
            }
            Err(error) if reported.replace(error.kind()) != Some(error.kind()) => {
                log::warn!("cannot connect to {error}");
            }
            Err(_) => {}
        }
        while packets.try_recv().is_ok() {}
    }
}
