//! Decides which side of a network partition continues.
//!
//! A node whose connection is closed has ended. One that goes silent may be running, and may count
//! this node as lost. Both sides would then recover the same pages, and write to them.

#![expect(unsafe_code, reason = "rustix has no TCP_INFO")]

use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::time::Duration;

use crate::NodeSet;

/// Whether the nodes that reach each other continue without the `silent` ones. That holds for at
/// most one side.
pub(super) fn may_continue(connected: NodeSet, silent: NodeSet) -> bool {
    let lowest = connected.union(silent).iter().next();
    let wins_tie = lowest.is_some_and(|node| connected.contains(node));
    connected.len() > silent.len() || (connected.len() == silent.len() && wins_tie)
}

/// The time since the peer last acknowledged data or a keepalive probe.
pub(super) fn time_since_acknowledgement(stream: &TcpStream) -> Option<Duration> {
    // SAFETY: All fields of `tcp_info` are integers.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = libc::socklen_t::try_from(size_of_val(&info)).ok()?;
    // SAFETY: The descriptor is open, and Linux writes at most `length` bytes to `info`.
    let result = unsafe {
        libc::getsockopt(
            stream.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut length,
        )
    };
    (result == 0).then(|| Duration::from_millis(info.tcpi_last_ack_recv.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeId;

    #[test]
    fn exactly_one_of_two_sides_continues() {
        for nodes in 2..=8 {
            let all = NodeSet::first(nodes);
            for bits in 1..(1_u32 << nodes) - 1 {
                let members = (0..nodes).filter(|node| bits >> node & 1 == 1);
                let one = members.map(NodeId).fold(NodeSet::EMPTY, NodeSet::with);
                let other = all.minus(one);
                assert_ne!(
                    may_continue(one, other),
                    may_continue(other, one),
                    "{one:?}"
                );
            }
        }
    }
}
