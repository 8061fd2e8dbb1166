//! Checks that replies match those of Redis.

use super::*;
use crate::resp::STRING_MAX;
use crate::store::ENTRY;
use alloc::string::String;

fn ask(store: &mut Store, requests: &str) -> String {
    let mut session = Session::new();
    let mut output = Vec::new();
    session.room()[..requests.len()].copy_from_slice(requests.as_bytes());
    let _ = session.received(requests.len(), store, &mut output);
    String::from_utf8(output).unwrap()
}

#[test]
fn command_replies_match_redis() {
    let store = &mut Store::new(1 << 20, [1, 2]);
    for (request, answer) in [
        ("PING\r\n", "+PONG\r\n"),
        (
            "set k v\r\nget k\r\nGET nothing\r\n",
            "+OK\r\n$1\r\nv\r\n$-1\r\n",
        ),
        (
            "mset a 1 b 2\r\nmget a x b\r\n",
            "+OK\r\n*3\r\n$1\r\n1\r\n$-1\r\n$1\r\n2\r\n",
        ),
        (
            "incr a\r\nincr new\r\nincr k\r\n",
            ":2\r\n:1\r\n-ERR value is not an integer or out of range\r\n",
        ),
        (
            "exists a b x\r\ndel a x\r\ndbsize\r\n",
            ":2\r\n:1\r\n:3\r\n",
        ),
        ("flushall\r\ndbsize\r\n", "+OK\r\n:0\r\n"),
        (
            "set n 007\r\nincr n\r\nincrby m +5\r\nscan x\r\nflushall nonsense\r\ncommand count\r\n",
            "+OK\r\n-ERR value is not an integer or out of range\r\n-ERR value is not an integer or out of range\r\n\
             -ERR invalid cursor\r\n-ERR syntax error\r\n:46\r\n",
        ),
        ("multi\r\nreset\r\nget x\r\n", "+OK\r\n+RESET\r\n$-1\r\n"),
        ("sing\r\n", "-ERR unknown command 'sing'\r\n"),
        ("quit\r\nping\r\n", "+OK\r\n"),
        ("*1\r\nx", "-ERR Protocol error: unexpected byte 0x78\r\n"),
    ] {
        assert_eq!(ask(store, request), answer, "{request}");
    }
    // Setting an expiry time is refused while the store has no clock.
    assert!(ask(store, "set k v ex 5\r\n").starts_with("-ERR nothing can expire"));
}

/// Covers the commands that client libraries send when they connect, and the commands that
/// increment and decrement values.
#[test]
fn handshake_and_counter_commands_work() {
    let store = &mut Store::new(1 << 20, [1, 2]);
    assert!(ask(store, "info\r\n").contains("\r\nloading:0\r\n"));
    assert!(ask(store, "hello 2\r\n").starts_with("*12\r\n$6\r\nserver\r\n"));
    assert!(ask(store, "hello 4\r\n").starts_with("-NOPROTO "));
    let modern = ask(store, "hello 3\r\nget x\r\n");
    assert!(modern.starts_with("%6\r\n") && modern.ends_with("_\r\n"));
    for (request, answer) in [
        (
            "incrby n 5\r\ndecrby n 2\r\ndecr n\r\n",
            ":5\r\n:3\r\n:2\r\n",
        ),
        ("setnx n 1\r\nsetnx m 1\r\n", ":0\r\n:1\r\n"),
        ("set n 7 nx\r\nset n 7 xx\r\n", "$-1\r\n+OK\r\n"),
        (
            "getset n 8\r\ngetdel n\r\nexists n\r\n",
            "$1\r\n7\r\n$1\r\n8\r\n:0\r\n",
        ),
        ("append m 23\r\nstrlen m\r\n", ":3\r\n:3\r\n"),
        ("type m\r\nttl m\r\nttl n\r\n", "+string\r\n:-1\r\n:-2\r\n"),
        ("keys m*\r\nkeys x*\r\n", "*1\r\n$1\r\nm\r\n*0\r\n"),
        ("scan 0 match m\r\n", "*2\r\n$1\r\n0\r\n*1\r\n$1\r\nm\r\n"),
        ("client id\r\nclient id\r\n", ":3\r\n:3\r\n"),
        (
            "client getname\r\nclient setname me\r\nclient getname\r\n",
            "$-1\r\n+OK\r\n$2\r\nme\r\n",
        ),
    ] {
        assert_eq!(ask(store, request), answer, "{request}");
    }
}

/// Emptying a database leaves the others as they are.
#[test]
fn databases_are_isolated() {
    let store = &mut Store::new(1 << 20, [1, 2]);
    let all = store.room();
    assert_eq!(
        ask(store, "set k 1\r\nselect 15\r\nget k\r\nset k 2\r\n"),
        "+OK\r\n+OK\r\n$-1\r\n+OK\r\n"
    );
    let keyspace = "db0:keys=1,expires=0,avg_ttl=0\r\ndb15:keys=1,";
    assert!(ask(store, "info\r\n").contains(keyspace));
    // A new client starts in database 0.
    assert_eq!(
        ask(store, "select 15\r\nflushdb\r\ndbsize\r\n"),
        "+OK\r\n+OK\r\n:0\r\n"
    );
    assert_eq!(ask(store, "get k\r\n"), "$1\r\n1\r\n");
    assert_eq!(ask(store, "select 3\r\nflushall\r\n"), "+OK\r\n+OK\r\n");
    assert_eq!(
        (ask(store, "dbsize\r\n"), store.room()),
        (":0\r\n".into(), all)
    );
}

#[test]
fn unsupported_commands_return_errors() {
    let store = &mut Store::new(1 << 20, [1, 2]);
    for request in [
        "select 16\r\n",
        "select -1\r\n",
        "select x\r\n",
        "client reply off\r\n",
        "client kill 1\r\n",
        "config set maxmemory 1\r\n",
        "hello 3 auth a b\r\n",
    ] {
        assert!(ask(store, request).starts_with("-ERR "), "{request}");
    }
}

#[test]
fn transactions_are_atomic() {
    let store = &mut Store::new(1 << 20, [1, 2]);
    assert_eq!(
        ask(store, "multi\r\nset a 'b c'\r\nget a\r\nexec\r\n"),
        "+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+OK\r\n$3\r\nb c\r\n"
    );
    let spoiled = ask(store, "multi\r\nset a 2\r\nsing\r\nexec\r\nget a\r\n");
    assert!(spoiled.contains("-EXECABORT ") && spoiled.ends_with("b c\r\n"));
    let given_up = ask(store, "multi\r\nset a 2\r\ndiscard\r\nget a\r\nexec\r\n");
    assert!(
        given_up.contains("$3\r\nb c\r\n-ERR exec without"),
        "{given_up}"
    );
}

#[test]
fn input_buffer_shrinks_after_large_request() {
    let store = &mut Store::new(1 << 20, [1, 2]);
    let mut session = Session::new();
    let value = "v".repeat(100_000);
    let array = alloc::format!("*3\r\n$3\r\nset\r\n$1\r\nk\r\n$100000\r\n{value}\r\n");
    let line = alloc::format!("set k {}\r\n", "v".repeat(50_000));
    for (request, most) in [(array, 100_040), (line, 1 << 16)] {
        let mut output = Vec::new();
        let (mut sent, mut largest) = (0, 0);
        while sent < request.len() {
            let room = session.room();
            let count = room.len().min(request.len() - sent).min(1_460);
            room[..count].copy_from_slice(&request.as_bytes()[sent..sent + count]);
            sent += count;
            assert_eq!(session.received(count, store, &mut output), Ok(()));
            largest = largest.max(session.input.len());
        }
        assert_eq!(output, b"+OK\r\n");
        assert!(largest <= most, "{largest}");
        assert_eq!(session.input.len(), INPUT);
    }
}

#[test]
fn values_expire_after_their_ttl() {
    let store = &mut Store::new(1 << 20, [1, 2]);
    let all = store.room();
    store.set_time(5_000);
    for (request, answer) in [
        ("set k v ex 10\r\nttl k\r\n", "+OK\r\n:10\r\n"),
        (
            "set k 7 keepttl\r\nincr k\r\npttl k\r\n",
            "+OK\r\n:8\r\n:10000\r\n",
        ),
        (
            "set k w px 99 get\r\nset k x nx get\r\n",
            "$1\r\n8\r\n$1\r\nw\r\n",
        ),
        (
            "setex e 1 v\r\npersist e\r\npersist e\r\nttl e\r\n",
            "+OK\r\n:1\r\n:0\r\n:-1\r\n",
        ),
        ("expire e 2\r\nexpire none 2\r\n", ":1\r\n:0\r\n"),
        (
            "set a 1\r\nexpire a 0\r\nexists a\r\n",
            "+OK\r\n:1\r\n:0\r\n",
        ),
        (
            "set k v ex 0\r\nset k v ex x\r\nset k v nx xx\r\n",
            "-ERR invalid expire time in 'set' command\r\n-ERR value is not an integer or out of range\r\n-ERR syntax error\r\n",
        ),
    ] {
        assert_eq!(ask(store, request), answer, "{request}");
    }
    store.set_time(5_098);
    assert_eq!(ask(store, "get k\r\n"), "$1\r\nw\r\n");
    store.set_time(5_099);
    assert_eq!(
        ask(store, "get k\r\nttl k\r\nkeys *\r\n"),
        "$-1\r\n:-2\r\n*1\r\n$1\r\ne\r\n"
    );
    store.set_time(9_000);
    assert_eq!(
        (ask(store, "dbsize\r\n"), store.room()),
        (":0\r\n".into(), all)
    );
}

#[test]
fn watched_key_change_aborts_transaction() {
    let store = &mut Store::new(1 << 20, [1, 2]);
    let mut session = Session::new();
    let mut say = |store: &mut Store, requests: &str| {
        let mut output = Vec::new();
        session.room()[..requests.len()].copy_from_slice(requests.as_bytes());
        session
            .received(requests.len(), store, &mut output)
            .unwrap();
        String::from_utf8(output).unwrap()
    };
    for (others, answer) in [
        ("get n\r\n", "+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n"),
        ("incr n\r\n", "+OK\r\n+QUEUED\r\n*-1\r\n"),
        ("del n\r\n", "+OK\r\n+QUEUED\r\n*-1\r\n"),
    ] {
        assert_eq!(say(store, "watch n m\r\n"), "+OK\r\n");
        ask(store, others);
        assert_eq!(say(store, "multi\r\nset n 5\r\nexec\r\n"), answer);
    }
    say(store, "watch n\r\nunwatch\r\n");
    ask(store, "set n 1\r\n");
    assert!(say(store, "multi\r\nset n 5\r\nexec\r\n").ends_with("*1\r\n+OK\r\n"));
}

/// Sends `requests` in fragments, as a network would, and returns the replies.
fn send(session: &mut Session, store: &mut Store, mut requests: &[u8]) -> String {
    let mut output = Vec::new();
    while !requests.is_empty() {
        let room = session.room();
        let count = room.len().min(requests.len());
        room[..count].copy_from_slice(&requests[..count]);
        requests = &requests[count..];
        assert_eq!(session.received(count, store, &mut output), Ok(()));
    }
    String::from_utf8(output).unwrap()
}

fn set(length: usize) -> Vec<u8> {
    let value = "v".repeat(length);
    alloc::format!("*3\r\n$3\r\nset\r\n$1\r\nk\r\n${length}\r\n{value}\r\n").into_bytes()
}

#[test]
fn connection_survives_oversized_value() {
    let store = &mut Store::new(8 << 20, [1, 2]);
    let mut session = Session::new();
    for length in [STRING_MAX + 1, 2_500_000, 5_000_000] {
        let mut requests = set(length);
        requests.extend(b"get k\r\n");
        let answers = send(&mut session, store, &requests);
        assert_eq!(
            answers,
            "-ERR a key or a value may have 1048576 bytes at most\r\n$-1\r\n"
        );
        assert_eq!(session.input.len(), INPUT);
    }
    assert_eq!(send(&mut session, store, &set(STRING_MAX)), "+OK\r\n");
    let within = [&b"multi\r\n"[..], &set(STRING_MAX + 1), b"exec\r\n"].concat();
    assert!(send(&mut session, store, &within).contains("\r\n-EXECABORT "));
}

/// Buffer allocations stay within the memory budget.
#[test]
fn requests_wait_until_reply_fits_memory_budget() {
    let store = &mut Store::new(8 << 20, [1, 2]);
    send(&mut Session::new(), store, &set(500_000));
    let mut session = Session::new();
    let mut output = Vec::new();
    let requests = b"ping\r\nget k\r\nget k\r\nping\r\n";
    session.room()[..requests.len()].copy_from_slice(requests);
    let mut go_on = |spare, count, output: &mut Vec<u8>| {
        output.clear();
        let next = session.received_within(spare, count, store, output);
        assert!(output.capacity() <= 510_000);
        (next, output.len())
    };
    let long = 500_000 + "$500000\r\n\r\n".len();
    assert_eq!(
        go_on(100_000, requests.len(), &mut output),
        (Ok(Next::Continue), 7)
    );
    output = Vec::new();
    assert_eq!(go_on(100_000, 0, &mut output), (Ok(Next::Wait), 0));
    assert_eq!(go_on(600_000, 0, &mut output), (Ok(Next::Continue), long));
    output = Vec::new();
    assert_eq!(go_on(100_000, 0, &mut output), (Ok(Next::Wait), 0));
    session.refuse(&mut output);
    assert!(output.starts_with(b"-OOM "));
    output.clear();
    let next = session.received_within(100_000, 0, store, &mut output);
    assert_eq!((next, &output[..]), (Ok(Next::Read), &b"+PONG\r\n"[..]));
}

#[test]
fn rejected_write_leaves_store_unchanged() {
    let store = &mut Store::new(4 * (ENTRY + 32), [1, 2]);
    ask(store, "mset a 1 b 2 c 3\r\nset n 99\r\n");
    let long = "x".repeat(40);
    for request in [
        alloc::format!("getset a {long}\r\n"),
        alloc::format!("set a {long} get\r\n"),
        "mset a 5 b 6 d 7\r\n".into(),
        "msetnx d 5 e 6\r\n".into(),
        alloc::format!("append a {long}\r\n"),
        "incr d\r\n".into(),
        "setnx d 1\r\n".into(),
    ] {
        let refused = ask(store, &request);
        assert!(
            refused.starts_with("-OOM ") && refused.ends_with("'.\r\n"),
            "{request}: {refused}"
        );
        assert_eq!(refused.lines().count(), 1, "{refused}");
        assert_eq!(
            ask(store, "mget a b c n d e\r\n"),
            "*6\r\n$1\r\n1\r\n$1\r\n2\r\n$1\r\n3\r\n$2\r\n99\r\n$-1\r\n$-1\r\n"
        );
        assert_eq!(store.room(), 0);
    }
}

#[test]
fn full_store_stays_usable() {
    let store = &mut Store::new(3 * (ENTRY + 32), [1, 2]);
    assert_eq!(ask(store, "mset a 1 b 2 c 3\r\n"), "+OK\r\n");
    assert!(ask(store, "set d 4\r\n").starts_with("-OOM"));
    assert_eq!(
        ask(store, "set a 5\r\ndel b\r\nset d 4\r\n"),
        "+OK\r\n:1\r\n+OK\r\n"
    );
}
