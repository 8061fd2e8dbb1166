//! Saving and restoring a channel without its disk.

use super::command::{Block, Progress};
use super::{Ata, AtaRegisters, SECTOR, Sectors};
use crate::state_error::{InvalidState, ensure_valid_field};

/// Saved state of an [`Ata`] channel; the disk must be saved separately by the host.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct AtaState {
    /// The command block.
    pub registers: AtaRegisters,
    /// The block being transferred.
    pub progress: Progress,
    /// Number of sectors in a block of READ or WRITE MULTIPLE.
    pub multiple: u8,
    /// Number of heads, and of sectors per track.
    pub geometry: (u8, u8),
    /// INTRQ, before nIEN is applied.
    pub interrupt: bool,
}

impl<D: Sectors> Ata<D> {
    /// Returns the device's state for a snapshot.
    #[must_use]
    pub fn state(&self) -> AtaState {
        AtaState {
            registers: self.registers,
            progress: self.progress.clone(),
            multiple: self.multiple,
            geometry: self.geometry,
            interrupt: self.interrupt,
        }
    }

    /// Creates a channel with this state and `disk`.
    ///
    /// # Errors
    ///
    /// Like [`set_state`](Self::set_state).
    pub fn restore(disk: D, state: AtaState) -> Result<Self, InvalidState> {
        let mut channel = Self::new(disk);
        channel.set_state(state)?;
        Ok(channel)
    }

    /// Restores a saved state, replacing the current one.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidState`] if the saved data block is inconsistent or lies beyond the disk.
    /// The channel is then unchanged.
    pub fn set_state(&mut self, state: AtaState) -> Result<(), InvalidState> {
        let valid = |valid, field| ensure_valid_field(valid, "ATA", field);
        let most = Self::MAX_MULTIPLE;
        valid(
            state.multiple <= most && (state.multiple == 0 || state.multiple.is_power_of_two()),
            "multiple",
        )?;
        valid(Self::is_geometry(state.geometry), "geometry")?;
        if let Progress::In(block) | Progress::Out(block) = &state.progress {
            let identity = block.size == 0 && block.left == 0 && block.lba == 0;
            let fits = block.fits(self.disk.count(), most) || identity && block.is_one_sector();
            let written_identity = identity && matches!(state.progress, Progress::Out(_));
            valid(fits && !written_identity, "progress")?;
        }
        self.registers = state.registers;
        self.progress = state.progress;
        self.multiple = state.multiple;
        self.geometry = state.geometry;
        self.interrupt = state.interrupt;
        Ok(())
    }
}

impl Block {
    fn is_one_sector(&self) -> bool {
        self.bytes.len() == SECTOR && self.moved < SECTOR
    }

    /// Returns whether the block consists of whole sectors, and all sectors of the command are on
    /// the disk.
    fn fits(&self, sectors: u64, most: u8) -> bool {
        let (own, rest) = (self.bytes.len() / SECTOR, self.bytes.len() % SECTOR);
        let own = u64::try_from(own).unwrap_or(u64::MAX);
        rest == 0
            && self.moved < self.bytes.len()
            && (1..=most).contains(&self.size)
            && (1..=u64::from(self.size)).contains(&own)
            && self.lba >= own
            && self.left <= 1 << 16
            && self.lba.saturating_add(self.left.into()) <= sectors
    }
}
