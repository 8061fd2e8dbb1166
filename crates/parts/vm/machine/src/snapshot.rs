//! Snapshots. All kinds store vCPU and device state alike, and differ in how they hold memory.
//!
//! | type | guest memory |
//! |---|---|
//! | [`SavedState`] | managed by the caller |
//! | [`SavedMachine`] | copied |
//! | [`StoredMachine`] | in a file |
//! | [`ForkPoint`] | shared copy-on-write with forks |
//! | [`Checkpoint`] | an undo log in the running machine |

mod checkpoint;
mod error;
mod file;
mod mapped;
mod memory;
mod on_demand;
mod origin;
mod pages;
mod shared;
mod state;

use std::fmt;
use std::hash::Hasher;
use std::time::SystemTime;

use guest_boot::kernel::Ram;
use pc_board::Board;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use vm_memory::GuestAddress;

use crate::dbt::DbtEngine;
use crate::engine::{DBT, KVM, MachineEngine};
use crate::memory::{for_each_chunk, is_zero};
use crate::stop::{EngineError, Stop};

pub use checkpoint::{Checkpoint, Undo};
pub use error::{FileError, MachineStateError};
pub use file::{FileMemory, StoredMachine};
pub(crate) use mapped::SparseWriter;
pub use memory::{CopiedMemory, KeptMemory};
use origin::Origin;
pub(crate) use shared::SharedRegion;
pub use shared::{ForkPoint, SharedMemory};
pub use state::SavedState;

/// A machine's complete state at an instruction boundary: vCPUs (including hidden state), devices,
/// console output, and memory stored as `M`.
///
/// Equality ignores metadata, such as the engine and the time of saving.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Snapshot<M> {
    #[serde(flatten)]
    pub(crate) state: SavedState,
    pub(crate) memory: M,
    pub(crate) output: ByteBuf,
    pub(crate) read: usize,
    pub(crate) ended: Option<Stop>,
    #[serde(default, skip_serializing_if = "MadeBy::is_unknown")]
    pub(crate) made_by: MadeBy,
    #[serde(default, skip_serializing_if = "Origin::is_unknown")]
    pub(crate) origin: Origin,
}

/// A snapshot that owns a copy of guest memory.
pub type SavedMachine = Snapshot<CopiedMemory>;

/// The name of the engine that took a snapshot. Informational only, so equality ignores it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct MadeBy(Option<String>);

impl PartialEq for MadeBy {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl MadeBy {
    /// Parses a stored engine name, ignoring unknown ones.
    fn from_engine_name(name: &[u8]) -> Self {
        let known = [DBT, KVM]
            .into_iter()
            .find(|known| known.as_bytes() == name);
        Self(known.map(str::to_owned))
    }

    fn is_unknown(&self) -> bool {
        self.0.is_none()
    }
}

impl<M> Snapshot<M> {
    /// Creates a snapshot without console output or metadata.
    pub(crate) fn new(state: SavedState, memory: M) -> Self {
        Self {
            state,
            memory,
            output: ByteBuf::new(),
            read: 0,
            ended: None,
            made_by: MadeBy::default(),
            origin: Origin::default(),
        }
    }

    /// The engine that took the snapshot, `dbt` or `kvm`, if known. Either can restore it.
    #[must_use]
    pub fn engine(&self) -> Option<&str> {
        self.made_by.0.as_deref()
    }

    /// The names of the snapshot's devices, in slot order.
    pub fn devices(&self) -> impl Iterator<Item = &str> {
        self.state.board.devices()
    }

    /// The host's wall-clock time when the snapshot was taken, if known.
    #[must_use]
    pub fn saved_at(&self) -> Option<SystemTime> {
        self.origin.saved_at()
    }
}

impl<M: KeptMemory> Snapshot<M> {
    /// Restores the snapshot into an engine and board. Their configuration and disk contents must
    /// match.
    ///
    /// # Errors
    ///
    /// If the snapshot is invalid or does not match. The engine and board are then unusable.
    pub fn put(&self, engine: &mut DbtEngine, board: &mut Board) -> Result<(), MachineStateError> {
        self.restore_into(engine, board)
    }

    pub(crate) fn restore_into(
        &self,
        engine: &mut impl MachineEngine,
        board: &mut Board,
    ) -> Result<(), MachineStateError> {
        self.memory.put(engine.guest_ram()?)?;
        engine.restore_state(board, &self.state)?;
        Ok(board.compare_contents(&self.origin.contents)?)
    }

    /// Allocates zeroed memory with the snapshot's layout.
    ///
    /// # Errors
    ///
    /// If the allocation fails.
    pub fn allocate_ram(&self) -> Result<Ram, MachineStateError> {
        let regions = self.memory.regions().iter();
        let ranges: Result<Vec<_>, _> = regions
            .map(|&(start, length)| Ok((GuestAddress(start), usize::try_from(length)?)))
            .collect();
        let ranges = ranges.map_err(|_: std::num::TryFromIntError| MachineStateError::Memory)?;
        Ram::from_ranges(&ranges).map_err(|_| MachineStateError::Memory)
    }
}

impl SavedMachine {
    /// Takes a snapshot of an engine and its board.
    ///
    /// # Errors
    ///
    /// If a device cannot be saved.
    pub fn of(engine: &mut DbtEngine, board: &mut Board) -> Result<Self, MachineStateError> {
        Self::capture(engine, board)
    }

    pub(crate) fn capture(
        engine: &mut impl MachineEngine,
        board: &mut Board,
    ) -> Result<Self, MachineStateError> {
        let mut machine = Self::without_memory(engine, board)?;
        machine.memory.copy_from_ram(engine.guest_ram()?)?;
        Ok(machine)
    }

    /// Takes a snapshot with the memory's layout but not its contents, which the caller reads in
    /// place.
    pub(crate) fn without_memory(
        engine: &mut impl MachineEngine,
        board: &mut Board,
    ) -> Result<Self, MachineStateError> {
        let state = engine.save_state(board)?;
        let memory = CopiedMemory::zeroed_like(engine.guest_ram()?);
        Ok(Self {
            made_by: MadeBy(Some(engine.name().to_owned())),
            origin: Origin::from_board(board),
            ..Self::new(state, memory)
        })
    }

    /// Returns a hash of the vCPUs, devices and memory.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let mut digest = self.state.digest();
        for (start, bytes) in self.memory.chunks() {
            memory::add_chunk_to_digest(&mut digest, start, bytes);
        }
        digest.finish()
    }

    /// The [digest](Self::digest) of a machine as it is now, without a copy of its memory.
    pub(crate) fn digest_live_machine(
        engine: &mut DbtEngine,
        board: &mut Board,
    ) -> Result<u64, MachineStateError> {
        let mut digest = engine.save_state(board)?.digest();
        for_each_chunk(engine.ram(), |start, bytes| {
            if !is_zero(bytes) {
                memory::add_chunk_to_digest(&mut digest, start, bytes);
            }
            Ok::<_, EngineError>(())
        })?;
        Ok(digest.finish())
    }

    /// Describes the first component in which two snapshots differ, or returns `None` if they are
    /// equal.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Option<String> {
        if let Some(part) = self.state.difference(&other.state) {
            return Some(part);
        }
        if self.output != other.output {
            return Some("what was printed".to_owned());
        }
        if let Some(address) = self.memory.difference(&other.memory) {
            return Some(format!("memory at {address:#x}"));
        }
        (self != other).then(|| "how the run ended".to_owned())
    }
}

impl<M> fmt::Debug for Snapshot<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Snapshot")
            .field("state", &self.state)
            .finish_non_exhaustive()
    }
}
