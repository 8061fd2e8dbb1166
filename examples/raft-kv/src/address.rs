//! Checks the addresses in arguments.

use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs};

/// Checks that `address` has the syntax `HOST:PORT`, without resolving it.
pub(crate) fn check(address: &str) -> Result<(), String> {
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

/// Whether two addresses resolve to a common socket address.
pub(crate) fn is_same(one: &str, other: &str) -> bool {
    let resolve = |address: &str| Vec::from_iter(address.to_socket_addrs().into_iter().flatten());
    one == other || resolve(one).iter().any(|it| resolve(other).contains(it))
}
