//! Counts current visitors, and how long former visitors stayed.

use std::net::{IpAddr, SocketAddr};

use chrono::DateTime;
use dataflow::{Stream, Time, Windows};
use serde::{Deserialize, Serialize};

use super::time::format_time;

/// A visitor event that is counted in the per-minute summary.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Seen {
    /// A visitor who was active within the last five minutes.
    Active,
    /// The end of a visit: number of pages, and duration in milliseconds.
    Left { pages: u64, stay: Time },
}

/// Parses a request in the access log of a web server: the visitor and the time.
/// `192.0.2.1 - - [21/Dec/2026:10:00:00 +0000] "GET / HTTP/1.1" 200 512`
pub(crate) fn parse_access_log_line(line: &str) -> Option<(Time, String)> {
    // Try each opening bracket, because an IPv6 address or a process ID may also be in brackets.
    let (before, time) = line.match_indices('[').find_map(|(start, _)| {
        let parsed = DateTime::parse_and_remainder(&line[start..], "[%d/%b/%Y:%H:%M:%S %z]");
        Some((&line[..start], parsed.ok()?.0))
    })?;
    Some((
        time.timestamp_millis().try_into().ok()?,
        parse_visitor(before)?,
    ))
}

/// Extracts the visitor from the fields that precede the timestamp. These are normally an address
/// or host name, followed by two user fields. Some logs, such as Debian's
/// `other_vhosts_access.log`, start with the site and its port, and some list proxies after the
/// visitor. Returns `None` if several fields could be the visitor.
fn parse_visitor(before: &str) -> Option<String> {
    let mut fields = Vec::new();
    let mut is_proxy = false;
    for word in before.split_whitespace() {
        if !is_proxy {
            fields.extend(word.split(',').next().map(|first| first.trim_matches('"')));
        }
        is_proxy = word.ends_with(',');
    }
    let is_site = |first, second| {
        strip_port(first).is_some()
            && (parse_ip_address(first).is_none() || parse_ip_address(second).is_some())
    };
    let client = match fields[..] {
        [first, second, _, _] if is_site(first, second) => second,
        _ => {
            let mut addresses = fields
                .iter()
                .filter(|field| parse_ip_address(field).is_some());
            match (addresses.next(), addresses.next(), &fields[..]) {
                (Some(only), None, _) | (None, _, [only] | [only, "-", _]) => only,
                _ => return None,
            }
        }
    };
    if let Some(address) = parse_ip_address(client) {
        return Some(address.to_canonical().to_string());
    }
    let name = strip_port(client).unwrap_or(client);
    let is_name =
        name.contains(char::is_alphanumeric) && !name.contains([':', char::REPLACEMENT_CHARACTER]);
    is_name.then(|| name.trim_end_matches('.').to_lowercase())
}

/// An IP address, with or without a port.
fn parse_ip_address(field: &str) -> Option<IpAddr> {
    let plain = field.trim_matches(['[', ']']).parse().ok();
    plain.or_else(|| Some(field.parse::<SocketAddr>().ok()?.ip()))
}

/// The host of `host:port`.
fn strip_port(field: &str) -> Option<&str> {
    let (host, port) = field.rsplit_once(':')?;
    (port.parse::<u16>().is_ok() && field.parse::<IpAddr>().is_err()).then_some(host)
}

pub(crate) fn count_visitors(hits: Stream<(Time, String)>) -> Stream<String> {
    let (hits, again) = hits.fork("visits");
    let active = hits.key_by(|(_, visitor)| visitor.clone()).window(
        "active",
        1,
        Windows::sliding(ACTIVE, MINUTE),
        |(time, _)| *time,
        || (),
        |(), _| (),
    );
    // An active visitor is counted in the minute in which its window ends.
    let active = active.map(|(_, start, ())| (start + ACTIVE - 1, Seen::Active));
    let visits = again.key_by(|(_, visitor)| visitor.clone()).sessions(
        "visit",
        1,
        (|(time, _): &(Time, String)| *time, PAUSE),
        || 0u64,
        |pages, _| *pages += 1,
        |pages, later| *pages += later,
    );
    // Count a departure at the end of the inactivity period, which is when the visitor is known to
    // have left.
    let left = visits.map(|(_, first, last, pages)| {
        let stay = last - first;
        (last + PAUSE, Seen::Left { pages, stay })
    });
    // Both are dated at the time when they are emitted, so the count need not wait any longer.
    let minutes = active.union(left).hold_watermark(0).key_by(|_| ()).window(
        "minute",
        1,
        Windows::tumbling(MINUTE),
        |(time, _)| *time,
        || (0u64, 0u64, 0u64, 0),
        |(active, left, all, stays), (_, seen)| match seen {
            Seen::Active => *active += 1,
            Seen::Left { pages, stay } => {
                *left += 1;
                *all += pages;
                *stays += stay;
            }
        },
    );
    minutes.map(|((), start, (active, left, pages, stays))| {
        let plural = if active == 1 { "" } else { "s" };
        let now = format!("{}  {active} visitor{plural}", format_time(start + MINUTE));
        if left == 0 {
            return now;
        }
        let (pages, stay) = (pages as f64 / left as f64, stays as f64 / left as f64 / 6e4);
        format!("{now}, {left} have left after {pages:.1} pages in {stay:.1} min on average")
    })
}

const MINUTE: Time = 60_000;
const ACTIVE: Time = 5 * MINUTE;
/// The session timeout: a visit ends after this long without a request.
const PAUSE: Time = 30 * MINUTE;
