//! Messages that no correct server would send.

use std::sync::Arc;

use arbitrary::{Result, Unstructured};
use raft_log::snapshot_files::FileMessage;
use raft_log::{Body, Entries, Entry, Membership, Message, Payload, Position, Raft, Snapshot};

use crate::damage::damaged;

pub(super) fn damage_file_message(
    u: &mut Unstructured<'_>,
    message: &mut FileMessage,
) -> Result<()> {
    match message {
        FileMessage::Request { block, .. } => *block = damaged(u, *block)?,
        FileMessage::Offer(offer) if u.ratio(1, 4)? => offer.term = number(u, offer.term)?,
        FileMessage::Block { bytes, .. }
        | FileMessage::Offer(Message {
            body: Body::Chunk { bytes, .. },
            ..
        }) => {
            let index = u.choose_index(bytes.len())?;
            match u.arbitrary::<u8>()? {
                0 => bytes.truncate(index),
                bits => bytes[index] ^= bits,
            }
        }
        _ => {}
    }
    Ok(())
}

/// A number that is mostly close to `near`, so that it passes the first checks.
fn number(u: &mut Unstructured<'_>, near: u64) -> Result<u64> {
    Ok(match u.int_in_range(0..=15)? {
        0 => u.arbitrary()?,
        1 => u64::MAX,
        2 => 0,
        other => near.saturating_add(other).saturating_sub(8),
    })
}

fn position(u: &mut Unstructured<'_>, raft: &Raft) -> Result<Position> {
    let known = if u.arbitrary()? {
        raft.log().last()
    } else {
        Position {
            term: raft.term(),
            index: raft.commit(),
        }
    };
    if u.arbitrary()? {
        return Ok(known);
    }
    Ok(Position {
        term: number(u, known.term)?,
        index: number(u, known.index)?,
    })
}

pub(super) fn membership(u: &mut Unstructured<'_>) -> Result<Membership> {
    let mut membership = Membership::default();
    for id in 0..u.int_in_range(0..=6)? {
        match u.int_in_range(0..=4)? {
            0 => membership.learners.insert(id),
            1 => membership.outgoing.insert(id),
            2 => membership.witnesses.insert(id) && membership.voters.insert(id),
            _ => membership.voters.insert(id),
        };
    }
    Ok(membership)
}

pub(super) fn message(u: &mut Unstructured<'_>, raft: &Raft) -> Result<Message> {
    let term = if u.arbitrary()? {
        raft.term()
    } else {
        number(u, raft.term())?
    };
    let near = raft.log().last().index;
    let body = match u.int_in_range(0..=12)? {
        0 => Body::RequestVote {
            pre: u.arbitrary()?,
            last: position(u, raft)?,
            transfer: u.arbitrary()?,
        },
        1 => Body::Vote {
            pre: u.arbitrary()?,
            granted: u.arbitrary()?,
        },
        2 | 3 => {
            let prev = position(u, raft)?;
            let entries = entries(u, prev)?;
            Body::Append {
                prev,
                commit: number(u, near)?,
                entries,
            }
        }
        4 => Body::Appended {
            index: number(u, near)?,
        },
        5 => Body::Rejected {
            prev: number(u, near)?,
            hint: position(u, raft)?,
            lost: u.arbitrary()?,
        },
        6 => Body::Heartbeat {
            commit: number(u, near)?,
            round: u.arbitrary()?,
        },
        7 => Body::HeartbeatAck {
            round: number(u, 3)?,
        },
        8 => {
            let snapshot = Snapshot::new(
                position(u, raft)?,
                Arc::new(membership(u)?),
                Arc::from(*b"state"),
            );
            let offset = number(u, 2)?;
            let skip = usize::try_from(offset).unwrap_or(usize::MAX).min(5);
            let bytes = snapshot.data()[skip..].to_vec();
            Body::Chunk {
                of: snapshot.id(),
                membership: snapshot.membership().clone(),
                offset,
                bytes,
            }
        }
        9 => Body::Regained {
            index: number(u, near)?,
            last: position(u, raft)?,
        },
        10 => Body::Committed {
            last: position(u, raft)?,
            index: number(u, near)?,
        },
        11 => Body::ChunkAck {
            of: raft.log().snapshot().id(),
            offset: number(u, 2)?,
        },
        _ => Body::TimeoutNow,
    };
    Ok(Message { term, body })
}

fn entries(u: &mut Unstructured<'_>, prev: Position) -> Result<Entries> {
    let mut entries = Vec::new();
    let mut at = prev;
    for _ in 0..u.int_in_range(0..=3)? {
        at.index = if u.ratio(1, 16)? {
            u.arbitrary()?
        } else {
            at.index.wrapping_add(1)
        };
        at.term = at.term.wrapping_add(u.int_in_range(0..=1)?);
        let payload = match u.int_in_range(0..=3)? {
            0 => Payload::Membership(Arc::new(membership(u)?)),
            1 => Payload::Withheld,
            2 => Payload::Empty,
            _ => Payload::Command(Arc::from([2; 4])),
        };
        entries.push(Entry { at, payload });
    }
    Ok(entries.into())
}
