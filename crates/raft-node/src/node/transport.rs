//! The interface between a node and its network.

use std::io;
use std::sync::Arc;

use super::event_loop::{Handle, Input, Responder};
use crate::host::Request;
use crate::host::request::{Operation, Proposal};
use crate::replica::catch_panic;
use crate::{Error, GroupId, VALUE_MAX};

/// Carries packets between nodes. [`Tcp`](crate::Tcp) is the default.
///
/// Packets have checksums and at most 33 KiB. Loss, repetition and reordering are safe, but each
/// gap makes all groups of the two nodes resynchronize, so use an ordered stream for each peer.
/// The transport must authenticate its peers.
pub trait Transport: Send + 'static {
    /// Starts passing received packets to `inbox`. Tasks that `start` or `send` spawn run on the
    /// node's runtime.
    ///
    /// # Errors
    ///
    /// An error becomes that of the call that starts the node.
    fn start(&mut self, inbox: Inbox) -> io::Result<()>;

    /// Queues a packet for the node with this [address](crate::Config::address), or drops it.
    /// This must not block.
    fn send(&mut self, address: &str, packet: Vec<u8>);
}

/// Passes packets to a node, from any thread.
#[derive(Clone, Debug)]
pub struct Inbox {
    pub(super) handle: Handle,
    pub(crate) cluster: Arc<str>,
    /// Decodes an encoded command as the node's command type, and builds its proposal.
    pub(super) describe: fn(Vec<u8>) -> Result<Proposal, Error>,
}

impl Inbox {
    /// Delivers a packet, unless the node has stopped.
    pub fn deliver(&self, packet: Vec<u8>) {
        let _stopped = self.handle.send(Input::Packet(packet));
    }

    /// Submits a remote client's request.
    pub(crate) fn submit(&self, group: GroupId, operation: Operation, responder: Responder) {
        match self.validate(operation) {
            Ok(operation) => drop(self.handle.send(Input::Request(
                group,
                Request(operation),
                responder,
            ))),
            Err(error) => responder.respond(Err(error)),
        }
    }

    /// Checks that a command can be decoded, because an undecodable command in the log would stop
    /// every replica.
    fn validate(&self, operation: Operation) -> Result<Operation, Error> {
        match operation {
            Operation::Propose(ref proposal) if proposal.is_release() => Ok(operation),
            Operation::Propose(Proposal {
                id: id @ Some(_),
                required,
                bytes,
                ..
            }) if bytes.len() <= VALUE_MAX => {
                let own = catch_panic(|| Ok((self.describe)(bytes.to_vec())));
                let mut own =
                    own.map_err(|panic: io::Error| Error::Refused(panic.to_string()))??;
                own.required.version = own.required.version.max(required.version);
                Ok(Operation::Propose(Proposal { id, ..own }))
            }
            Operation::Query(ref query)
            | Operation::QueryLeased(ref query)
            | Operation::QueryStale(ref query)
                if query.len() <= VALUE_MAX =>
            {
                Ok(operation)
            }
            Operation::AwaitChange { .. }
            | Operation::Barrier
            | Operation::Change(_)
            | Operation::CommitIndex
            | Operation::Compact
            | Operation::LocalStatus
            | Operation::Snapshot
            | Operation::Status
            | Operation::Transfer(_) => Ok(operation),
            _ => Err(Error::Refused("not a request of a client".to_owned())),
        }
    }
}
