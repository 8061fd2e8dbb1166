//! Messages between driver and workers: a 32-bit little-endian length, then a postcard value.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::path::PathBuf;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::reports;
use crate::executor::TaskFailure;
use crate::executor::remote::TaskReport;
use crate::plan::replay::DriverValue;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ToWorker {
    Begin(Settings),
    Run(TaskDescription),
    Cancel(u64),
}

/// The driver's first message to a worker.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Settings {
    pub(super) slowdown: u32,
    pub(super) memory_bytes: usize,
    pub(super) table_bytes: usize,
    pub(super) reports: reports::Address,
    pub(super) values: Vec<DriverValue>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TaskDescription {
    pub(super) attempt: u64,
    pub(super) stage: usize,
    pub(super) partition: usize,
    pub(super) input_version: u64,
    /// The output file of each map task, by shuffle ID and map index.
    pub(super) map_files: BTreeMap<(u64, usize), PathBuf>,
    /// The cache key of each persisted dataset, by dataset ID.
    pub(super) cache_keys: BTreeMap<u64, u64>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum FromWorker {
    Ready {
        fingerprint: u64,
        action: String,
    },
    Progress {
        attempt: u64,
        records: u64,
    },
    Ended {
        attempt: u64,
        records: u64,
        outcome: Result<TaskReport<PathBuf>, TaskFailure>,
    },
}

pub(super) fn send(to: &mut impl Write, message: &impl Serialize) -> io::Result<()> {
    let bytes = postcard::to_vec(message).map_err(io::Error::other)?;
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    to.write_all(&length.to_le_bytes())?;
    to.write_all(&bytes)?;
    to.flush()
}

/// Receives a message. Returns `None` at the end of the stream.
pub(super) fn receive<T: DeserializeOwned>(from: &mut impl Read) -> io::Result<Option<T>> {
    let mut length = [0; 4];
    match from.read_exact(&mut length) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    }
    let length = u64::from(u32::from_le_bytes(length));
    let mut bytes = Vec::new();
    from.take(length).read_to_end(&mut bytes)?;
    postcard::from_bytes(&bytes)
        .map(Some)
        .map_err(|error| io::Error::other(format!("a message cannot be decoded: {error}")))
}
