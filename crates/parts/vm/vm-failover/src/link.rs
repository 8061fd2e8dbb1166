//! The messages between hosts, each preceded by its length.

use std::io::{self, ErrorKind, Read, Write};

use machine::devices::Section;
use machine::vm_replay::{Ack, Progress};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tcp_mesh::frame::{self, HEADER_BYTES};

use crate::checkpoint::Checkpoint;
use crate::memory::Pages;

/// A message on the logging channel between a primary and its backup.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Message {
    /// Sent first to a new backup. Gives the size of the guest's memory and its number of vCPUs.
    Begin { memory: u64, processors: u8 },
    /// Sends pages of guest memory to a new backup. The same page may be sent more than once.
    Pages(Pages),
    /// Sends the vCPU and device state to a new backup, after the guest's memory.
    State(Section),
    /// Sends a log segment to the backup.
    Log(LogPart),
    /// Sends the guest's changed state to the backup. In checkpoint mode, this replaces `Log`.
    Checkpoint(Checkpoint),
    /// Tells the backup that it is now paired and may take over. `epoch` identifies the pair. From
    /// now on, the primary releases only output that the backup can reproduce.
    Paired { epoch: u64 },
    /// Sent by the backup to report how much of the log it has received, and how far its VM has
    /// replayed.
    Ack(Ack),
    /// Sent by the backup when its VM has diverged. `compared` holds the number and the hashes of
    /// the failed state comparison.
    Diverged {
        why: String,
        compared: Option<(u64, Vec<u32>)>,
    },
    /// Tells a new backup that the guest has a disk of the given size.
    Disk { sectors: u64 },
    /// Sends disk blocks to a new backup. The same block may be sent more than once.
    Blocks(Pages),
}

/// A log segment, which may be empty.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct LogPart {
    #[serde(with = "serde_bytes")]
    pub(crate) bytes: Vec<u8>,
    /// The length of the log and the position of the VM, both as of the end of this segment.
    pub(crate) log: Progress,
    /// The primary has released all output up to this log event.
    pub(crate) released_up_to: u64,
}

/// Encodes a message and prefixes it with its length.
pub(crate) fn encode_frame(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    frame::encode(message, &mut bytes)?;
    if bytes.len() - HEADER_BYTES > LENGTH_MAX {
        return Err(io::Error::other(
            "the message is longer than 3 GiB: the guest is too large to send",
        ));
    }
    Ok(bytes)
}

pub(crate) fn send(message: &impl Serialize, mut to: impl Write) -> io::Result<()> {
    to.write_all(&encode_frame(message)?)
}

/// Reads the next message of a stream.
pub(crate) fn read<T: DeserializeOwned>(mut from: impl Read) -> io::Result<T> {
    let mut header = [0; HEADER_BYTES];
    from.read_exact(&mut header)?;
    let length = u32::from_le_bytes(header) as usize;
    if length > LENGTH_MAX {
        let why = "a message is longer than the limit of 3 GiB";
        return Err(io::Error::new(ErrorKind::InvalidData, why));
    }
    // The announced length is untrusted, so grow the buffer only as bytes arrive.
    let mut bytes = header.to_vec();
    from.take(length as u64).read_to_end(&mut bytes)?;
    let (message, _) = frame::decode(&bytes, LENGTH_MAX)?.ok_or(ErrorKind::UnexpectedEof)?;
    Ok(message)
}

/// Maximum size of a message. It fits a checkpoint of a guest that has written all its memory.
const LENGTH_MAX: usize = 3 << 30;

#[cfg(test)]
mod tests {
    use machine::vm_replay::Pos;

    use super::*;

    fn messages() -> Vec<Message> {
        let (events, pos) = (300, Pos::at(7, 14));
        vec![
            Message::Begin {
                memory: 1 << 20,
                processors: 2,
            },
            Message::Disk { sectors: 1 << 20 },
            Message::State(Section::new(1, &"state")),
            Message::Log(LogPart {
                bytes: vec![0; 300],
                log: Progress { events, pos },
                released_up_to: 299,
            }),
            Message::Paired { epoch: 1 },
            Message::Ack(Ack {
                events,
                ran_to: pos,
            }),
            Message::Diverged {
                why: "RBX".to_owned(),
                compared: Some((5, vec![1, u32::MAX])),
            },
        ]
    }

    #[test]
    fn messages_round_trip_in_order() {
        let mut stream = Vec::new();
        for message in messages() {
            send(&message, &mut stream).unwrap();
        }
        let mut rest = &stream[..];
        for message in messages() {
            assert_eq!(read::<Message>(&mut rest).unwrap(), message);
        }
        let end = read::<Message>(&mut rest).unwrap_err();
        assert_eq!(end.kind(), ErrorKind::UnexpectedEof);
    }

    #[test]
    fn truncated_or_invalid_message_fails() {
        for message in messages() {
            let sent = encode_frame(&message).unwrap();
            for length in 0..sent.len() {
                assert!(read::<Message>(&sent[..length]).is_err(), "{length} bytes");
            }
            let mut longer = sent.clone();
            longer[0] += 1;
            longer.push(0);
            assert!(read::<Message>(&longer[..]).is_err());
        }
        let huge = u32::MAX.to_le_bytes();
        let error = read::<Message>(&huge[..]).unwrap_err();
        assert_eq!(
            error.to_string(),
            "a message is longer than the limit of 3 GiB"
        );
        assert!(read::<Message>(&[1, 0, 0, 0, 99][..]).is_err());
    }

    /// Mutates random bytes. Any message that still decodes must survive a round trip.
    #[test]
    fn corrupt_messages_do_not_panic() {
        let sent: Vec<_> = messages()
            .iter()
            .map(|it| encode_frame(it).unwrap())
            .collect();
        let mut random = 1_u64;
        let mut below =
            |end: usize| usize::try_from(seeded_rng::xorshift64(&mut random) % end as u64).unwrap();
        let mut decoded = 0;
        for _ in 0..20_000 {
            let mut bytes = sent[below(sent.len())].clone();
            for _ in 0..=below(3) {
                let at = below(bytes.len());
                bytes[at] = u8::try_from(below(256)).unwrap();
            }
            // Keep the length prefix below 16 MiB.
            bytes[3] = 0;
            if let Ok(message) = read::<Message>(&bytes[..]) {
                assert_eq!(
                    read::<Message>(&encode_frame(&message).unwrap()[..]).unwrap(),
                    message
                );
                decoded += 1;
            }
        }
        assert!(decoded > 1_000, "only {decoded}");
    }
}
