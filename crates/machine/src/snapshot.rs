//! Machines that were saved: processors and devices in one form, and memory in the one that suits.
//!
//! | | where its memory is |
//! |---|---|
//! | [`SavedState`] | wherever its user has it |
//! | [`SavedMachine`] | copied |
//! | [`StoredMachine`] | in a file |
//! | [`ForkPoint`] | shared with the machines that began there |
//! | [`Moment`] | in the machine itself, which knows how to go back |

mod checkpoint;
mod error;
mod file;
mod mapped;
mod memory;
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

pub use checkpoint::{Moment, Undo};
pub use error::{FileError, MachineStateError};
pub use file::{FileMemory, StoredMachine};
pub(crate) use mapped::SparseWriter;
pub use memory::{CopiedMemory, KeptMemory};
use origin::Origin;
pub(crate) use shared::SharedRegion;
pub use shared::{ForkPoint, SharedMemory};
pub use state::SavedState;

/// A whole machine at one instruction: processors with all that is hidden in them, devices, what
/// was printed, and memory as `M` has it.
///
/// Two machines are equal if nothing could tell them apart from here on.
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

/// A machine with a copy of its memory.
pub type SavedMachine = Snapshot<CopiedMemory>;

/// The engine that a machine was saved on: for people, as it goes on on either. So machines that
/// differ in it alone are equal.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct MadeBy(Option<String>);

impl PartialEq for MadeBy {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl MadeBy {
    /// What a file says, if it is one that there is.
    fn named(name: &[u8]) -> Self {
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
    /// One that has printed nothing, and does not say where it comes from.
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

    /// The engine that it was saved on, `dbt` or `kvm`, if that is known. It can be restored on
    /// either.
    #[must_use]
    pub fn engine(&self) -> Option<&str> {
        self.made_by.0.as_deref()
    }

    /// The names of its devices, by slot.
    pub fn devices(&self) -> impl Iterator<Item = &str> {
        self.state.board.devices()
    }

    /// When it was saved, by the clock of the host that it was on, if that is known.
    #[must_use]
    pub fn saved_at(&self) -> Option<SystemTime> {
        self.origin.saved_at()
    }
}

impl<M: KeptMemory> Snapshot<M> {
    /// Makes an engine and its board what was saved. They must have been built alike, over disk
    /// images with the same contents.
    ///
    /// # Errors
    ///
    /// Names what differs, or what is not valid. Neither is of use then.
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

    /// Memory as the saved machine has it, all zero, to build another one on.
    ///
    /// # Errors
    ///
    /// When the host has no such memory.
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
    /// A copy of what an engine and its board are now.
    ///
    /// # Errors
    ///
    /// Names a device that cannot be saved.
    pub fn of(engine: &mut DbtEngine, board: &mut Board) -> Result<Self, MachineStateError> {
        Self::take(engine, board)
    }

    pub(crate) fn take(
        engine: &mut impl MachineEngine,
        board: &mut Board,
    ) -> Result<Self, MachineStateError> {
        let mut machine = Self::without_memory(engine, board)?;
        machine.memory.copy(engine.guest_ram()?)?;
        Ok(machine)
    }

    /// All but the bytes in memory, which are read in place.
    pub(crate) fn without_memory(
        engine: &mut impl MachineEngine,
        board: &mut Board,
    ) -> Result<Self, MachineStateError> {
        let state = engine.save_state(board)?;
        let memory = CopiedMemory::zeroed_like(engine.guest_ram()?);
        Ok(Self {
            made_by: MadeBy(Some(engine.name().to_owned())),
            origin: Origin::of(board),
            ..Self::new(state, memory)
        })
    }

    /// A hash that two machines which differ hardly share.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let mut digest = self.state.digest();
        for (start, bytes) in self.memory.chunks() {
            memory::add_to(&mut digest, start, bytes);
        }
        digest.finish()
    }

    /// The [digest](Self::digest) of a machine as it is now, without a copy of its memory.
    pub(crate) fn digest_of(
        engine: &mut DbtEngine,
        board: &mut Board,
    ) -> Result<u64, MachineStateError> {
        let mut digest = engine.save_state(board)?.digest();
        for_each_chunk(engine.ram(), |start, bytes| {
            if !is_zero(bytes) {
                memory::add_to(&mut digest, start, bytes);
            }
            Ok::<_, EngineError>(())
        })?;
        Ok(digest.finish())
    }

    /// The first part in which two machines differ, in words; `None` if nothing could tell them
    /// apart.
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
