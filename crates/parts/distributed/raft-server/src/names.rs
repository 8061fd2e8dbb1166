//! Address validation and DNS resolution. The system resolver has no timeout parameter, so the
//! event loop and the client call it on a background thread.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

/// Checks that `address` has the syntax `HOST:PORT`, without resolving it.
///
/// # Errors
///
/// A message that says what is wrong.
pub fn check(address: &str) -> Result<(), String> {
    let invalid = |problem: &str| Err(format!("{address:?} is not HOST:PORT: {problem}"));
    if address
        .parse()
        .is_ok_and(|literal: SocketAddr| literal.port() > 0)
    {
        return Ok(());
    }
    let Some((host, port)) = address.rsplit_once(':') else {
        return invalid("it has no port");
    };
    let is_host_char = |letter: char| letter.is_alphanumeric() || "-._".contains(letter);
    let parts: Vec<_> = host.split('.').collect();
    let is_dotted_quad = parts.len() == 4 && parts.iter().all(|part| part.parse::<u64>().is_ok());
    let is_host = !host.is_empty() && host.chars().all(is_host_char);
    match port.parse::<u16>() {
        _ if host.contains(':') && !host.contains('[') => {
            invalid("put an IPv6 address in brackets")
        }
        _ if !is_host || is_dotted_quad && host.parse::<Ipv4Addr>().is_err() => {
            invalid("invalid host")
        }
        Ok(1..) => Ok(()),
        _ => invalid("a port is a number from 1 to 65535"),
    }
}

/// Resolves `HOST:PORT` to all of its socket addresses. May block on DNS.
///
/// # Errors
///
/// If the address does not resolve.
pub fn resolve_all(address: &str) -> io::Result<Vec<SocketAddr>> {
    let resolved = address.to_socket_addrs();
    let resolved: Vec<_> = resolved
        .map_err(|error| {
            io::Error::new(error.kind(), format!("cannot resolve {address}: {error}"))
        })?
        .collect();
    if resolved.is_empty() {
        return Err(io::Error::other(format!("cannot resolve {address}")));
    }
    Ok(resolved)
}

/// Resolves `address` on a new thread, which then calls `on_resolved`.
pub(crate) fn resolve_in_background(
    address: String,
    on_resolved: impl FnOnce(io::Result<Vec<SocketAddr>>) + Send + 'static,
) {
    thread::spawn(move || on_resolved(resolve_all(&address)));
}

/// Resolves `address`, or fails after `timeout`.
pub(crate) fn resolve_with_timeout(
    address: &str,
    timeout: Duration,
) -> io::Result<Vec<SocketAddr>> {
    if let Ok(literal) = address.parse() {
        return Ok(vec![literal]);
    }
    let (sender, receiver) = mpsc::channel();
    resolve_in_background(address.to_owned(), move |resolved| {
        // Ignore send errors, because the caller may have timed out and dropped the receiver.
        let _late = sender.send(resolved).is_err();
    });
    let timeout_message = || format!("DNS lookup of {address} timed out");
    receiver
        .recv_timeout(timeout)
        .unwrap_or_else(|_| Err(io::Error::new(ErrorKind::TimedOut, timeout_message())))
}

#[cfg(test)]
mod tests {
    use super::check;

    #[test]
    fn check_validates_address_syntax() {
        for valid in [
            "127.0.0.1:7001",
            "node-1.example.internal:7001",
            "kv_1:1",
            "[::1]:65535",
            "127.1:7001",
        ] {
            assert_eq!(check(valid), Ok(()));
        }
        for (invalid, reason) in [
            ("127.0.0.1", "no port"),
            ("127.0.0.1:0", "from 1 to"),
            ("127.0.0.1:70000", "from 1 to"),
            ("127.0.0.300:7001", "invalid host"),
            ("::1:7001", "in brackets"),
            (":7001", "invalid host"),
            ("http://here:7001", "in brackets"),
            ("one two:7001", "invalid host"),
        ] {
            let error = check(invalid).unwrap_err();
            assert!(error.contains(reason) && error.contains(invalid), "{error}");
        }
    }
}
