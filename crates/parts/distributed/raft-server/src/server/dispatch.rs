//! Reads frames from connections, and dispatches them by the kind of endpoint.

use anyhow::Result;
use raft_log::NodeId;

use super::Server;
use super::connection::Remote;
use crate::foreign_protocol::ForeignProtocol;
use crate::frame::{self, FrameError};
use crate::identity::Greeting;
use crate::message::{Envelope, Extension};
use crate::program::Program;
use crate::protocol::{Hello, Reply};
use crate::release;
use crate::service::ServiceId;
use crate::tls::{describe_error, is_tls};

/// An error while handling a connection's input.
#[derive(Debug)]
pub(super) enum ReceiveError {
    /// The input was invalid or rejected. Only this connection is closed.
    Connection,
    /// The server cannot continue.
    Fatal(anyhow::Error),
}

impl From<FrameError> for ReceiveError {
    fn from(_: FrameError) -> Self {
        Self::Connection
    }
}

impl From<anyhow::Error> for ReceiveError {
    fn from(error: anyhow::Error) -> Self {
        Self::Fatal(error)
    }
}

impl<P: Program> Server<P> {
    /// Reads and handles the input of all readable connections.
    pub(super) fn read_connections(&mut self) -> Result<()> {
        for slot in self.sockets.take_readable() {
            let (mut remote, mut input) = match self.sockets.read(slot) {
                Ok(Some(arrived)) => arrived,
                Ok(None) => continue,
                Err(error) => {
                    let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
                    let reason = inner.map_or_else(|| error.to_string(), describe_error);
                    self.refuse(
                        slot,
                        &format!("a connection whose TLS handshake failed: {reason}"),
                    );
                    continue;
                }
            };
            if self.settings.security.tls().is_none()
                && remote.may_be_other_protocol()
                && is_tls(&input)
            {
                self.refuse_tls(slot);
                continue;
            }
            if remote == Remote::Unknown
                && let Some(protocol) = ForeignProtocol::detect(&input)
            {
                self.sockets
                    .push_text(slot, &protocol.error_response(P::NAME));
                self.flush();
                self.refuse(slot, &protocol.describe(P::CLIENTS));
                continue;
            }
            let mut rest = input.as_slice();
            let is_invalid = match self.handle_frames(slot, &mut remote, &mut rest) {
                Ok(()) => false,
                Err(ReceiveError::Connection) => true,
                Err(ReceiveError::Fatal(error)) => return Err(error),
            };
            let consumed = input.len() - rest.len();
            input.drain(..consumed);
            self.sockets.set_remote(slot, remote);
            let now = self.started.elapsed();
            if let Some(connection) = self.sockets.get_mut(slot) {
                connection.last_received = now;
                connection.closing |= is_invalid;
            }
            if is_invalid {
                self.metrics.bad_frames.add(1);
            }
            if let Remote::InboundPeer(from) = remote
                && !input.is_empty()
            {
                self.handle_partial_message(slot, from);
            }
            let closed = self.sockets.return_input(slot, input);
            self.handle_close(closed);
        }
        Ok(())
    }

    fn refuse_tls(&mut self, slot: usize) {
        let plain = Reply::Refused("this server speaks plain text, not TLS".to_owned());
        self.reply(self.reply_handle(slot, 0), plain);
        self.flush();
        self.refuse(slot, "a TLS connection: started without credentials");
    }

    /// Closes a connection and logs the reason.
    fn refuse(&mut self, slot: usize, reason: &str) {
        self.report_once(&format!("rejected {reason}"));
        self.metrics.bad_frames.add(1);
        let closed = self.sockets.close(slot);
        self.handle_close(closed);
    }

    /// Reports the peer as unreachable if the closed connection was an outbound one.
    fn handle_close(&mut self, peer: Option<NodeId>) {
        if let Some(peer) = peer {
            self.handle_disconnect(peer);
        }
    }

    pub(super) fn handle_disconnect(&mut self, peer: NodeId) {
        self.peers
            .links
            .record_disconnect(peer, self.started.elapsed());
        self.log.raft_mut().unreachable(peer);
    }

    /// Handles all complete frames, and advances `input` past them.
    fn handle_frames(
        &mut self,
        slot: usize,
        remote: &mut Remote,
        input: &mut &[u8],
    ) -> Result<(), ReceiveError> {
        while let Some((payload, bytes)) = frame::first(input)? {
            *input = &input[bytes..];
            self.handle_frame(slot, remote, payload)?;
        }
        Ok(())
    }

    fn handle_frame(
        &mut self,
        slot: usize,
        remote: &mut Remote,
        payload: &[u8],
    ) -> Result<(), ReceiveError> {
        // Check for the announcement of a release or a service. Its first byte is term 0, so
        // testing that byte avoids decoding other messages twice.
        if matches!(remote, Remote::InboundPeer(_) | Remote::Refused)
            && payload.starts_with(&[0])
            && let Ok(Envelope(message)) = frame::decode(payload)
        {
            if let Some(release) = release::from_announcement(&message)
                && let Some(connection) = self.sockets.get_mut(slot)
            {
                connection.release = Some(release);
                return Ok(());
            }
            if let Some(service) = ServiceId::from_message(&message) {
                if service != ServiceId::of::<P>() {
                    *remote = Remote::Refused;
                    self.reject_other_service(slot);
                }
                return Ok(());
            }
        }
        match *remote {
            Remote::Unknown => self.handle_hello(slot, remote, payload),
            Remote::InboundPeer(_) | Remote::Refused if payload == Extension::ANNOUNCEMENT => {
                Ok(())
            }
            Remote::InboundPeer(from) => self.handle_peer_message(slot, from, payload),
            Remote::Client | Remote::ExcessClient => self.handle_request(slot, *remote, payload),
            Remote::OutboundPeer(to) => self.handle_handshake_reply(to, payload),
            Remote::Refused => match self.accept_replacement(slot, payload) {
                Some(from) => {
                    *remote = Remote::InboundPeer(from);
                    self.handle_peer_message(slot, from, payload)
                }
                None => Ok(()),
            },
        }
    }

    fn handle_hello(
        &mut self,
        slot: usize,
        remote: &mut Remote,
        payload: &[u8],
    ) -> Result<(), ReceiveError> {
        let ours = self.settings.cluster.clone();
        match frame::decode(payload)? {
            Hello::Introduced(greeting, history) => {
                return self.handle_handshake(slot, remote, greeting, history);
            }
            // A server of 0.1.3 tries `Server` once after a hangup, and then `Introduced` again.
            Hello::Peer { from, .. } | Hello::Server(Greeting { from, .. }) => {
                self.report_once(&format!(
                    "rejected an outdated handshake of server {from}: upgrade that server if it \
                     runs a release older than 0.1.3"
                ));
                return Err(ReceiveError::Connection);
            }
            Hello::Client { cluster } if cluster.is_empty() || cluster == ours => {
                *remote = self.sockets.classify_client();
            }
            Hello::Client { cluster } => {
                let mismatch = format!("this is cluster {ours}, not {cluster}");
                let reply_to = self.reply_handle(slot, 0);
                self.reply(reply_to, Reply::Refused(mismatch));
                self.flush();
                return Err(ReceiveError::Connection);
            }
        }
        Ok(())
    }
}
