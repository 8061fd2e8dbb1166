//! Envelope messages of a connection, hostile and damaged.

use arbitrary::{Result, Unstructured};
use chandy_lamport::Envelope;
use chandy_lamport::internal::frame::{FrameError, decode, encode};

use crate::Reached;
use crate::damage::damage_bytes;
use crate::snapshot_process::wire;

const GOALS: &[&str] = &["data frame", "control frame", "frame refused"];

const BODY_MAX: usize = 1_000;

/// Reads `data` as a stream of frames, and as the message of a good frame with one change.
pub fn snapshot_frames(data: &[u8]) -> Reached {
    let mut rest = data;
    while let Ok(Some((_, length))) = decode(rest, BODY_MAX) {
        assert!(length > 0, "a frame takes something");
        rest = &rest[length..];
    }
    let message = &data[..data.len().min(BODY_MAX - 9)];
    let colour = chandy_lamport::SnapshotId(u64::try_from(message.len()).unwrap_or(0));
    let mut frame = Vec::new();
    encode(&Envelope::Data { colour, message }, &mut frame);
    let Ok(Some((Envelope::Data { message: read, .. }, length))) = decode(&frame, BODY_MAX) else {
        panic!("a good frame is read");
    };
    assert_eq!((read.as_slice(), length), (message, frame.len()));
    let at = data.iter().map(|byte| usize::from(*byte)).sum::<usize>() % frame.len();
    frame[at] ^= 1;
    let changed = decode(&frame, BODY_MAX);
    assert!(
        matches!(
            changed,
            Ok(None) | Err(FrameError::Checksum | FrameError::Long(_))
        ),
        "a changed frame was read: {changed:?}"
    );
    Reached::collect(GOALS, data, round_trips)
}

fn round_trips(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    while !u.is_empty() {
        let (sent, expected, goal) = match wire(u)? {
            Envelope::Data { colour, message } => {
                let message = u.bytes(usize::from(message % 8))?;
                (
                    Envelope::Data { colour, message },
                    Envelope::Data {
                        colour,
                        message: message.to_vec(),
                    },
                    "data frame",
                )
            }
            Envelope::Marker { id, marker } => (
                Envelope::Marker { id, marker },
                Envelope::Marker { id, marker },
                "control frame",
            ),
            Envelope::End => (Envelope::End, Envelope::End, "control frame"),
        };
        let mut frame = Vec::new();
        encode(&sent, &mut frame);
        let is_damaged = damage_bytes(u, &mut frame)?;
        if let Ok(Some((found, _))) = decode(&frame, BODY_MAX) {
            assert_eq!(found, expected);
            reached.add(goal, true);
        } else {
            assert!(is_damaged);
            reached.add("frame refused", true);
        }
    }
    Ok(())
}
