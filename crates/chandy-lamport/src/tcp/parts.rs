//! One process's parts of the snapshots. Each is stored as a snapshot of a job with a single task.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};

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
    /// The snapshots whose parts are undamaged.
    pub(super) intact: BTreeSet<u64>,
    /// The highest ID in any file's name.
    pub(super) last: u64,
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
            parts.write_manifest(BEGINNING, Vec::new())?;
        }
        Ok(parts)
    }

    pub(super) fn inventory(&self) -> Result<Inventory, Error> {
        let names = self.storage.names()?;
        let mut intact = BTreeSet::new();
        for id in names.iter().filter_map(|name| Manifest::id_of(name)) {
            if load(&*self.storage, &Schedule::every(0), id)?.is_ok() {
                self.check_owner(id)?;
                intact.insert(id.0);
            }
        }
        let last = names.iter().filter_map(|name| snapshot_of(name)).max();
        let last = last.unwrap_or_default().0;
        Ok(Inventory { intact, last })
    }

    fn check_owner(&self, id: SnapshotId) -> Result<(), Error> {
        let bytes = self.storage.read(&Manifest::name(id))?.unwrap_or_default();
        let (_, notes) = Manifest::from_bytes_with_notes(&bytes).map_err(storage_error)?;
        if notes == self.owner.as_bytes() {
            return Ok(());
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
        let read = |name: String| self.storage.read(&name)?.ok_or(Error::NoCommonSnapshot);
        let state = schema_codec::from_bytes(&read(File::state_name(TASK, id, 0))?)?.pop();
        let in_flight = schema_codec::from_bytes(&read(File::channels_name(TASK, id))?)?;
        Ok((state.ok_or(Error::NoCommonSnapshot)?, in_flight))
    }

    pub(super) fn write(&mut self, id: SnapshotId, part: &LocalPart) -> Result<(), Error> {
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
        self.write_manifest(id, vec![(TASK, part)])
    }

    fn write_manifest(&mut self, id: SnapshotId, parts: Vec<(Task, Part)>) -> Result<(), Error> {
        let manifest = Manifest {
            id: id.0,
            key_groups: 1,
            parts,
        };
        let bytes = manifest.to_bytes_with_notes(self.owner.as_bytes());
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
