//! Serves reads on the leader and on followers (Raft dissertation, section 6.4).

use std::time::Duration;

use raft_log::{ReadError, ReadMode};

use super::Server;
use super::clients::{PendingRead, ReplyHandle};
use crate::message::Extension;
use crate::program::Program;
use crate::protocol::{ReadConsistency, Reply};

/// A follower that lags or is cut off redirects a read after this time, which is shorter than the
/// client's timeout for one attempt.
const FOLLOWER_READ_TIMEOUT: Duration = Duration::from_millis(300);

impl<P: Program> Server<P> {
    pub(super) fn handle_get(
        &mut self,
        reply_to: ReplyHandle,
        key: &[u8],
        consistency: ReadConsistency,
    ) {
        let key = key.to_vec();
        let get = PendingRead { reply_to, key };
        match consistency {
            ReadConsistency::Stale if self.state.is_installing() => {
                let reason = "the server is installing a snapshot";
                self.reply(reply_to, Reply::Busy(reason.to_owned()));
            }
            ReadConsistency::Stale => self.clients.defer_stale_read(get),
            ReadConsistency::Linearizable => self.clients.read(get, ReadMode::Quorum),
            ReadConsistency::Lease => self.clients.read(get, ReadMode::Lease),
        }
    }

    /// Requests a read index for the queued reads of each mode, and redirects expired reads.
    pub(super) fn begin_reads(&mut self) {
        while let Some((round, deadline)) = self.clients.next_deadline()
            && deadline <= self.started.elapsed()
        {
            self.redirect_round(round);
        }
        for mode in [ReadMode::Quorum, ReadMode::Lease] {
            let Some(round) = self.clients.begin_round(mode) else {
                continue;
            };
            let now = self.log.now();
            match self.log.raft.read(now, round, mode) {
                Ok(()) => {}
                Err(ReadError::NotLeader { .. }) if mode == ReadMode::Quorum => {
                    self.request_read_index(round);
                }
                Err(ReadError::NotLeader { .. }) => self.redirect_round(round),
                Err(error @ ReadError::Overloaded) => {
                    for get in self.clients.end_round(round) {
                        self.reply(get.reply_to, Reply::Busy(error.to_string()));
                    }
                }
            }
        }
    }

    fn request_read_index(&mut self, round: u64) {
        match self.log.reads.request(&self.log.raft, round) {
            Ok((leader, request))
                if self.peers.has_extensions.get(&leader) == Some(&true)
                    && !self.is_installing() =>
            {
                let deadline = self.started.elapsed() + FOLLOWER_READ_TIMEOUT;
                self.clients.set_deadline(round, deadline);
                self.send_extension(leader, &Extension::Read(request));
            }
            _ => self.redirect_round(round),
        }
    }

    pub(super) fn redirect_round(&mut self, round: u64) {
        for get in self.clients.end_round(round) {
            self.reply_not_leader(get.reply_to);
        }
    }
}
