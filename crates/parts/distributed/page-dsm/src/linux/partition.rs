//! Decides which side of a network partition continues.
//!
//! A running node never closes a TCP connection in order, so only such a close proves that a node
//! has ended. After a timeout or a reset, which a firewall may have sent, the node is *cut off*: it
//! may be running, and may count this node as lost. Both sides would then recover the same pages,
//! and write to them.

use crate::NodeSet;

/// Whether the nodes that reach each other continue without the `cut_off` ones. That holds for at
/// most one side.
pub(super) fn may_continue(connected: NodeSet, cut_off: NodeSet) -> bool {
    let lowest = connected.union(cut_off).iter().next();
    let wins_tie = lowest.is_some_and(|node| connected.contains(node));
    connected.len() > cut_off.len() || (connected.len() == cut_off.len() && wins_tie)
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
