//! Serves reads on the leader and on followers (Raft dissertation, section 6.4).

use raft_log::ReadMode;
use raft_log::error::ReadError;

use super::Server;
use super::clients::{PendingRead, Query, ReplyHandle};
use crate::program::Program;
use crate::protocol::{ReadConsistency, Reply};

impl<P: Program> Server<P> {
    pub(super) fn handle_get(
        &mut self,
        reply_to: ReplyHandle,
        key: &[u8],
        consistency: ReadConsistency,
    ) {
        let query = Query::Key(key.to_vec());
        let get = PendingRead { reply_to, query };
        match consistency {
            ReadConsistency::Stale if self.is_restoring() => {
                let reason = "the server is installing a snapshot";
                self.reply(reply_to, Reply::Busy(reason.to_owned()));
            }
            ReadConsistency::Stale => self.log.driver.read_stale(get, 0),
            ReadConsistency::Linearizable => self.log.driver.read(get, ReadMode::Quorum),
            ReadConsistency::Lease => self.log.driver.read(get, ReadMode::Lease),
        }
    }

    pub(super) fn begin_reads(&mut self) {
        let may_ask_leader = self.log.raft().leader().is_some() && !self.is_installing();
        self.log.driver.begin_reads(self.log.now(), may_ask_leader);
    }

    pub(super) fn reply_read_failed(&mut self, reply_to: ReplyHandle) {
        match self.log.driver.is_leader() && self.outage().is_none() {
            true => self.reply(reply_to, Reply::Busy(ReadError::Overloaded.to_string())),
            false => self.reply_outage(reply_to),
        }
    }
}
