//! One process's parts of the snapshots. Each is stored as a snapshot of a job with a single task.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use core::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::config::Config;
use super::error::Error;
use crate::manifest::{File, Part, Task};
use crate::name::FileKind;
use crate::recovery::{highest_snapshot_id, load};
use crate::storage::StorageLock;
use crate::{Channel, Manifest, Schedule, SnapshotId, Storage};

/// The state before the first snapshot. Its empty manifest is deleted like any other once a later
/// snapshot is complete, so a process that has lost its storage cannot restart the others.
pub(super) const BEGINNING: SnapshotId = SnapshotId(0);

const TASK: Task = Task {
    operator: 0,
    subtask: 0,
};

/// Encoded messages, each with the input on which it was in flight.
type InFlight = Vec<(Channel, Vec<u8>)>;

/// What one process contributes to a snapshot.
#[derive(Default)]
pub(super) struct LocalPart {
    pub(super) state: Vec<u8>,
    pub(super) in_flight: InFlight,
}

/// What a storage holds.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Inventory {
    /// The snapshots whose parts are undamaged, each with the run that has taken it. Storages of
    /// different jobs can have the same IDs, but not the same runs.
    pub(super) intact: BTreeSet<(u64, u64)>,
    /// The highest ID in any file's name.
    pub(super) last: u64,
}

impl fmt::Display for Inventory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.intact.last() {
            Some(&(id, run)) if id != BEGINNING.0 => write!(f, "snapshot {id} of run {run:x}"),
            _ => f.write_str("no intact snapshot"),
        }
    }
}

pub(super) struct Parts {
    storage: Box<dyn Storage<Error = Error> + Send>,
    /// Names the process in each manifest.
    owner: String,
    _lock: StorageLock,
}

impl Parts {
    pub(super) fn open(
        config: &Config,
        storage: impl Storage<Error: core::error::Error + Send + Sync> + Send + 'static,
    ) -> Result<Self, Error> {
        let mut parts = Self {
            _lock: storage.lock_for_job().map_err(storage_error)?,
            storage: Box::new(Adapter(storage)),
            owner: format!("process {} of {}", config.index, config.addresses.len()),
        };
        let names = parts.storage.names()?;
        let has_begun = |name: &String| {
            Manifest::id_of(name).is_some() || snapshot_of(name).is_some_and(|id| id > BEGINNING)
        };
        if !names.iter().any(has_begun) {
            parts.write_manifest(BEGINNING, 0, Vec::new())?;
        }
        Ok(parts)
    }

    pub(super) fn inventory(&self) -> Result<Inventory, Error> {
        let names = self.storage.names()?;
        let mut intact = BTreeSet::new();
        for id in names.iter().filter_map(|name| Manifest::id_of(name)) {
            if load(&*self.storage, &Schedule::every(0), id)?.is_ok() {
                intact.insert((id.0, self.run_of(id)?));
            }
        }
        let last = names.iter().filter_map(|name| snapshot_of(name)).max();
        let last = last.unwrap_or_default().0;
        Ok(Inventory { intact, last })
    }

    /// Reads a manifest's notes, which are the run and then the owner, and checks the owner.
    fn run_of(&self, id: SnapshotId) -> Result<u64, Error> {
        let bytes = self.storage.read(&Manifest::name(id))?.unwrap_or_default();
        let (_, notes) = Manifest::from_bytes_with_notes(&bytes).map_err(storage_error)?;
        if let Some((run, owner)) = notes.split_first_chunk() {
            // The beginning has no state, and a start with wrong settings may have written it.
            let fits_any_process = id == BEGINNING && owner.starts_with(b"process ");
            if fits_any_process || owner == self.owner.as_bytes() {
                return Ok(u64::from_le_bytes(*run));
            }
        }
        Err(Error::Mismatch(format!(
            "the storage does not belong to {}: check the index and the number of addresses",
            self.owner
        )))
    }

    /// Reads the state and the messages of a part that [`Self::inventory`] has found intact.
    pub(super) fn read<T: Serialize + DeserializeOwned>(
        &self,
        id: SnapshotId,
    ) -> Result<(T, InFlight), Error> {
        let missing =
            || Error::Mismatch(format!("snapshot {} has vanished from the storage", id.0));
        let read = |name: String| self.storage.read(&name)?.ok_or_else(missing);
        let state = schema_codec::from_bytes(&read(File::state_name(TASK, id, 0))?)?.pop();
        let in_flight = schema_codec::from_bytes(&read(File::channels_name(TASK, id))?)?;
        Ok((state.ok_or_else(missing)?, in_flight))
    }

    pub(super) fn write(
        &mut self,
        id: SnapshotId,
        run: u64,
        part: &LocalPart,
    ) -> Result<(), Error> {
        let mut put = |name: String, bytes: &[u8]| {
            self.storage.put(&name, bytes)?;
            Ok::<_, Error>(vec![File::of(name, id, bytes)])
        };
        let in_flight = schema_codec::to_bytes(&part.in_flight)?;
        let part = Part {
            state: put(File::state_name(TASK, id, 0), &part.state)?,
            channels: put(File::channels_name(TASK, id), &in_flight)?,
            ..Part::default()
        };
        self.write_manifest(id, run, vec![(TASK, part)])
    }

    fn write_manifest(
        &mut self,
        id: SnapshotId,
        run: u64,
        parts: Vec<(Task, Part)>,
    ) -> Result<(), Error> {
        let manifest = Manifest {
            id: id.0,
            key_groups: 1,
            parts,
        };
        let notes = [&run.to_le_bytes(), self.owner.as_bytes()].concat();
        let bytes = manifest.to_bytes_with_notes(&notes);
        self.storage.put(&Manifest::name(id), &bytes)
    }

    pub(super) fn delete_before(&mut self, id: SnapshotId) -> Result<(), Error> {
        let mut names = self.storage.names()?;
        names.retain(|name| snapshot_of(name).is_some_and(|other| other < id));
        names.iter().try_for_each(|name| self.storage.delete(name))
    }
}

/// Returns the snapshot that a file belongs to, or `None` for the files of other programs.
fn snapshot_of(name: &str) -> Option<SnapshotId> {
    let is_own = matches!(
        FileKind::parse(name)?,
        FileKind::Manifest | FileKind::Part(TASK)
    );
    is_own.then(|| highest_snapshot_id(&[name.into()]))
}

fn storage_error(error: impl core::error::Error + Send + Sync + 'static) -> Error {
    Error::Storage(Box::new(error))
}

/// Gives any storage the error type of this module.
struct Adapter<S>(S);

impl<S: Storage<Error: core::error::Error + Send + Sync + 'static>> Storage for Adapter<S> {
    type Error = Error;

    fn put(&mut self, name: &str, bytes: &[u8]) -> Result<(), Error> {
        self.0.put(name, bytes).map_err(storage_error)
    }

    fn read(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        self.0.read(name).map_err(storage_error)
    }

    fn names(&self) -> Result<Vec<String>, Error> {
        self.0.names().map_err(storage_error)
    }

    fn delete(&mut self, name: &str) -> Result<(), Error> {
        self.0.delete(name).map_err(storage_error)
    }
}
