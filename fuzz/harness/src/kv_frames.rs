//! What raft-kv reads from its streams, whoever wrote it.

use arbitrary::{Result, Unstructured};
use raft_kv::protocol::{Command, Hello, Numbered, Reply, Request};
use raft_kv::{Envelope, frame};
use raft_log::{Body, Entry, Message, Payload, Position};
use serde::{Deserialize, Serialize};

use crate::Reached;
use crate::damage::damage_bytes;

const GOALS: &[&str] = &["peer message", "greeting", "reply", "request"];

/// Takes `data` as a stream of frames, as one payload of each kind, and as a payload in a frame of
/// its own.
pub fn kv_frames(data: &[u8]) -> Reached {
    let mut reached = Reached::collect(GOALS, data, decode_generated);
    let mut rest = data;
    while let Ok(Some((payload, bytes))) = frame::first(rest) {
        decode_all(payload, &mut reached);
        rest = &rest[bytes..];
    }
    decode_all(data, &mut reached);
    let mut framed = Vec::new();
    frame::push(&Raw(data), &mut framed).expect("it is short");
    let (payload, bytes) = frame::first(&framed)
        .expect("it is a frame")
        .expect("all of it is there");
    assert_eq!(bytes, framed.len());
    assert!(payload.ends_with(data));
    reached
}

/// Decodes a valid payload of each kind, possibly damaged.
fn decode_generated(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let (number, value): (u64, Vec<u8>) = u.arbitrary()?;
    let entry = Entry {
        at: Position { term: 1, index: 1 },
        payload: Payload::Command(value.clone().into()),
    };
    let body = Body::Append {
        prev: Position::default(),
        commit: number,
        entries: [entry].into(),
    };
    let mut stream = Vec::new();
    frame::push(&Envelope(Message { term: 1, body }), &mut stream).expect("short");
    frame::push(
        &Hello::Client {
            cluster: "name".into(),
        },
        &mut stream,
    )
    .expect("short");
    frame::push(
        &Numbered {
            number,
            body: Reply::Value(Some(value)),
        },
        &mut stream,
    )
    .expect("short");
    frame::push(
        &Numbered {
            number,
            body: Request::Members {
                voters: u.arbitrary()?,
                learners: u.arbitrary()?,
            },
        },
        &mut stream,
    )
    .expect("short");
    let mut rest = &stream[..];
    while let Some((payload, length)) = frame::first(rest).expect("valid frames") {
        let mut payload = payload.to_vec();
        damage_bytes(u, &mut payload)?;
        decode_all(&payload, reached);
        rest = &rest[length..];
    }
    Ok(())
}

fn decode_all(payload: &[u8], reached: &mut Reached) {
    if let Ok(Envelope(message)) = frame::decode(payload) {
        let again: Envelope = again(&Envelope(message.clone()));
        assert_eq!(again.0, message);
        reached.add("peer message", true);
    }
    if let Ok(hello) = frame::decode::<Hello>(payload) {
        assert_eq!(again::<Hello>(&hello), hello);
        reached.add("greeting", true);
    }
    if let Ok(reply) = frame::decode::<Numbered<Reply>>(payload) {
        assert_eq!(again::<Numbered<Reply>>(&reply), reply);
        reached.add("reply", true);
    }
    // These borrow what they were read from.
    reached.add(
        "request",
        frame::decode::<Numbered<Request<'_>>>(payload).is_ok(),
    );
    let _ = frame::decode::<Command<'_>>(payload).is_ok();
}

/// What was said comes back the same.
fn again<T: for<'a> Deserialize<'a>>(value: &impl Serialize) -> T {
    let mut out = Vec::new();
    frame::push(value, &mut out).expect("no longer than what it was read from, or little");
    let (payload, _) = frame::first(&out).expect("a frame").expect("whole");
    frame::decode(payload).expect("what was written")
}

struct Raw<'a>(&'a [u8]);

impl Serialize for Raw<'_> {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(self.0)
    }
}
