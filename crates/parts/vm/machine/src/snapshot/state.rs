//! vCPU and device state, common to all kinds of snapshot.

use std::hash::Hasher;

use pc_board::{Board, SavedBoard, Section, StateError};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use super::MachineStateError;
use crate::dbt::DbtEngine;
use crate::processors::SavedVcpu;

/// vCPU and device state, without guest memory.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SavedState {
    pub(crate) processors: Vec<SavedVcpu>,
    pub(crate) board: SavedBoard,
}

impl SavedState {
    /// Saves vCPU and device state.
    ///
    /// # Errors
    ///
    /// If a device cannot be saved.
    pub fn of(engine: &mut DbtEngine, board: &mut Board) -> Result<Self, MachineStateError> {
        // Load any on-demand memory first, because the caller may read guest memory through its
        // backing files.
        if let Some(programs) = engine.native_programs() {
            programs.load_lazy_memory();
        }
        let board = board.save()?;
        let processors = engine.processors.save();
        Ok(Self { processors, board })
    }

    /// Restores the state into an engine and board with the same configuration.
    ///
    /// # Errors
    ///
    /// If the snapshot is invalid or does not match. The engine and board are then unusable.
    pub fn put(&self, engine: &mut DbtEngine, board: &mut Board) -> Result<(), MachineStateError> {
        engine.restore(&self.processors)?;
        board.restore(&self.board)?;
        board.check_clock(engine.ticks())?;
        engine.set_clock(board.now());
        Ok(())
    }

    /// Serializes the state.
    #[must_use]
    pub fn bytes(&self) -> Vec<u8> {
        Section::new(1, self).bytes().to_vec()
    }

    /// Deserializes a state.
    ///
    /// # Errors
    ///
    /// If `bytes` is not a valid encoding.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, StateError> {
        Section::stored(1, bytes.to_vec()).get(1)
    }

    /// Starts a digest, to which the caller adds memory.
    pub(super) fn digest(&self) -> XxHash3_64 {
        let mut digest = XxHash3_64::new();
        let processors: Vec<_> = (self.processors.iter())
            .map(|(cpu, activity)| (cpu.without_page_sizes(), activity))
            .collect();
        digest.write(Section::new(1, &(&processors, &self.board)).bytes());
        digest
    }

    /// The first vCPU or device that differs, if one does.
    pub(super) fn difference(&self, other: &Self) -> Option<String> {
        let mut pairs = self.processors.iter().zip(&other.processors);
        if let Some(number) = pairs.position(|(own, other)| own != other) {
            return Some(format!("processor {number}"));
        }
        if self.processors.len() != other.processors.len() {
            return Some("how many processors there are".to_owned());
        }
        self.board.difference(&other.board)
    }
}
