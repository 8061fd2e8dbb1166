//! Handles client requests.

use anyhow::Result;
use raft_log::error::ProposeError;
use raft_log::{Membership, NodeId};

use super::Server;
use super::clients::ReplyHandle;
use super::connection::Remote;
use super::dispatch::ReceiveError;
use super::resources::Reserve;
use crate::frame;
use crate::panics::contain;
use crate::program::Program;
use crate::protocol::{Command, KEY_MAX, MESSAGE_MAX, Numbered, Reply, Request, backup_chunk};
use crate::release;
use crate::service::ServiceId;

/// Maximum length of a server's address: a DNS name and a port. Each status reply lists them all.
const ADDRESS_MAX: usize = 260;

impl<P: Program> Server<P> {
    pub(super) fn reply_handle(&self, slot: usize, request_id: u64) -> ReplyHandle {
        let generation = self.sockets.generation(slot);
        ReplyHandle {
            slot,
            generation,
            request_id,
        }
    }

    pub(super) fn handle_request(
        &mut self,
        slot: usize,
        remote: Remote,
        payload: &[u8],
    ) -> Result<(), ReceiveError> {
        if !self.check_service(slot, payload) {
            return Ok(());
        }
        let decoded = contain(|| frame::decode::<Numbered<Request<'_, P::Operation<'_>>>>(payload));
        let Ok(Ok(Numbered { number, body })) = decoded else {
            return self.refuse_undecodable(slot, payload, decoded.err());
        };
        self.metrics.requests.add(1);
        if remote == Remote::ExcessClient && !matches!(body, Request::Status) {
            return self.reject_excess_client(slot);
        }
        let reply_to = self.reply_handle(slot, number);
        if payload.len() > MESSAGE_MAX {
            let reason = format!("the request is too long: the limit is {MESSAGE_MAX} bytes");
            self.reply(reply_to, Reply::Refused(reason));
            return Ok(());
        }
        if self.clients.batch_bytes() + payload.len() > MESSAGE_MAX {
            // Propose the current batch first, because the combined entry would not fit in a frame.
            self.propose();
        }
        let is_write = matches!(body, Request::Open | Request::Write { .. });
        if (is_write || matches!(body, Request::Get { .. })) && self.outage().is_some() {
            self.reply_outage(reply_to);
            return Ok(());
        }
        if is_write
            && self.log.driver.is_leader()
            && let Some(id) = self.log.driver.full_server()
            && !self.may_use_reserve(&body)
        {
            let reason =
                format!("the disk of server {id} is nearly full; rejecting writes: delete data");
            self.report_once(&reason);
            self.reply(reply_to, Reply::Busy(reason));
            return Ok(());
        }
        match body {
            _ if is_write && self.log.driver.is_leader() && self.is_log_full() => {
                let reason = "writes arrive faster than the disk stores snapshots";
                self.reply(reply_to, Reply::Busy(reason.to_owned()));
            }
            Request::Write { sequence: 0, .. } => {
                let reason = "the sequence number is 0: number writes from 1";
                self.reply(reply_to, Reply::Refused(reason.to_owned()));
            }
            Request::Open => self.enqueue_command(reply_to, &Command::Open),
            Request::Write {
                session,
                sequence,
                operation,
            } => match contain(|| self.validate(&operation, payload)) {
                Ok(None) => {
                    let command = Command::Run {
                        session,
                        sequence,
                        operation,
                    };
                    self.enqueue_command(reply_to, &command);
                }
                Ok(Some(reply)) => self.reply(reply_to, reply),
                Err(panic) => self.reply(reply_to, check_panicked(&panic)),
            },
            Request::Get { key, .. } if key.len() > KEY_MAX => {
                let subject = P::STATE_MACHINE.map_or("key", |_| "query");
                self.reply(
                    reply_to,
                    Reply::Refused(format!("the {subject} is too long")),
                );
            }
            Request::Get { key, currency } => self.handle_get(reply_to, key, currency),
            Request::Status => {
                let status = Reply::Status(Box::new(self.status()));
                self.reply(reply_to, status);
            }
            Request::Address { node, address } => self.propose_address(reply_to, node, &address),
            Request::Members { voters, learners } => {
                let target = Membership {
                    learners,
                    ..Membership::of(voters)
                };
                self.change_members(reply_to, &target);
            }
            Request::Transfer { to } if to == self.settings.id && self.log.driver.is_leader() => {
                self.reply(reply_to, Reply::Accepted);
            }
            Request::Transfer { to } => {
                let now = self.log.now();
                let result = self.log.raft_mut().transfer(now, to);
                self.reply_to_proposal(reply_to, result);
            }
            Request::Snapshot => match backup_chunk(number) {
                Some(chunk) => self.handle_backup(reply_to, chunk),
                None => {
                    self.snapshots.request_snapshot();
                    self.reply(reply_to, Reply::Accepted);
                }
            },
            Request::Cut { from } if self.settings.faults => {
                self.peers.partitioned = from;
                self.reply(reply_to, Reply::Accepted);
            }
            Request::Cut { .. } => {
                self.reply(
                    reply_to,
                    Reply::Refused("not started with --faults".to_owned()),
                );
            }
        }
        Ok(())
    }

    /// Records a client's announcement of its service, and refuses all requests of another
    /// service's client. Returns whether `payload` is a request that remains to be handled.
    fn check_service(&mut self, slot: usize, payload: &[u8]) -> bool {
        let Some(connection) = self.sockets.get_mut(slot) else {
            return true;
        };
        if let Some(service) = ServiceId::from_request(payload) {
            connection.is_of_other_service |= !service.is_served_by::<P>();
            return false;
        }
        if !connection.is_of_other_service {
            return true;
        }
        // The connection stays open, because closing it with unread input could lose the reply.
        let reason = format!(
            "this server runs {}, and the client belongs to another service: check the address",
            P::NAME
        );
        self.reply(self.reply_handle(slot, 0), Reply::Refused(reason));
        false
    }

    /// Refuses a write whose operation cannot be decoded. Other such requests close the connection.
    fn refuse_undecodable(
        &mut self,
        slot: usize,
        payload: &[u8],
        panic: Option<String>,
    ) -> Result<(), ReceiveError> {
        let header = postcard::from_bytes::<Numbered<Request<'_, ()>>>(payload);
        let Ok(Numbered {
            number,
            body: Request::Write { .. },
        }) = header
        else {
            return Err(ReceiveError::Connection);
        };
        let reply_to = self.reply_handle(slot, number);
        match panic {
            Some(panic) => self.reply(reply_to, check_panicked(&panic)),
            None if self.log.driver.is_leader() => self.reply(reply_to, unknown_command::<P>()),
            // The leader may run a later release, which has this operation.
            None => self.reply_not_leader(reply_to),
        }
        Ok(())
    }

    /// Returns the reply to a write that must not be proposed. This runs the application's code.
    fn validate(&self, operation: &P::Operation<'_>, request: &[u8]) -> Option<Reply> {
        match P::STATE_MACHINE {
            _ if P::fits(operation) => self.unsupported_command(operation, request),
            Some(_) => Some(unknown_command::<P>()),
            None => Some(Reply::Refused("key or value is too long".to_owned())),
        }
    }

    /// Whether a request may use the reserved disk space. Deletions and the session requests that
    /// they depend on may use it, as long as the free space is not below `Reserve::Cleanup`.
    fn may_use_reserve(&self, request: &Request<'_, P::Operation<'_>>) -> bool {
        let grows = match request {
            Request::Write { operation, .. } => contain(|| P::frees_space(operation)) != Ok(true),
            _ => false,
        };
        !grows && self.log.disk.has_space_for(0, Reserve::Cleanup)
    }

    /// Rejects a client that is over the connection limit.
    fn reject_excess_client(&mut self, slot: usize) -> Result<(), ReceiveError> {
        let limit = self.sockets.clients_max();
        self.report_once(&format!(
            "rejecting new clients: the connection limit of {limit} is reached; check the open \
             file limit"
        ));
        let reason = format!("too many clients (the limit is {limit})");
        self.reply(self.reply_handle(slot, 0), Reply::Busy(reason));
        self.flush();
        Err(ReceiveError::Connection)
    }

    /// Proposes a server's address, unless another member already uses it.
    fn propose_address(&mut self, reply_to: ReplyHandle, node: NodeId, address: &str) {
        if address.len() > ADDRESS_MAX {
            let reason = format!("the address is too long: the limit is {ADDRESS_MAX} bytes");
            return self.reply(reply_to, Reply::Refused(reason));
        }
        if release::from_record(node, address).is_some() {
            return self.reply(reply_to, Reply::Refused("expected HOST:PORT".to_owned()));
        }
        let members = self.log.raft().log().membership().members();
        let mut others = members.into_iter().filter(|other| *other != node);
        let owner = others.find(|other| self.peers.links.address(*other) == Some(address));
        if let Some(owner) = owner {
            let reason = format!("server {owner} is at {address}, not server {node}");
            return self.reply(reply_to, Reply::Refused(reason));
        }
        self.peers.links.set_address(node, address);
        self.enqueue_command(reply_to, &Command::Address { node, address });
    }

    /// Adds a command to the next entry.
    pub(super) fn enqueue_command(
        &mut self,
        reply_to: ReplyHandle,
        command: &Command<'_, P::Operation<'_>>,
    ) {
        if !self.log.driver.is_leader() {
            return self.reply_not_leader(reply_to);
        }
        let command = match contain(|| encode_command::<P>(command)) {
            Ok(Some(command)) => command,
            Ok(None) => {
                let reason = "the command cannot be decoded once it is encoded: make its \
                              `Serialize` and `Deserialize` agree";
                return self.reply(reply_to, Reply::Refused(reason.to_owned()));
            }
            Err(panic) => return self.reply(reply_to, check_panicked(&panic)),
        };
        let millis = || self.state.clock.log_time_after(self.started.elapsed());
        if self.clients.add(reply_to, &command, millis) {
            self.propose();
        }
    }

    /// Proposes the batched commands as one entry.
    pub(super) fn propose(&mut self) {
        let Some(entry) = self.clients.take_batch() else {
            return;
        };
        let mut entries = vec![entry];
        match self.log.driver.propose(self.log.now(), &mut entries) {
            Ok(()) => self.metrics.entries.add(1),
            Err(error) => {
                for reply_to in entries.into_iter().flat_map(|(_, waiters)| waiters) {
                    self.reply_to_proposal(reply_to, Err(error));
                }
            }
        }
    }

    pub(super) fn reply_to_proposal(
        &mut self,
        reply_to: ReplyHandle,
        result: Result<(), ProposeError>,
    ) {
        let reply = match result {
            Ok(()) => Reply::Accepted,
            Err(ProposeError::NotLeader { .. }) => return self.reply_not_leader(reply_to),
            Err(
                error @ (ProposeError::Transferring
                | ProposeError::Overloaded
                | ProposeError::ChangePending),
            ) => Reply::Busy(error.to_string()),
            Err(error) => Reply::Refused(error.to_string()),
        };
        self.reply(reply_to, reply);
    }

    pub(super) fn reply_not_leader(&mut self, reply_to: ReplyHandle) {
        let others = self
            .log
            .raft()
            .leader()
            .filter(|id| *id != self.settings.id);
        let leader = others.and_then(|id| Some((id, self.peers.links.address(id)?.to_owned())));
        self.reply(reply_to, Reply::NotLeader { leader });
    }

    /// Whether the request's connection is still open.
    pub(super) fn is_connected(&self, reply_to: ReplyHandle) -> bool {
        self.sockets.generation(reply_to.slot) == reply_to.generation
    }

    /// Queues a reply, if the request's connection is still open.
    pub(super) fn reply(&mut self, reply_to: ReplyHandle, reply: Reply) {
        let reply = match reply {
            Reply::Value(Some(value)) if value.len() > MESSAGE_MAX => Reply::Refused(format!(
                "the request was executed, but its result of {} bytes exceeds the limit of \
                 {MESSAGE_MAX}",
                value.len()
            )),
            reply => reply,
        };
        if self.is_connected(reply_to) {
            let (number, body) = (reply_to.request_id, reply);
            self.sockets.push(reply_to.slot, &Numbered { number, body });
        }
    }
}

/// Encodes a command for the log, if the result can be decoded. No server could apply a committed
/// entry that cannot, nor any later one.
fn encode_command<P: Program>(command: &Command<'_, P::Operation<'_>>) -> Option<Vec<u8>> {
    let bytes = postcard::to_vec(command).ok()?;
    let is_decodable = frame::decode::<Command<'_, P::Operation<'_>>>(&bytes).is_ok();
    is_decodable.then_some(bytes)
}

fn unknown_command<P: Program>() -> Reply {
    Reply::Refused(format!("not a command of this release of {}", P::NAME))
}

fn check_panicked(panic: &str) -> Reply {
    Reply::Refused(format!(
        "the command was not applied, because checking it panicked: {panic}"
    ))
}
