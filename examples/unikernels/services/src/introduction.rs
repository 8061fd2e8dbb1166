//! The HELLO and CLIENT commands, which manage a client's name, ID and protocol version.

use alloc::vec::Vec;

use crate::reply::Replies;
use crate::resp::Request;
use crate::server::VERSION;
use crate::store::Store;

/// A client's name, ID and protocol version.
#[derive(Debug, Default)]
pub(crate) struct ClientIdentity {
    pub(crate) is_resp3: bool,
    id: Option<i64>,
    name: Vec<u8>,
}

impl ClientIdentity {
    /// Handles HELLO, with which a client selects the protocol version.
    pub(crate) fn handle_hello(
        &mut self,
        store: &mut Store,
        request: &Request<'_>,
        output: &mut Vec<u8>,
    ) {
        let mut arguments = request.arguments().skip(1);
        let mut replies = Replies::new(output, self.is_resp3);
        match arguments.next() {
            None => {}
            Some(b"2") => self.is_resp3 = false,
            Some(b"3") => self.is_resp3 = true,
            Some(_) => {
                replies.error(format_args!("NOPROTO unsupported protocol version"));
                return;
            }
        }
        match (arguments.next(), arguments.next(), arguments.next()) {
            (None, ..) => {}
            (Some(option), Some(name), None) if option.eq_ignore_ascii_case(b"setname") => {
                self.set_name(name);
            }
            _ => {
                replies.error(format_args!("ERR there are no users and passwords here"));
                return;
            }
        }
        let id = self.get_or_assign_id(store);
        let mut replies = Replies::new(output, self.is_resp3);
        replies.begin_map(6);
        for (name, value) in [("server", "redis"), ("version", VERSION)] {
            replies.bulk_string(Some(name.as_bytes()));
            replies.bulk_string(Some(value.as_bytes()));
        }
        for (name, value) in [("proto", if self.is_resp3 { 3 } else { 2 }), ("id", id)] {
            replies.bulk_string(Some(name.as_bytes()));
            replies.integer(value);
        }
        for (name, value) in [("mode", "standalone"), ("role", "master")] {
            replies.bulk_string(Some(name.as_bytes()));
            replies.bulk_string(Some(value.as_bytes()));
        }
    }

    /// Handles the CLIENT command.
    pub(crate) fn handle_client(
        &mut self,
        store: &mut Store,
        request: &Request<'_>,
        replies: &mut Replies<'_>,
    ) {
        let mut arguments = request.arguments().skip(1);
        let asked = arguments.next().unwrap_or_default();
        let is = |name: &[u8]| asked.eq_ignore_ascii_case(name);
        match (arguments.next(), arguments.next()) {
            (None, _) if is(b"id") => replies.integer(self.get_or_assign_id(store)),
            (None, _) if is(b"getname") => {
                replies.bulk_string(Some(&self.name[..]).filter(|name| !name.is_empty()));
            }
            (Some(name), None) if is(b"setname") => {
                self.set_name(name);
                replies.ok();
            }
            (Some(how), None) if is(b"reply") && how.eq_ignore_ascii_case(b"on") => replies.ok(),
            _ => {
                let asked = asked[..asked.len().min(64)].escape_ascii();
                replies.error(format_args!(
                    "ERR unknown subcommand '{asked}'. There are ID, GETNAME and SETNAME."
                ));
            }
        }
    }

    /// Sets the client's name. Long names are truncated, since they only help people to identify a
    /// client.
    fn set_name(&mut self, name: &[u8]) {
        self.name = name[..name.len().min(NAME_MAX)].into();
    }

    fn get_or_assign_id(&mut self, store: &mut Store) -> i64 {
        *self.id.get_or_insert_with(|| store.next_client())
    }
}

const NAME_MAX: usize = 64;
