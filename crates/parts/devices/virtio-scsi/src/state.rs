//! Saves and restores the device.

use crate::config::FieldSizes;
use crate::device::VirtioScsi;
use crate::features::ScsiFeatures;

/// Saved state of the device; untrusted until [`VirtioScsi::restore`] accepts it.
///
/// Queues and disk contents are saved separately, and counters are not saved. Process each queue
/// once after a restore, since its kick may predate the snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ScsiState {
    /// The negotiated features; empty before negotiation.
    pub features: ScsiFeatures,
    /// `cdb_size`: the size of a request's CDB field.
    pub command_length: u8,
    /// `sense_size`: the size of a response's sense buffer.
    pub sense_length: u8,
    /// Sectors of each disk.
    pub sectors: Vec<u64>,
    /// The targets whose write cache is disabled.
    #[cfg_attr(feature = "serde", serde(default))]
    pub uncached: Vec<u8>,
}

/// Why a saved state was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidState {
    /// Features that the device does not offer.
    #[error("features {features:#x} cannot be chosen")]
    Features {
        /// The saved feature bits.
        features: u64,
    },
    /// The number or sizes of the disks differ.
    #[error("the saved disks have {saved:?} sectors, but these have {here:?}")]
    Sectors {
        /// The saved sizes, in sectors.
        saved: Vec<u64>,
        /// The current sizes, in sectors.
        here: Vec<u64>,
    },
    /// The state disables the write cache of a nonexistent target.
    #[error("cannot disable the write cache of nonexistent target {target}")]
    Uncached {
        /// The target ID.
        target: u8,
    },
}

impl VirtioScsi {
    /// A copy of the state.
    #[must_use]
    pub fn state(&self) -> ScsiState {
        ScsiState {
            features: self.features(),
            command_length: self.lengths.command,
            sense_length: self.lengths.sense,
            sectors: self.sectors(),
            uncached: self.targets_without_write_cache(),
        }
    }

    /// Restores a saved state.
    ///
    /// # Errors
    ///
    /// If the state is invalid. The device is then unchanged.
    pub fn restore(&mut self, state: &ScsiState) -> Result<(), InvalidState> {
        let Some(features) = self.features.restored(state.features) else {
            let features = state.features.0;
            return Err(InvalidState::Features { features });
        };
        let here = self.sectors();
        if state.sectors != here {
            let saved = state.sectors.clone();
            return Err(InvalidState::Sectors { saved, here });
        }
        let mut uncached = state.uncached.iter().copied();
        if let Some(target) = uncached.find(|target| usize::from(*target) >= here.len()) {
            return Err(InvalidState::Uncached { target });
        }
        for (target, disk) in (0..=u8::MAX).zip(&mut self.disks) {
            disk.is_cached = !state.uncached.contains(&target);
        }
        self.features = features;
        self.lengths = FieldSizes {
            command: state.command_length,
            sense: state.sense_length,
        };
        Ok(())
    }

    fn targets_without_write_cache(&self) -> Vec<u8> {
        let disks = (0..=u8::MAX).zip(&self.disks);
        let uncached = disks.filter(|(_, disk)| !disk.is_cached);
        uncached.map(|(target, _)| target).collect()
    }

    fn sectors(&self) -> Vec<u64> {
        self.disks.iter().map(|disk| disk.sectors).collect()
    }
}
