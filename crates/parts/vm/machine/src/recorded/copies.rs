//! Deprecated types that bundle a snapshot with its log position. Use [`SyncPoint`] instead.
#![expect(deprecated, reason = "they are here for programs that have them")]

use std::io::Write;

use guest_boot::kernel::Ram;
use pc_board::{Board, Section, StateError};
use serde::{Deserialize, Serialize};
use vm_replay::Progress;
use vm_snapshot::{ReadAt, WriteError};

use super::{Replicated, SyncPoint};
use crate::dbt::DbtEngine;
use crate::snapshot::{FileError, MachineStateError, SavedMachine, SavedState};

/// A snapshot and its log position.
#[deprecated(
    since = "0.1.0",
    note = "keep a `SyncPoint` beside the `SavedMachine` or `SavedState`"
)]
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Placed<T> {
    state: T,
    point: SyncPoint,
}

/// A snapshot from which a backup can start.
#[deprecated(since = "0.1.0", note = "keep a `SyncPoint` beside the `SavedMachine`")]
pub type MachineCopy = Placed<SavedMachine>;

/// Like [`MachineCopy`], but without guest memory.
#[deprecated(since = "0.1.0", note = "keep a `SyncPoint` beside the `SavedState`")]
pub type StateCopy = Placed<SavedState>;

impl Replicated {
    /// Takes a snapshot from which a backup can start.
    ///
    /// # Errors
    ///
    /// If a device cannot be saved.
    #[deprecated(
        since = "0.1.0",
        note = "take the machine's state by `SavedMachine::of`, and `sync_point`"
    )]
    pub fn copy(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
    ) -> Result<MachineCopy, MachineStateError> {
        Ok(Placed {
            state: SavedMachine::of(engine, board)?,
            point: self.sync_point(engine, board),
        })
    }

    /// Like [`copy`](Self::copy), but the caller must copy memory before the guest continues.
    ///
    /// # Errors
    ///
    /// If a device cannot be saved.
    #[deprecated(
        since = "0.1.0",
        note = "take the machine's state by `SavedState::of`, and `sync_point`"
    )]
    pub fn copy_state(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
    ) -> Result<StateCopy, MachineStateError> {
        Ok(Placed {
            state: SavedState::of(engine, board)?,
            point: self.sync_point(engine, board),
        })
    }

    /// Restores `copy` and becomes a backup at its log position.
    ///
    /// # Errors
    ///
    /// If the machine configurations differ.
    #[deprecated(since = "0.1.0", note = "restore the machine, and call `join_at`")]
    pub fn join(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
        copy: &MachineCopy,
    ) -> Result<Progress, MachineStateError> {
        copy.state.put(engine, board)?;
        Ok(self.join_at(&copy.point))
    }

    /// Like [`join`](Self::join), for a machine whose memory is already restored.
    ///
    /// # Errors
    ///
    /// As [`join`](Self::join).
    #[deprecated(since = "0.1.0", note = "restore the machine, and call `join_at`")]
    pub fn join_state(
        &mut self,
        engine: &mut DbtEngine,
        board: &mut Board,
        copy: &StateCopy,
    ) -> Result<Progress, MachineStateError> {
        copy.state.put(engine, board)?;
        Ok(self.join_at(&copy.point))
    }
}

impl StateCopy {
    /// Serializes the state.
    #[must_use]
    pub fn bytes(&self) -> Vec<u8> {
        Section::new(VERSION, self).bytes().to_vec()
    }

    /// Deserializes a state.
    ///
    /// # Errors
    ///
    /// If `bytes` is not a valid encoding.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, StateError> {
        Section::stored(VERSION, bytes.to_vec()).get(VERSION)
    }
}

impl MachineCopy {
    /// Allocates zeroed memory with the snapshot's layout.
    ///
    /// # Errors
    ///
    /// If the allocation fails.
    pub fn allocate_ram(&self) -> Result<Ram, MachineStateError> {
        self.state.allocate_ram()
    }

    /// Writes a snapshot file, which [`SavedMachine::read`] also accepts.
    ///
    /// # Errors
    ///
    /// If writing fails.
    pub fn write<W: Write>(&self, out: W) -> Result<W, WriteError> {
        self.state.write(out, &Section::new(VERSION, &self.point))
    }

    /// Reads a file produced by [`write`](Self::write).
    ///
    /// # Errors
    ///
    /// If the file is unreadable or invalid.
    pub fn read(file: impl ReadAt) -> Result<Self, FileError> {
        let (state, section) = SavedMachine::read(file)?;
        let point = section.get(VERSION);
        let point = point.map_err(|source| FileError::State {
            part: "place in the log",
            source,
        })?;
        Ok(Self { state, point })
    }
}

const VERSION: u16 = 1;
