//! Lets closed TCP connections send their last data before the guest powers off.

use super::ports::Ports;
use crate::linux::*;

const POLL_INTERVAL_MS: i64 = 20;
/// The timeout for connections that have sent all data and only await the closing handshake.
const CLOSE_TIMEOUT_MS: i64 = 2000;
/// The timeout for peers that accept no more data.
const STALL_TIMEOUT_MS: i64 = 10_000;
/// The maximum size of the socket table: about 100,000 sockets.
const SOCKETS_MAX: usize = 16 << 20;

/// Waits for closed TCP connections to send their remaining data. If the peers stop accepting data,
/// gives up and reports the unsent data to the host.
pub fn drain(ports: &Ports) -> Result<()> {
    let buffer = allocate(SOCKETS_MAX)?;
    let (mut least, mut progress_at) = (u64::MAX, 0);
    loop {
        // Sleep before the first check too, so that datagrams that wait for ARP can be sent.
        sleep(POLL_INTERVAL_MS);
        let counts = read(AT_FDCWD, format_args!("/proc/net/sockstat"))?;
        if counts.as_str().contains(" orphan 0 ") {
            return Ok(());
        }
        let unsent = unsent_bytes_in_table("net/tcp", buffer)?
            + unsent_bytes_in_table("net/tcp6", buffer).unwrap_or(0);
        if unsent < least {
            (least, progress_at) = (unsent, now_ms());
            ports.report(format_args!("busy"));
        }
        match (unsent, now_ms() - progress_at) {
            (0, CLOSE_TIMEOUT_MS..) => return Ok(()),
            (_, STALL_TIMEOUT_MS..) => {
                ports.report(format_args!("unsent"));
                return Ok(());
            }
            _ => {}
        }
    }
}

fn unsent_bytes_in_table(table: &str, buffer: &mut [u8]) -> Result<u64> {
    let rows = read_proc(table, buffer)?;
    Ok(rows.lines().filter_map(unsent_bytes_in_row).sum())
}

/// Parses a row of a socket table, and returns the number of bytes that the peer has not
/// acknowledged. Returns `None` for a peer inside the guest.
fn unsent_bytes_in_row(row: &str) -> Option<u64> {
    let fields = row.split_ascii_whitespace();
    let mut fields = fields.filter_map(|field| Some(field.split_once(':')?.0));
    let (local, remote, queued) = (fields.nth(1)?, fields.next()?, fields.next()?);
    // Addresses are little-endian, so this is 127.0.0.0/8.
    if local == remote || remote.ends_with("7F") {
        return None;
    }
    // The FIN counts as one byte.
    u64::from_str_radix(queued, 16).ok()?.checked_sub(1)
}
