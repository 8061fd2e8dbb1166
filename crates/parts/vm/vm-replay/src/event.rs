//! The input of a machine, and its encoding.

use std::fmt;

use crate::pos::Pos;
use crate::varint::{read_varint, take_bytes, write_varint, zigzag_decode, zigzag_encode};
use crate::wires::Deadline;

/// An input of the machine, or a value for comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event<'a> {
    /// Bytes for a port, such as keys for a serial line.
    Input {
        /// The port, as numbered by the machine.
        port: u32,
        /// The input data.
        bytes: &'a [u8],
    },
    /// The result of polling a network backend. Written by
    /// [`Recorder::look`](crate::Recorder::look).
    Look {
        /// The number that the machine has assigned to the network backend.
        wire: u32,
        /// Number of earlier polls, over all network backends.
        nth: u64,
        /// When the network backend must be polled again, from now on.
        deadline: Deadline,
        /// The received frames.
        frames: Frames<'a>,
    },
    /// The power button was pressed.
    Button,
    /// Time advanced to `until` while the guest was idle, and no device had anything to do.
    Idle {
        /// The machine's time afterwards, in nanoseconds.
        until: u64,
    },
    /// A hash of all output of the machine so far.
    Output {
        /// The hash, computed in any way that the machine chooses.
        hash: u64,
    },
    /// A hash of the machine's state.
    Digest(u64),
    /// A hash of a part of the machine's state, which is faster to compute; the machine determines
    /// which part. Since version 1.1 of the format.
    Check(u64),
    /// The machine has reached this position, so that a backup can follow.
    Reached,
    /// The run ends.
    End,
}

/// Frames that arrived together, in order.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Frames<'a> {
    count: usize,
    bytes: &'a [u8],
}

impl<'a> Frames<'a> {
    /// Encodes frames and appends them to `bytes`.
    pub(crate) fn write<'f>(
        bytes: &'a mut Vec<u8>,
        frames: impl ExactSizeIterator<Item = &'f [u8]>,
    ) -> Self {
        let mut count = 0;
        for frame in frames {
            write_varint(bytes, frame.len() as u64);
            bytes.extend(frame);
            count += 1;
        }
        Self { count, bytes }
    }
}

impl<'a> Iterator for Frames<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        self.count = self.count.checked_sub(1)?;
        take_bytes(&mut self.bytes)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.count, Some(self.count))
    }
}

impl ExactSizeIterator for Frames<'_> {}

impl fmt::Debug for Frames<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.map(<[u8]>::len)).finish()
    }
}

/// The previous event, relative to which the next one is encoded. It is reset for each block, so
/// that blocks can be decoded separately.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PreviousEvent {
    pos: Pos,
    nth: u64,
}

// The first byte of an event contains its type, and flags for the fields of its position that
// follow. No type is 0, because a truncated file may be padded with zeros.
const INPUT: u8 = 1;
const LOOK: u8 = 2;
const BUTTON: u8 = 3;
const IDLE: u8 = 4;
const OUTPUT: u8 = 5;
const DIGEST: u8 = 6;
const REACHED: u8 = 7;
const END: u8 = 8;
const CHECK: u8 = 9;
const KIND: u8 = 0x0f;
const HAS_FAULTS: u8 = 0x10;
const HAS_TIME: u8 = 0x20;

impl PreviousEvent {
    /// Returns the predicted position `ticks` instructions later, assuming no faults or idle time.
    fn predicted_position(&self, ticks: u64, ns_per_tick: u64) -> Pos {
        let passed = ticks.wrapping_mul(ns_per_tick);
        Pos {
            ticks: self.pos.ticks.wrapping_add(ticks),
            faults: if ticks == 0 { self.pos.faults } else { 0 },
            ns: self.pos.ns.wrapping_add(passed),
        }
    }

    /// Encodes an event.
    pub(crate) fn put(&mut self, out: &mut Vec<u8>, ns_per_tick: u64, pos: Pos, event: &Event<'_>) {
        self.put_pos(out, ns_per_tick, pos, event.kind());
        match *event {
            Event::Input { port, bytes } => {
                write_varint(out, port.into());
                write_varint(out, bytes.len() as u64);
                out.extend(bytes);
            }
            Event::Look {
                wire,
                nth,
                deadline,
                frames,
            } => {
                self.put_poll_result(out, wire, nth, deadline);
                write_varint(out, frames.count as u64);
                out.extend(frames.bytes);
            }
            Event::Idle { until } => write_varint(out, zigzag_encode(until.wrapping_sub(pos.ns))),
            Event::Output { hash } | Event::Digest(hash) | Event::Check(hash) => {
                out.extend(hash.to_le_bytes());
            }
            Event::Button | Event::Reached | Event::End => {}
        }
    }

    fn put_pos(&mut self, out: &mut Vec<u8>, ns_per_tick: u64, pos: Pos, kind: u8) {
        let ticks = pos.ticks.wrapping_sub(self.pos.ticks);
        let expected = self.predicted_position(ticks, ns_per_tick);
        let mut first = kind;
        if pos.faults != expected.faults {
            first |= HAS_FAULTS;
        }
        if pos.ns != expected.ns {
            first |= HAS_TIME;
        }
        out.push(first);
        write_varint(out, ticks);
        if first & HAS_FAULTS != 0 {
            write_varint(out, pos.faults.into());
        }
        if first & HAS_TIME != 0 {
            write_varint(out, zigzag_encode(pos.ns.wrapping_sub(expected.ns)));
        }
        self.pos = pos;
    }

    fn put_poll_result(&mut self, out: &mut Vec<u8>, wire: u32, nth: u64, deadline: Deadline) {
        write_varint(out, wire.into());
        write_varint(out, nth.wrapping_sub(self.nth));
        self.nth = nth;
        let (kind, ns) = match deadline {
            Deadline::Never => (0, None),
            Deadline::At(ns) => (1, Some(ns)),
            Deadline::After(ns) => (2, Some(ns)),
        };
        out.push(kind);
        if let Some(ns) = ns {
            write_varint(out, ns);
        }
    }

    /// Decodes an event from the front of `bytes`; `None` if it is invalid.
    pub(crate) fn take<'a>(
        &mut self,
        bytes: &mut &'a [u8],
        ns_per_tick: u64,
    ) -> Option<(Pos, Event<'a>)> {
        let (&first, rest) = bytes.split_first()?;
        *bytes = rest;
        if first & !(KIND | HAS_FAULTS | HAS_TIME) != 0 {
            return None;
        }
        let pos = self.take_pos(bytes, ns_per_tick, first)?;
        let event = match first & KIND {
            INPUT => Event::Input {
                port: take_u32(bytes)?,
                bytes: take_bytes(bytes)?,
            },
            LOOK => self.take_poll_result(bytes)?,
            BUTTON => Event::Button,
            IDLE => Event::Idle {
                until: pos.ns.wrapping_add(zigzag_decode(read_varint(bytes)?)),
            },
            OUTPUT => Event::Output {
                hash: take_hash(bytes)?,
            },
            DIGEST => Event::Digest(take_hash(bytes)?),
            CHECK => Event::Check(take_hash(bytes)?),
            REACHED => Event::Reached,
            END => Event::End,
            _ => return None,
        };
        Some((pos, event))
    }

    fn take_pos(&mut self, bytes: &mut &[u8], ns_per_tick: u64, first: u8) -> Option<Pos> {
        let ticks = read_varint(bytes)?;
        let mut pos = self.predicted_position(ticks, ns_per_tick);
        if first & HAS_FAULTS != 0 {
            pos.faults = take_u32(bytes)?;
        }
        if first & HAS_TIME != 0 {
            pos.ns = pos.ns.wrapping_add(zigzag_decode(read_varint(bytes)?));
        }
        self.pos = pos;
        Some(pos)
    }

    fn take_poll_result<'a>(&mut self, bytes: &mut &'a [u8]) -> Option<Event<'a>> {
        let wire = take_u32(bytes)?;
        let nth = self.nth.checked_add(read_varint(bytes)?)?;
        self.nth = nth;
        let (&kind, rest) = bytes.split_first()?;
        *bytes = rest;
        let deadline = match kind {
            0 => Deadline::Never,
            1 => Deadline::At(read_varint(bytes)?),
            2 => Deadline::After(read_varint(bytes)?),
            _ => return None,
        };
        let count = usize::try_from(read_varint(bytes)?).ok()?;
        let all = *bytes;
        for _ in 0..count {
            take_bytes(bytes)?;
        }
        let frames = Frames {
            count,
            bytes: &all[..all.len() - bytes.len()],
        };
        Some(Event::Look {
            wire,
            nth,
            deadline,
            frames,
        })
    }
}

impl Event<'_> {
    fn kind(&self) -> u8 {
        match self {
            Self::Input { .. } => INPUT,
            Self::Look { .. } => LOOK,
            Self::Button => BUTTON,
            Self::Idle { .. } => IDLE,
            Self::Output { .. } => OUTPUT,
            Self::Digest(_) => DIGEST,
            Self::Check(_) => CHECK,
            Self::Reached => REACHED,
            Self::End => END,
        }
    }
}

fn take_u32(bytes: &mut &[u8]) -> Option<u32> {
    u32::try_from(read_varint(bytes)?).ok()
}

fn take_hash(bytes: &mut &[u8]) -> Option<u64> {
    let (hash, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(u64::from_le_bytes(*hash))
}
