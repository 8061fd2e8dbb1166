//! The wire encoding of Raft messages.

use raft_log::Message;
use raft_log::follower_reads::ReadMessage;
use raft_log::snapshot_files::FileMessage;
use raft_node::internal::HealthMessage;
use serde::{Deserialize, Serialize};

/// A message between servers.
#[derive(Debug, Serialize, Deserialize)]
pub struct Envelope(pub Message);

/// A message between servers that is not Raft's own.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Extension {
    Read(ReadMessage),
    File(FileMessage),
    /// A health report.
    Health(HealthMessage),
}

impl Extension {
    /// The bytes that precede each extension. No `Envelope` starts with them.
    pub(crate) const PREFIX: [u8; 2] = [0, 127];
    /// The first message to a peer, without which a server of 0.1.3 sends no extensions. It is a
    /// heartbeat acknowledgement of term 0.
    pub(crate) const ANNOUNCEMENT: [u8; 3] = [0, 8, 1];
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raft_log::{Body, Entry, Membership, Payload, Position, SnapshotId};

    use super::*;
    use crate::frame;

    fn log_position(term: u64, index: u64) -> Position {
        Position { term, index }
    }

    /// One message of each kind, with all optional parts.
    fn sample_message_bodies() -> Vec<Body> {
        let of = SnapshotId {
            last: log_position(3, 9),
            size: 5,
            fingerprint: u64::MAX,
        };
        let payloads = [
            Payload::Empty,
            Payload::Command(Arc::from(*b"put")),
            Payload::Membership(Arc::new(Membership::of([1, 2, 300]))),
            Payload::Withheld,
        ];
        let entries = payloads.into_iter().zip(1..);
        let entries = entries.map(|(payload, index)| Entry {
            at: log_position(2, index),
            payload,
        });
        vec![
            Body::RequestVote {
                pre: true,
                last: log_position(1, 2),
                transfer: false,
            },
            Body::Vote {
                pre: false,
                granted: true,
            },
            Body::Append {
                prev: log_position(1, 0),
                commit: 3,
                entries: entries.collect(),
            },
            Body::Committed {
                last: log_position(1, 2),
                index: 2,
            },
            Body::Appended { index: 7 },
            Body::Regained {
                index: 7,
                last: log_position(2, 9),
            },
            Body::Rejected {
                prev: 4,
                hint: log_position(1, 1),
                lost: true,
            },
            Body::Heartbeat {
                commit: 1,
                round: 2,
            },
            Body::HeartbeatAck { round: 2 },
            Body::Chunk {
                of,
                membership: Arc::new(Membership::of([4])),
                offset: 2,
                bytes: vec![1, 2],
            },
            Body::ChunkAck { of, offset: 4 },
            Body::TimeoutNow,
        ]
    }

    #[test]
    fn all_messages_round_trip() {
        for body in sample_message_bodies() {
            let message = Message { term: 5, body };
            let mut out = Vec::new();
            frame::push(&Envelope(message.clone()), &mut out).unwrap();
            let (payload, _) = frame::first(&out).unwrap().unwrap();
            assert_eq!(frame::decode::<Envelope>(payload).unwrap().0, message);
        }
    }

    /// A rolling upgrade needs the same bytes in both releases.
    #[test]
    fn wire_format_is_stable() {
        let expected = [
            "050001010200",
            "05010001",
            "05020100030402010002020103707574020302030102ac02000000020403",
            "0503010202",
            "050407",
            "0505070209",
            "050604010101",
            "05070102",
            "050802",
            "0509030905ffffffffffffffffff01010400000002020102",
            "050a030905ffffffffffffffffff0104",
            "050b",
        ];
        let hex = |body| {
            let bytes = postcard::to_vec(&Envelope(Message { term: 5, body })).unwrap();
            bytes
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect::<String>()
        };
        assert_eq!(
            sample_message_bodies()
                .into_iter()
                .map(hex)
                .collect::<Vec<_>>(),
            expected
        );
    }
}
