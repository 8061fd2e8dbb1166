//! What the connections carry: the frames of [`frame`], with a [`Packet`] in each data frame.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};

use alloc::string::ToString;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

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

pub(super) fn write_packet(stream: &TcpStream, packet: &Packet) -> io::Result<()> {
    let message = &postcard::to_allocvec(packet).map_err(invalid)?[..];
    let colour = SnapshotId::default();
    write_frame(stream, &Envelope::Data { colour, message })
}

pub(super) fn write_frame(mut stream: &TcpStream, envelope: &Envelope<&[u8]>) -> io::Result<()> {
    let mut bytes = Vec::new();
    frame::encode(envelope, &mut bytes);
    // Nothing may follow a frame that is incomplete or missing.
    let written = stream.write_all(&bytes);
    written.inspect_err(|_| drop(stream.shutdown(Shutdown::Both)))
}

/// The receiving end of a connection.
pub(super) struct Reader {
    pub(super) stream: TcpStream,
    buffer: Vec<u8>,
}

impl Reader {
    pub(super) fn new(stream: TcpStream) -> Self {
        let buffer = Vec::new();
        Self { stream, buffer }
    }

    /// Reads a frame. After [`ErrorKind::WouldBlock`], the next call continues it.
    pub(super) fn read(&mut self) -> io::Result<Envelope<Packet>> {
        Ok(match self.read_frame()? {
            Envelope::Data { colour, message } => {
                let message = postcard::from_bytes(&message).map_err(invalid)?;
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

    fn read_frame(&mut self) -> io::Result<Envelope<Vec<u8>>> {
        loop {
            let decoded = frame::decode(&self.buffer, BODY_MAX).map_err(invalid)?;
            if let Some((envelope, length)) = decoded {
                self.buffer.drain(..length);
                return Ok(envelope);
            }
            let mut chunk = [0; 4_096];
            match self.stream.read(&mut chunk) {
                Ok(0) => return Err(io::Error::new(ErrorKind::UnexpectedEof, "it was closed")),
                Ok(length) => self.buffer.extend(&chunk[..length]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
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
