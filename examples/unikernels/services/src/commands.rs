//! The command table, and per-client transaction state.

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::introduction::ClientIdentity;
use crate::kv::Over;
use crate::reply::Replies;
use crate::resp::{Parsed, Request};
use crate::store::{DATABASES, Store, copy};
use crate::text::integer;
use crate::{server, values};

/// A client's settings and transaction state.
#[derive(Debug, Default)]
pub(crate) struct Client {
    introduction: ClientIdentity,
    database: usize,
    /// The transaction opened by MULTI, if any.
    transaction: Option<Transaction>,
    /// Watched keys: if one of them changes, EXEC does nothing.
    watched: Vec<Watched>,
}

/// Queued requests that execute atomically.
#[derive(Debug, Default)]
struct Transaction {
    /// The requests in wire format.
    requests: Vec<u8>,
    count: usize,
    /// Whether a request was rejected, so that EXEC must fail.
    is_spoiled: bool,
}

#[derive(Debug)]
struct Watched {
    database: usize,
    key: Box<[u8]>,
    /// Hash of the value at the time of WATCH; `None` if the key was absent.
    fingerprint: Option<u64>,
}

/// A command's name, and its minimum and maximum number of arguments, including the name.
type Command = (&'static [u8], usize, usize);

const ANY: usize = usize::MAX;
pub(crate) const COMMANDS: &[Command] = &[
    (b"get", 2, 2),
    (b"set", 3, ANY),
    (b"incr", 2, 2),
    (b"mget", 2, ANY),
    (b"mset", 3, ANY),
    (b"del", 2, ANY),
    (b"exists", 2, ANY),
    (b"append", 3, 3),
    (b"client", 2, ANY),
    (b"command", 1, ANY),
    (b"config", 2, ANY),
    (b"dbsize", 1, 1),
    (b"decr", 2, 2),
    (b"decrby", 3, 3),
    (b"discard", 1, 1),
    (b"echo", 2, 2),
    (b"exec", 1, 1),
    (b"expire", 3, 3),
    (b"flushall", 1, 2),
    (b"flushdb", 1, 2),
    (b"getdel", 2, 2),
    (b"getset", 3, 3),
    (b"hello", 1, ANY),
    (b"incrby", 3, 3),
    (b"info", 1, ANY),
    (b"keys", 2, 2),
    (b"msetnx", 3, ANY),
    (b"multi", 1, 1),
    (b"persist", 2, 2),
    (b"pexpire", 3, 3),
    (b"ping", 1, 2),
    (b"psetex", 4, 4),
    (b"pttl", 2, 2),
    (b"quit", 1, ANY),
    (b"reset", 1, 1),
    (b"scan", 2, ANY),
    (b"select", 2, 2),
    (b"setex", 4, 4),
    (b"setnx", 3, 3),
    (b"strlen", 2, 2),
    (b"touch", 2, ANY),
    (b"ttl", 2, 2),
    (b"type", 2, 2),
    (b"unlink", 2, ANY),
    (b"unwatch", 1, 1),
    (b"watch", 2, ANY),
];

fn find_command(name: &[u8]) -> Option<&'static Command> {
    let mut all = COMMANDS.iter();
    all.find(|(known, ..)| known.eq_ignore_ascii_case(name))
}

impl Client {
    /// An upper bound on the size of a request's reply, in bytes.
    pub(crate) fn max_reply_size(&self, store: &mut Store, request: &Request<'_>) -> usize {
        store.select(self.database);
        let name = request.arguments().next().and_then(find_command);
        let command = name.map_or(&b""[..], |(name, ..)| *name);
        match &self.transaction {
            Some(transaction) if command == b"exec" => {
                let mut rest = &transaction.requests[..];
                let mut size = SHORT;
                while let Ok(Parsed::Whole(request, length)) = Request::parse(rest) {
                    let name = request.arguments().next().and_then(find_command);
                    // Allow for the size of the queued requests, because a GET may return a value
                    // that this transaction stores.
                    let stored = transaction.requests.len();
                    size += max_command_reply_size(
                        name.map_or(b"", |(name, ..)| *name),
                        store,
                        &request,
                    );
                    size += if name.is_some_and(|(name, ..)| name.starts_with(b"get")) {
                        stored
                    } else {
                        0
                    };
                    rest = &rest[length..];
                }
                size
            }
            Some(_) => SHORT,
            None => max_command_reply_size(command, store, request),
        }
    }

    /// Makes the open transaction fail, because one of its requests was rejected unparsed.
    pub(crate) fn fail_transaction(&mut self) {
        if let Some(transaction) = &mut self.transaction {
            transaction.is_spoiled = true;
        }
    }

    /// Executes a request and appends the reply. `raw` is the request in wire format.
    pub(crate) fn handle_request(
        &mut self,
        store: &mut Store,
        request: &Request<'_>,
        raw: &[u8],
        output: &mut Vec<u8>,
    ) -> Result<(), Over> {
        let Some(name) = request.arguments().next() else {
            return Ok(());
        };
        let mut replies = Replies::new(output, self.introduction.is_resp3);
        let known = find_command(name);
        let command = match known {
            Some((name, least, most)) if (*least..=*most).contains(&request.len()) => *name,
            _ => {
                reject_command(name, known.is_some(), &mut replies);
                self.fail_transaction();
                return Ok(());
            }
        };
        match (command, &mut self.transaction) {
            (b"multi", None) => {
                self.transaction = Some(Transaction::default());
                replies.ok();
            }
            (b"multi", Some(_)) => replies.error(format_args!("ERR MULTI calls can not be nested")),
            (b"exec" | b"discard", None) => {
                let name = name.escape_ascii();
                replies.error(format_args!("ERR {name} without MULTI"));
            }
            (b"discard", Some(_)) => {
                self.transaction = None;
                self.watched = Vec::new();
                replies.ok();
            }
            (b"exec", Some(_)) => return self.execute(store, output),
            (b"watch", Some(_)) => {
                replies.error(format_args!("ERR WATCH inside MULTI is not allowed"));
            }
            (b"reset", _) => {
                replies.simple_string("RESET");
                *self = Self::default();
            }
            (b"quit", _) => {
                replies.ok();
                return Err(Over);
            }
            (_, Some(transaction)) => {
                let requests = &mut transaction.requests;
                if store.charge_budget(2 * raw.len()) && requests.try_reserve(raw.len()).is_ok() {
                    requests.extend(raw);
                    transaction.count += 1;
                    replies.simple_string("QUEUED");
                } else {
                    transaction.is_spoiled = true;
                    replies.out_of_memory();
                }
            }
            (_, None) => self.run_command(command, store, request, output),
        }
        Ok(())
    }

    /// Executes the requests queued since MULTI, unless a watched key has changed.
    fn execute(&mut self, store: &mut Store, output: &mut Vec<u8>) -> Result<(), Over> {
        let Some(transaction) = self.transaction.take() else {
            return Ok(());
        };
        let watched = core::mem::take(&mut self.watched);
        let mut replies = Replies::new(output, self.introduction.is_resp3);
        if transaction.is_spoiled {
            replies.error(format_args!(
                "EXECABORT Transaction discarded because of previous errors."
            ));
            return Ok(());
        }
        let is_same = |it: &Watched| it.fingerprint == store.fingerprint(it.database, &it.key);
        if !watched.iter().all(is_same) {
            replies.null_array();
            return Ok(());
        }
        replies.begin_array(transaction.count);
        let mut rest = &transaction.requests[..];
        while let Ok(Parsed::Whole(request, length)) = Request::parse(rest) {
            self.handle_request(store, &request, &rest[..length], output)?;
            rest = &rest[length..];
        }
        Ok(())
    }

    fn run_command(
        &mut self,
        command: &[u8],
        store: &mut Store,
        request: &Request<'_>,
        output: &mut Vec<u8>,
    ) {
        store.select(self.database);
        if command == b"hello" {
            return self.introduction.handle_hello(store, request, output);
        }
        let mut replies = Replies::new(output, self.introduction.is_resp3);
        match command {
            b"select" => {
                let index = request.arguments().nth(1).and_then(integer);
                let index = index.and_then(|index| usize::try_from(index).ok());
                if let Some(index @ ..DATABASES) = index {
                    self.database = index;
                    replies.ok();
                } else {
                    replies.error(format_args!("ERR DB index is out of range"));
                }
            }
            b"client" => self
                .introduction
                .handle_client(store, request, &mut replies),
            b"watch" => {
                let mut keys = request.arguments().skip(1);
                match keys.all(|key| self.watch(store, key)) {
                    true => replies.ok(),
                    false => replies.out_of_memory(),
                }
            }
            b"unwatch" => {
                self.watched = Vec::new();
                replies.ok();
            }
            _ => {
                if !values::handle_command(command, store, request, &mut replies) {
                    server::handle_command(command, store, request, &mut replies);
                }
            }
        }
    }

    fn watch(&mut self, store: &mut Store, key: &[u8]) -> bool {
        let database = self.database;
        let is_known = |it: &Watched| it.database == database && *it.key == *key;
        if self.watched.iter().any(is_known) {
            return true;
        }
        let bytes = key.len() + 4 * size_of::<Watched>();
        if !store.charge_budget(bytes) || self.watched.try_reserve(1).is_err() {
            return false;
        }
        let fingerprint = store.fingerprint(database, key);
        let watched = copy(key).map(|key| Watched {
            database,
            key,
            fingerprint,
        });
        let is_there = watched.is_some();
        self.watched.extend(watched);
        is_there
    }
}

pub(crate) fn reject_command(name: &[u8], is_known: bool, replies: &mut Replies<'_>) {
    let name = name[..name.len().min(64)].escape_ascii();
    if is_known {
        replies.error(format_args!(
            "ERR wrong number of arguments for '{name}' command"
        ));
    } else {
        replies.error(format_args!("ERR unknown command '{name}'"));
    }
}

fn max_command_reply_size(command: &[u8], store: &Store, request: &Request<'_>) -> usize {
    let arguments = || request.arguments().skip(1);
    let length = |key| SHORT + store.get(key).map_or(0, <[u8]>::len);
    match command {
        b"get" | b"getset" | b"getdel" | b"set" => arguments().next().map_or(SHORT, length),
        b"mget" => SHORT + arguments().map(length).sum::<usize>(),
        b"keys" | b"scan" => SHORT + store.keys().map(|key| key.len() + SHORT).sum::<usize>(),
        b"echo" | b"ping" => SHORT + arguments().map(<[u8]>::len).sum::<usize>(),
        b"info" | b"hello" | b"client" => 4096,
        _ => 2 * SHORT,
    }
}

/// Upper bound in bytes for a reply's framing or a one-line error.
const SHORT: usize = 96;
