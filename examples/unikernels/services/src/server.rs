//! Server commands, and commands that affect all keys.

use alloc::vec::Vec;

use crate::commands::COMMANDS;
use crate::pattern::matches;
use crate::reply::Replies;
use crate::resp::Request;
use crate::store::{DATABASES, Store};
use crate::text::{append, integer};

/// Executes a server command, and appends its reply.
pub(crate) fn handle_command(
    command: &[u8],
    store: &mut Store,
    request: &Request<'_>,
    replies: &mut Replies<'_>,
) {
    let argument = request.arguments().nth(1);
    let is = |word: &[u8]| argument.is_some_and(|argument| argument.eq_ignore_ascii_case(word));
    match command {
        b"ping" if argument.is_none() => replies.simple_string("PONG"),
        b"ping" | b"echo" => replies.bulk_string(argument),
        b"dbsize" => replies.count(store.count()),
        // Flushing is synchronous, even with ASYNC.
        b"flushdb" | b"flushall" if argument.is_some() && !is(b"async") && !is(b"sync") => {
            replies.error(format_args!("ERR syntax error"));
        }
        b"flushdb" => {
            store.clear();
            replies.ok();
        }
        b"flushall" => {
            for database in 0..DATABASES {
                store.select(database);
                store.clear();
            }
            replies.ok();
        }
        b"info" => handle_info(store, replies),
        b"type" => match argument.is_some_and(|key| store.get(key).is_some()) {
            true => replies.simple_string("string"),
            false => replies.simple_string("none"),
        },
        b"keys" => list_keys(store, argument.unwrap_or_default(), replies),
        b"scan" => handle_scan(store, request, replies),
        // Clients send these at startup. The server has no command documentation and no settings to
        // report.
        b"command" if is(b"count") => replies.count(COMMANDS.len()),
        b"command" if is(b"docs") => replies.begin_map(0),
        b"command" => replies.begin_array(0),
        _ if is(b"get") => replies.begin_map(0),
        _ => replies.error(format_args!("ERR nothing can be configured here")),
    }
}

fn handle_info(store: &mut Store, replies: &mut Replies<'_>) {
    let mut text = Vec::new();
    let room = store.room();
    append(
        &mut text,
        format_args!(
            "# Server\r\nredis_version:{VERSION}\r\nserver_name:softmetal\r\nredis_mode:standalone\r\n\
             \r\n# Memory\r\nfree_for_keys:{room}\r\n\
             \r\n# Persistence\r\nloading:0\r\n\
             \r\n# Replication\r\nrole:master\r\nconnected_slaves:0\r\n\
             \r\n# Keyspace\r\n"
        ),
    );
    for database in 0..DATABASES {
        store.select(database);
        if store.count() > 0 {
            let (keys, expires) = (store.count(), store.expiring_count());
            append(
                &mut text,
                format_args!("db{database}:keys={keys},expires={expires},avg_ttl=0\r\n"),
            );
        }
    }
    replies.bulk_string(Some(&text));
}

fn list_keys(store: &Store, pattern: &[u8], replies: &mut Replies<'_>) {
    let found = || store.keys().filter(|key| matches(pattern, key));
    replies.begin_array(found().count());
    found().for_each(|key| replies.bulk_string(Some(key)));
}

/// Handles SCAN by returning all keys at once, which the protocol allows. Cursor 0 means that there
/// are no more.
fn handle_scan(store: &Store, request: &Request<'_>, replies: &mut Replies<'_>) {
    let mut arguments = request.arguments().skip(1);
    let cursor = arguments
        .next()
        .and_then(|cursor| str::from_utf8(cursor).ok());
    let Some(cursor) = cursor.and_then(|cursor| cursor.parse::<u64>().ok()) else {
        replies.error(format_args!("ERR invalid cursor"));
        return;
    };
    let (mut pattern, mut is_string) = (&b"*"[..], true);
    while let Some(option) = arguments.next() {
        let is = |name: &[u8]| option.eq_ignore_ascii_case(name);
        match arguments.next() {
            Some(wanted) if is(b"match") => pattern = wanted,
            Some(wanted) if is(b"type") => is_string = wanted.eq_ignore_ascii_case(b"string"),
            Some(count) if is(b"count") && integer(count).is_some_and(|count| count > 0) => {}
            Some(count) if is(b"count") && integer(count).is_none() => {
                replies.error(format_args!("ERR value is not an integer or out of range"));
                return;
            }
            _ => {
                replies.error(format_args!("ERR syntax error"));
                return;
            }
        }
    }
    replies.begin_array(2);
    replies.bulk_string(Some(b"0"));
    if cursor == 0 && is_string {
        list_keys(store, pattern, replies);
    } else {
        replies.begin_array(0);
    }
}

/// The Redis version whose commands are implemented.
pub(crate) const VERSION: &str = "7.0.0";
