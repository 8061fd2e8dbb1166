//! The messages between the two processes, apart from pages, and their socket.

use std::collections::VecDeque;
use std::fmt;
use std::io::{self, Write};
use std::os::unix::net::UnixStream;

use anyhow::{Context, Result, bail};
use machine::devices::{Signal, Waiting};
use rustix::net::{RecvFlags, recv};
use serde::{Deserialize, Serialize};

use crate::cost::Cost;

/// A message. The first process runs the devices.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Message {
    /// To the first process: a vCPU accesses a device, and waits for the answer.
    Ask {
        processor: u8,
        access: Access,
    },
    /// To the first process: a vCPU has shut down.
    Shutdown,
    /// From the first process: the value that was read, if a device answered, and the interrupts
    /// now pending for the vCPU.
    Answer {
        value: Option<u64>,
        waiting: Waiting,
    },
    /// From the first process: the interrupts pending for a vCPU have changed.
    Waiting {
        processor: u8,
        waiting: Waiting,
    },
    /// From the first process: INIT or a SIPI for a vCPU.
    Signal {
        processor: u8,
        signal: Signal,
    },
    /// From the first process: the machine has stopped.
    End,
    /// To the first process, the last message: the cost.
    Cost(Cost),
    /// The sender decoded code on this page. The receiver replies `Held` once it watches the page
    /// for writes.
    Found(u64),
    Held(u64),
    /// This code page was written; `None` means any code page. The receiver replies `Dropped` once
    /// it has dropped its translations.
    Written(Option<u64>),
    Dropped,
}

/// A device access by a vCPU. Lengths are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Access {
    PortRead { port: u16, length: u8 },
    PortWrite { port: u16, length: u8, value: u64 },
    MemoryRead { gpa: u64, length: u8 },
    MemoryWrite { gpa: u64, length: u8, value: u64 },
    Acknowledge,
    TakeNmi,
    TaskPriority,
    SetTaskPriority(u8),
    IsApicEnabled,
    MsrRead(u32),
    MsrWrite(u32, u64),
}

/// A connection to the other process.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) stream: UnixStream,
    /// Bytes of incomplete messages.
    rest: Vec<u8>,
    come: VecDeque<Message>,
}

/// The other process has ended unexpectedly.
#[derive(Debug)]
pub(crate) struct PeerLost;

impl std::error::Error for PeerLost {}

impl fmt::Display for PeerLost {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("the other process has ended")
    }
}

/// A frame is one byte with the length, followed by that many bytes.
const FRAME_MAX: usize = 1 + u8::MAX as usize;

impl Link {
    pub(crate) fn new(stream: UnixStream) -> Self {
        Self {
            stream,
            rest: Vec::new(),
            come: VecDeque::new(),
        }
    }

    pub(crate) fn send(&mut self, message: &Message) -> Result<()> {
        let mut frame = [0; FRAME_MAX];
        let length = postcard::to_slice(message, &mut frame[1..])?.len();
        frame[0] = u8::try_from(length)?;
        self.stream.write_all(&frame[..=length]).context(PeerLost)
    }

    /// Returns a message if one has arrived.
    pub(crate) fn poll(&mut self) -> Result<Option<Message>> {
        if self.come.is_empty() {
            self.receive(RecvFlags::DONTWAIT)?;
        }
        Ok(self.come.pop_front())
    }

    /// Waits for the next message.
    pub(crate) fn wait(&mut self) -> Result<Message> {
        loop {
            match self.come.pop_front() {
                Some(message) => return Ok(message),
                None => self.receive(RecvFlags::empty())?,
            }
        }
    }

    fn receive(&mut self, flags: RecvFlags) -> Result<()> {
        let mut bytes = [0; 4096];
        let length = match recv(&self.stream, &mut bytes[..], flags) {
            Ok((0, _)) => bail!(PeerLost),
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => bail!(PeerLost),
            Ok((length, _)) => length,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(()),
            Err(error) => return Err(error).context("cannot read from the other process"),
        };
        self.rest.extend_from_slice(&bytes[..length]);
        let mut at = 0;
        while let Some((&length, rest)) = self.rest[at..].split_first()
            && let Some(frame) = rest.get(..length.into())
        {
            let message = postcard::from_bytes(frame).context("an invalid message")?;
            self.come.push_back(message);
            at += 1 + frame.len();
        }
        self.rest.drain(..at);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_arrive_intact_and_in_order() {
        let (near, far) = UnixStream::pair().unwrap();
        let (mut near, mut far) = (Link::new(near), Link::new(far));
        assert_eq!(far.poll().unwrap(), None);
        let access = Access::MemoryWrite {
            gpa: u64::MAX,
            length: 8,
            value: u64::MAX,
        };
        let processor = 7;
        let messages = [Message::Ask { processor, access }, Message::Held(0x1000)];
        for message in &messages {
            near.send(message).unwrap();
        }
        assert_eq!(far.wait().unwrap(), messages[0]);
        assert_eq!(far.wait().unwrap(), messages[1]);
        // An incomplete message is not returned.
        let end = postcard::to_vec(&Message::End).unwrap();
        near.stream.write_all(&[1]).unwrap();
        assert_eq!(far.poll().unwrap(), None);
        near.stream.write_all(&end).unwrap();
        assert_eq!(far.poll().unwrap(), Some(Message::End));
    }

    #[test]
    fn malformed_message_is_rejected() {
        let (mut near, far) = UnixStream::pair().unwrap();
        near.write_all(&[2, 0xff, 0xff]).unwrap();
        let error = Link::new(far).poll().unwrap_err();
        assert_eq!(error.to_string(), "an invalid message");
    }

    #[test]
    fn closed_link_is_reported() {
        let (near, far) = UnixStream::pair().unwrap();
        drop(near);
        let error = Link::new(far).wait().unwrap_err();
        assert_eq!(error.to_string(), "the other process has ended");
    }
}
