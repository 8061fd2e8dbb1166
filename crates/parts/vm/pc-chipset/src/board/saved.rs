//! Saves and restores the board.

use pci_config::{
    Bdf, ConfigMechanism1, ConfigSpaceState, PhysicalFunction, PhysicalFunctionState,
};
use serde::{Deserialize, Serialize};

#[cfg(doc)]
use super::HostSide;
use super::Saved;
use super::clock::{InstructionClock, MAX_LATENCY_NS};
use super::interrupts::SavedInterrupts;
use super::remapping::UnitState;
use super::slots::Slot;
use super::{Board, Outcome, Remapping};
use crate::section::{Section, StateError};

/// A snapshot of the devices, their pending work, the irqchip and the clock. Counters are not
/// included. [`Board::restore`] validates it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SavedBoard {
    clock: InstructionClock,
    port_ns: u64,
    outcome: Option<Outcome>,
    interrupts: SavedInterrupts,
    remapping: Option<UnitState>,
    /// The address register of configuration mechanism #1, and its bits 1:0 for test guests.
    pci: (u32, Option<u8>),
    slots: Vec<SavedSlot>,
    /// Whether ECAM is enabled. Omitted when false, to keep the earlier encoding.
    #[serde(default, skip_serializing_if = "is_false")]
    has_ecam: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct SavedSlot {
    device: String,
    function: Option<(u16, ConfigSpaceState)>,
    state: Section,
    /// The SR-IOV state, for a PF.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    physical: Option<PhysicalFunctionState>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
fn is_false(flag: &bool) -> bool {
    !flag
}

/// Why a board cannot be saved or restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SaveError {
    /// A device failed to save or restore its state.
    #[error("{device}: {source}")]
    Device {
        /// The device's name.
        device: String,
        /// The device's error. It is part of the message, so `Error::source` does not repeat it.
        r#source: StateError,
    },
    /// The snapshot has different devices.
    #[error("the saved machine has {saved} in slot {slot}, this one has {own}")]
    OtherDevices {
        /// The slot.
        slot: usize,
        /// The device in the snapshot.
        saved: String,
        /// The device on this board.
        own: String,
    },
    /// A disk's image has changed, or was replaced by another of the same size.
    #[error(
        "{device}: its image has other contents than when the machine was saved; the guest would mix the two"
    )]
    OtherContents {
        /// The disk's name.
        device: String,
    },
    /// The snapshot differs in the board's own configuration.
    #[error("the saved machine and this one differ in {0}")]
    Other(&'static str),
    /// The saved state contains an invalid value.
    #[error("the saved {part} is not valid: {reason}")]
    Invalid {
        /// The affected component.
        part: &'static str,
        /// Why the value is invalid.
        reason: String,
    },
}

impl SaveError {
    pub(super) fn invalid(part: &'static str, reason: impl std::fmt::Display) -> Self {
        let reason = reason.to_string();
        Self::Invalid { part, reason }
    }
}

impl SavedBoard {
    /// The names of the devices, by slot.
    pub fn devices(&self) -> impl Iterator<Item = &str> {
        self.slots.iter().map(|slot| slot.device.as_str())
    }

    /// The latency of a port access, in nanoseconds.
    #[must_use]
    pub fn port_time(&self) -> u64 {
        self.port_ns
    }

    /// As [`Board::set_port_time`].
    pub fn set_port_time(&mut self, ns: u64) {
        self.port_ns = ns;
    }

    /// The interrupt controllers.
    #[must_use]
    pub fn interrupts(&self) -> &SavedInterrupts {
        &self.interrupts
    }

    /// Mutable access to the irqchip state, to import that of another VMM. [`Board::restore`]
    /// validates it.
    pub fn interrupts_mut(&mut self) -> &mut SavedInterrupts {
        &mut self.interrupts
    }

    /// Mutable access to the state of the device called `name`.
    pub fn device_mut(&mut self, name: &str) -> Option<&mut Section> {
        let slot = self.slots.iter_mut().find(|slot| slot.device == name)?;
        Some(&mut slot.state)
    }

    /// The state of the device called `name`, if there is one.
    #[must_use]
    pub fn device(&self, name: &str) -> Option<&Section> {
        let slot = self.slots.iter().find(|slot| slot.device == name)?;
        Some(&slot.state)
    }

    /// Each component's name and serialized state. Indistinguishable boards yield equal bytes.
    pub fn parts(&self) -> impl Iterator<Item = (&str, Section)> {
        let slots = self.slots.iter();
        let slots = slots.map(|slot| (slot.device.as_str(), Section::new(1, slot)));
        let others = [
            ("interrupt controllers", Section::new(1, &self.interrupts)),
            ("clock", Section::new(1, &self.clock)),
            ("remapping unit", Section::new(1, &self.remapping)),
        ];
        slots.chain(others)
    }

    /// The first device that differs, if one does.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Option<String> {
        let slots = self.slots.iter().zip(&other.slots);
        let mut different = slots.filter(|(own, other)| own != other);
        if let Some((slot, _)) = different.next() {
            return Some(slot.device.clone());
        }
        if self.interrupts != other.interrupts {
            return Some("interrupt controllers".to_owned());
        }
        if self.clock != other.clock {
            return Some(format!("time: {:?} and {:?}", self.clock, other.clock));
        }
        (self != other).then(|| "the board".to_owned())
    }
}

impl Board {
    /// Saves the state of the board and all devices.
    ///
    /// # Errors
    ///
    /// If a device is busy or does not support snapshots.
    pub fn save(&mut self) -> Result<SavedBoard, SaveError> {
        let bus = &self.pci.bus;
        let slot = |slot: &mut Slot| {
            let device = slot.device().name().to_owned();
            let state = slot.device_mut().saved();
            let state = state.ok_or(StateError::Unsupported).and_then(Saved::save);
            let function = slot.function.and_then(|(place, _)| {
                let space = bus.space(place)?;
                Some((place.requester_id(), space.state()))
            });
            let physical = slot
                .function
                .and_then(|(place, _)| bus.physical_function(place));
            match state {
                Ok(state) => {
                    let saved = SavedSlot {
                        device,
                        function,
                        state,
                        physical: physical.map(PhysicalFunction::state),
                    };
                    slot.cache_state(&saved);
                    Ok(saved)
                }
                Err(source) => Err(SaveError::Device { device, source }),
            }
        };
        let slots: Result<_, _> = self.slots.iter_mut().map(slot).collect();
        Ok(SavedBoard {
            clock: self.clock,
            port_ns: self.port_ns,
            outcome: self.outcome,
            interrupts: self.interrupts.save(),
            remapping: self.remapping.as_ref().map(Remapping::state),
            pci: (self.pci.mechanism.address(), self.pci.low_bits),
            slots: slots?,
            has_ecam: self.pci.has_ecam,
        })
    }

    /// Restores a snapshot taken from an identically configured board.
    ///
    /// # Errors
    ///
    /// If a device differs or its state is invalid. The board is unusable afterwards.
    pub fn restore(&mut self, saved: &SavedBoard) -> Result<(), SaveError> {
        self.compare_devices(saved)?;
        match (&self.remapping, &saved.remapping) {
            (Some(own), Some(saved)) => {
                let restored = own.restore(saved);
                restored.map_err(|error| SaveError::invalid("remapping unit", error))?;
            }
            (None, None) => {}
            _ => return Err(SaveError::Other("whether there is an IOMMU")),
        }
        if self.pci.has_ecam != saved.has_ecam {
            return Err(SaveError::Other("whether ECAM is enabled"));
        }
        let clock = saved.clock.validated();
        self.clock = clock.map_err(|reason| SaveError::invalid("clock", reason))?;
        if saved.port_ns > MAX_LATENCY_NS {
            return Err(SaveError::invalid("port latency", "it is too long"));
        }
        self.port_ns = saved.port_ns;
        self.outcome = saved.outcome;
        let (address, low_bits) = saved.pci;
        self.pci.mechanism = ConfigMechanism1::with_address(address);
        self.pci.low_bits = low_bits;
        let mut changed = Vec::with_capacity(saved.slots.len());
        for (index, saved) in saved.slots.iter().enumerate() {
            if self.slots.slot(index).matches_cached_state(saved) {
                continue;
            }
            changed.push((index, saved));
            // Mutable access drops the slot's cached state, which becomes stale even if the restore
            // fails.
            let device = self.slots.slot(index).device_mut();
            let failed = |source| SaveError::Device {
                device: saved.device.clone(),
                source,
            };
            if let Some((place, state)) = &saved.function {
                let place = Bdf::from_requester_id(*place);
                // Restore the VF count first: the VFs occupy the following slots.
                if let Some(state) = &saved.physical {
                    let function = self.pci.bus.physical_mut(place);
                    let function = function.ok_or(SaveError::Other("virtual functions"))?;
                    let restored = function.restore(state);
                    restored.map_err(|error| failed(StateError::invalid(error)))?;
                }
                let space = self.pci.bus.space_mut(place);
                let space = space.ok_or(SaveError::Other("PCI addresses"))?;
                let restored = space.restore(state);
                restored.map_err(|error| failed(StateError::invalid(error)))?;
            }
            let device = device.saved().ok_or(StateError::Unsupported);
            let restored = device.and_then(|device| device.restore(&saved.state));
            restored.map_err(failed)?;
        }
        self.slots.refresh_bars(&self.pci.bus);
        // Refresh the cached IRQ levels and deadlines. The saved irqchip already reflects the
        // levels.
        let now = self.now();
        for (index, saved) in changed {
            self.slots.slot(index).resume(now, &mut self.pci.bus);
            self.poll_device(index);
            self.slots.slot(index).cache_state(saved);
        }
        self.interrupts.restore(&saved.interrupts)?;
        self.propagate();
        Ok(())
    }

    /// The hashes of the devices' host files, by slot; see [`HostSide::contents`].
    pub fn contents(&mut self) -> Vec<(usize, u64)> {
        let slots = self.slots.iter_mut().enumerate();
        let contents = slots.filter_map(|(index, slot)| Some((index, slot.contents_hash()?)));
        contents.collect()
    }

    /// Compares [`contents`](Self::contents) with a snapshot's hashes. Restore the devices first.
    ///
    /// # Errors
    ///
    /// If a disk image has changed. The error names the disk.
    pub fn compare_contents(&mut self, saved: &[(usize, u64)]) -> Result<(), SaveError> {
        for (index, slot) in self.slots.iter_mut().enumerate() {
            let saved = saved.iter().find(|(saved, _)| *saved == index);
            if let (Some((_, saved)), Some(own)) = (saved, slot.contents_hash())
                && *saved != own
            {
                let device = slot.device().name().to_owned();
                return Err(SaveError::OtherContents { device });
            }
        }
        Ok(())
    }

    /// Checks the restored clock against a single vCPU that has retired `ticks` instructions. SMP
    /// needs no check, since each time slice rebases the clock.
    ///
    /// # Errors
    ///
    /// When time would go backwards.
    pub fn check_clock(&self, ticks: u64) -> Result<(), SaveError> {
        if self.processors() == 1 && self.clock.retired() > ticks {
            return Err(SaveError::invalid("clock", "it is ahead of the processor"));
        }
        Ok(())
    }

    fn compare_devices(&self, saved: &SavedBoard) -> Result<(), SaveError> {
        let none = || "nothing".to_owned();
        let mut own = self
            .slots
            .iter()
            .map(|slot| slot.device().name().to_owned());
        let mut other = saved.slots.iter().map(|slot| slot.device.clone());
        for slot in 0.. {
            match (own.next(), other.next()) {
                (None, None) => break,
                (own, saved) if own == saved => {}
                (own, saved) => {
                    return Err(SaveError::OtherDevices {
                        slot,
                        saved: saved.unwrap_or_else(none),
                        own: own.unwrap_or_else(none),
                    });
                }
            }
        }
        Ok(())
    }
}
