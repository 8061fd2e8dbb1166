//! What the connections carry: the frames of [`frame`], with a [`Packet`] in each data frame.

use std::io::{self, ErrorKind, Write};
use std::net::Shutdown;

use alloc::format;
use alloc::string::ToString;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};
use tcp_mesh::{Inbox, Stream};

use super::MESSAGE_MAX;
use super::parts::Inventory;
use crate::manifest::ID_MAX;
use crate::{Envelope, SnapshotId, frame};

/// Leaves room for the headers of the frame and the packet.
const BODY_MAX: usize = MESSAGE_MAX + 64;

/// Later versions must add variants at the end.
#[derive(Serialize, Deserialize)]
pub(super) enum Packet {
    /// The first packet on a connection.
    Hello(Hello),
    /// The incarnation of each process, as the sender knows them.
    View(Vec<u64>),
    Message(Vec<u8>),
    /// The sender has saved its part of this snapshot.
    Saved(u64),
}

#[derive(Serialize, Deserialize)]
pub(super) struct Hello {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) processes: usize,
    /// A random number that the sender chooses each time that it connects.
    pub(super) incarnation: u64,
    pub(super) inventory: Inventory,
}

pub(super) fn write_packet(stream: &Stream, packet: &Packet) -> io::Result<()> {
    let message = &postcard::to_vec(packet).map_err(invalid)?[..];
    let colour = SnapshotId::default();
    write_frame(stream, &Envelope::Data { colour, message })
}

pub(super) fn write_frame(mut stream: &Stream, envelope: &Envelope<&[u8]>) -> io::Result<()> {
    let mut bytes = Vec::new();
    frame::encode(envelope, &mut bytes);
    // Nothing may follow a frame that is incomplete or missing.
    let written = stream.write_all(&bytes);
    written.inspect_err(|_| drop(stream.socket().shutdown(Shutdown::Both)))
}

/// The receiving end of a connection.
pub(super) struct Reader {
    pub(super) stream: Stream,
    pub(super) inbox: Inbox,
}

/// Reads a frame. After [`ErrorKind::WouldBlock`], the next call continues it.
pub(super) fn read_frame(stream: &Stream, inbox: &mut Inbox) -> io::Result<Envelope<Packet>> {
    let decode = |bytes: &[u8]| frame::decode(bytes, BODY_MAX).map_err(invalid);
    Ok(match inbox.receive(stream, decode)? {
        Envelope::Data { colour, message } => {
            let message = postcard::from_bytes(&message)
                .map_err(|error| invalid(format!("a message cannot be decoded: {error}")))?;
            if let Packet::Hello(hello) = &message {
                check_id(hello.inventory.last)?;
            }
            Envelope::Data { colour, message }
        }
        Envelope::Marker { id, marker } => {
            check_id(id.0)?;
            Envelope::Marker { id, marker }
        }
        Envelope::End => Envelope::End,
    })
}

/// Ensures that an ID and many after it can be in the names of files.
fn check_id(id: u64) -> io::Result<()> {
    if id >= ID_MAX / 4 {
        return Err(invalid("a snapshot's ID is too high"));
    }
    Ok(())
}

pub(super) fn invalid(cause: impl core::fmt::Display) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, cause.to_string())
}
