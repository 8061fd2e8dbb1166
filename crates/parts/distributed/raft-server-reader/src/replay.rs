//! Replays the snapshot and the log of `raft-server`. All values are in postcard's format.
//!
//! A snapshot is in the log, or else a list of files: a base, and deltas. A base has the position,
//! the addresses, the sessions and the rows. Later releases have added the cluster's identity, the
//! members' starts, the replies and the saved state. A delta is either `DELTA_HEADER` and the same
//! sections with only the changed rows, or a sequence of log entries.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use raft_log::snapshot_files::{FileReader, Manifest};
use raft_log::wal::Files;
use raft_log::{Entry, Index, NodeId, Payload, PersistentState};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::Record;

const DELTA_HEADER: &[u8] = b"\0DELTA\x02";
/// The agreed version is stored as the address of this node.
const RELEASE_NODE: NodeId = NodeId::MAX;
/// The server dropped sessions that had been idle for an hour, once in each minute of the log.
const SESSION_MILLIS: u64 = 3_600_000;
const SWEEP_MILLIS: u64 = 60_000;

#[derive(Deserialize)]
enum Command<O> {
    Open,
    Run {
        session: u64,
        sequence: u64,
        operation: O,
    },
    Address {
        node: NodeId,
        address: String,
    },
    Folder {
        _node: NodeId,
        _folder: u64,
    },
}

struct Session {
    sequence: u64,
    used_at: u64,
}

type Visit<'a, O> = &'a mut dyn FnMut(Record<'_, O>) -> io::Result<()>;

pub(crate) struct Replay<'a, O> {
    visit: Visit<'a, O>,
    index: Index,
    clock: u64,
    version: u32,
    opened_sessions: u64,
    sessions: BTreeMap<u64, Session>,
    /// The saved state of the latest file, until it is passed on.
    saved_state: Option<Vec<u8>>,
}

impl<'a, O: DeserializeOwned> Replay<'a, O> {
    pub(crate) fn new(visit: Visit<'a, O>) -> Self {
        Self {
            visit,
            index: 0,
            clock: 0,
            version: 0,
            opened_sessions: 0,
            sessions: BTreeMap::new(),
            saved_state: None,
        }
    }

    pub(crate) fn run(mut self, log: &PersistentState, snapshots: &Path) -> io::Result<()> {
        let mut data = &log.snapshot.data()[..];
        match Manifest::decode(data).map_err(io::Error::other)? {
            None if data.is_empty() => {}
            None => self.read_state(&mut data, false)?,
            Some(manifest) => self.read_files(manifest, &Files::new(snapshots))?,
        }
        self.index = log.snapshot.last().index;
        log.entries.iter().try_for_each(|it| self.apply(it))?;
        self.pass_saved_state()
    }

    fn read_files(&mut self, manifest: Manifest, files: &Files) -> io::Result<()> {
        for (number, file) in manifest.files.into_iter().enumerate() {
            let input = &mut BufReader::new(FileReader::new(files, file));
            if number == 0 {
                self.read_state(input, false)?;
            } else if input.fill_buf()?.starts_with(DELTA_HEADER) {
                input.consume(DELTA_HEADER.len());
                self.read_state(input, true)?;
            } else {
                while !input.fill_buf()?.is_empty() {
                    self.apply(&take(&mut &read_bytes(input)?[..])?)?;
                }
            }
            self.index = file.last().index;
        }
        Ok(())
    }

    fn read_state(&mut self, input: &mut dyn BufRead, is_delta: bool) -> io::Result<()> {
        let _term_and_index = [read_number(input)?, read_number(input)?];
        self.clock = read_number(input)?;
        self.opened_sessions = read_number(input)?;
        for _ in 0..read_number(input)? {
            let node = read_number(input)?;
            self.record_address(node, &String::from_utf8_lossy(&read_bytes(input)?));
        }
        self.sessions.clear();
        for _ in 0..read_number(input)? {
            let id = read_number(input)?;
            let session = Session {
                sequence: read_number(input)?,
                used_at: read_number(input)?,
            };
            let _outcome = read_number(input)?;
            self.sessions.insert(id, session);
        }
        for _ in 0..read_number(input)? {
            let key = &read_bytes(input)?;
            let has_value = !is_delta || read_number(input)? != 0;
            let value = has_value.then(|| read_bytes(input)).transpose()?;
            let value = value.as_deref();
            (self.visit)(Record::Row { key, value })?;
        }
        self.saved_state = read_saved_state(input)?;
        Ok(())
    }

    fn pass_saved_state(&mut self) -> io::Result<()> {
        match self.saved_state.take() {
            Some(bytes) => (self.visit)(Record::SavedState(&bytes)),
            None => Ok(()),
        }
    }

    fn record_address(&mut self, node: NodeId, address: &str) {
        let version = address.split(' ').nth(1).and_then(|it| it.parse().ok());
        if node == RELEASE_NODE {
            self.version = self.version.max(version.unwrap_or(0));
        }
    }

    fn apply(&mut self, entry: &Entry) -> io::Result<()> {
        // A base that was rewritten may include the first entries of a delta.
        if entry.at.index <= self.index {
            return Ok(());
        }
        if entry.at.index - self.index > 1 {
            return Err(io::Error::other(
                "the log has a gap: use another server's directory",
            ));
        }
        self.index += 1;
        self.pass_saved_state()?;
        let Payload::Command(bytes) = &entry.payload else {
            return Ok(());
        };
        let input = &mut &bytes[..];
        self.advance_clock(take(input)?);
        while !input.is_empty() {
            match take(input)? {
                Command::Open => {
                    self.opened_sessions = self.opened_sessions.wrapping_add(1);
                    let session = Session {
                        sequence: 0,
                        used_at: self.clock,
                    };
                    self.sessions.insert(self.opened_sessions, session);
                }
                Command::Run {
                    session,
                    sequence,
                    operation,
                } => self.run_once(session, sequence, operation)?,
                Command::Address { node, address } => self.record_address(node, &address),
                Command::Folder { .. } => {}
            }
        }
        Ok(())
    }

    fn advance_clock(&mut self, clock: u64) {
        let before = self.clock;
        self.clock = before.max(clock);
        if before / SWEEP_MILLIS != self.clock / SWEEP_MILLIS {
            let oldest = self.clock.saturating_sub(SESSION_MILLIS);
            self.sessions.retain(|_, session| session.used_at >= oldest);
        }
    }

    /// Skips a retry, and a command of an expired session, as the server has.
    fn run_once(&mut self, session: u64, sequence: u64, command: O) -> io::Result<()> {
        let session = self.sessions.get_mut(&session);
        let Some(session) = session.filter(|it| it.sequence < sequence) else {
            return Ok(());
        };
        session.sequence = sequence;
        session.used_at = self.clock;
        let version = self.version;
        (self.visit)(Record::Command { command, version })
    }
}

/// Reads the sections after the rows, of which an old snapshot has only some.
fn read_saved_state(input: &mut dyn BufRead) -> io::Result<Option<Vec<u8>>> {
    let mut rest = Vec::new();
    input.read_to_end(&mut rest)?;
    let rest = &mut &rest[..];
    if !rest.is_empty() {
        let _identity: (Option<u64>, BTreeMap<NodeId, u64>) = take(rest)?;
    }
    if !rest.is_empty() {
        let _starts: BTreeMap<NodeId, (u64, u64)> = take(rest)?;
    }
    if rest.is_empty() {
        return Ok(None);
    }
    let _replies: Vec<(&[u8], &[u8])> = take(rest)?;
    let chunks: Vec<(&[u8], &[u8])> = take(rest)?;
    let bytes = chunks.iter().flat_map(|(_, chunk)| *chunk).copied();
    Ok((!chunks.is_empty()).then(|| bytes.collect()))
}

fn take<'de, T: Deserialize<'de>>(input: &mut &'de [u8]) -> io::Result<T> {
    let (value, rest) = postcard::take_from_bytes(input).map_err(|_| malformed_error())?;
    *input = rest;
    Ok(value)
}

/// Reads a number of seven bits to a byte, the lowest first. A flag or a small byte looks the same.
fn read_number(input: &mut dyn BufRead) -> io::Result<u64> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let mut byte = [0];
        input.read_exact(&mut byte)?;
        number |= u64::from(byte[0] & 0x7f) << shift;
        if byte[0] < 0x80 {
            return Ok(number);
        }
    }
    Err(malformed_error())
}

/// The buffer grows only as data arrives, so a wrong length causes no huge allocation.
fn read_bytes(input: &mut dyn BufRead) -> io::Result<Vec<u8>> {
    let length = read_number(input)?;
    let mut bytes = Vec::new();
    match input.take(length).read_to_end(&mut bytes)? as u64 == length {
        true => Ok(bytes),
        false => Err(malformed_error()),
    }
}

pub(crate) fn malformed_error() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "a snapshot or an entry cannot be decoded: check that this service has written it",
    )
}
