//! Saving and restoring the device.

use crate::control::Filter;
use crate::device::VirtioNet;
use crate::features::NetFeatures;

/// Saved state of the device; untrusted until [`VirtioNet::restore`] accepts it.
///
/// The device's queues have their own states. Counters are not saved.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct NetState {
    /// The features accepted by the driver; empty before negotiation.
    pub features: NetFeatures,
    /// The receive filter, including the device's address.
    pub filter: Filter,
    /// Whether the link is up.
    pub link: bool,
    /// Whether kicks for receive buffers are enabled.
    pub waits_for_buffers: bool,
    /// Whether the transmit queue may hold packets for which the driver will not kick again.
    pub transmit_pending: bool,
}

/// Saved state of a device with several pairs of queues; untrusted until
/// [`VirtioNet::restore_pairs`] accepts it.
///
/// The assignment of flows to pairs is not saved, but learnt again.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct PairsState {
    /// The state that a device with one pair has.
    pub net: NetState,
    /// Number of queue pairs that the driver uses.
    pub active: u16,
    /// The states of all pairs except the first.
    pub others: Vec<PairState>,
}

/// Saved state of a pair of queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct PairState {
    /// Whether kicks for receive buffers are enabled.
    pub waits_for_buffers: bool,
    /// Whether the transmit queue may hold packets for which the driver will not kick again.
    pub transmit_pending: bool,
}

/// Why a saved state of several pairs was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidPairs {
    /// The number of pairs does not match the device.
    #[error("the saved device has {saved} pairs of queues, this one has {here}")]
    Count {
        /// Number of queue pairs in the state.
        saved: usize,
        /// Number of queue pairs of the device.
        here: u16,
    },
    /// The number of pairs in use is 0 or too high.
    #[error("invalid number of active pairs: {active}")]
    Active {
        /// The saved number of active queue pairs.
        active: u16,
    },
    /// An error in the rest of the state.
    #[error(transparent)]
    Net(#[from] InvalidState),
}

/// Why a saved state was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidState {
    /// The saved features are not offered by the device, or depend on features that are missing.
    #[error("features {features:#x} are not valid for this device")]
    Features {
        /// The rejected feature bits from the saved state.
        features: u64,
    },
    /// There are more addresses than the table can hold.
    #[error("{count} addresses do not fit into the table")]
    Table {
        /// Number of addresses.
        count: usize,
    },
    /// There is a VLAN filter without the feature, or vice versa, or a VLAN number is invalid.
    #[error("the VLAN filter does not match the features")]
    Vlans,
}

impl VirtioNet {
    /// Returns the state of a device with one pair of queues.
    #[must_use]
    pub fn state(&self) -> NetState {
        NetState {
            features: self.features(),
            filter: self.filter.clone(),
            link: self.link,
            waits_for_buffers: self.pairs[0].waits_for_buffers,
            transmit_pending: self.pairs[0].transmit_pending,
        }
    }

    /// Returns the state of a device with any number of pairs.
    #[must_use]
    pub fn pairs_state(&self) -> PairsState {
        let others = self.pairs[1..].iter().map(|pair| PairState {
            waits_for_buffers: pair.waits_for_buffers,
            transmit_pending: pair.transmit_pending,
        });
        PairsState {
            net: self.state(),
            active: self.active,
            others: others.collect(),
        }
    }

    /// Restores a saved state, replacing the current one.
    ///
    /// # Errors
    ///
    /// Fails if the saved state is invalid. The device is then unchanged.
    pub fn restore_pairs(&mut self, state: PairsState) -> Result<(), InvalidPairs> {
        let (saved, here) = (state.others.len() + 1, self.pairs());
        if saved != usize::from(here) {
            return Err(InvalidPairs::Count { saved, here });
        }
        let active = state.active;
        let has_several = state.net.features.contains(NetFeatures::MQ);
        let allowed = if has_several { here } else { 1 };
        if !(1..=allowed).contains(&active) {
            return Err(InvalidPairs::Active { active });
        }
        self.restore(state.net)?;
        self.active = active;
        for (pair, saved) in self.pairs[1..].iter_mut().zip(state.others) {
            pair.waits_for_buffers = saved.waits_for_buffers;
            pair.transmit_pending = saved.transmit_pending;
        }
        Ok(())
    }

    /// Restores a saved state, replacing the current one.
    ///
    /// # Errors
    ///
    /// Fails if the saved state is invalid. The device is then unchanged.
    pub fn restore(&mut self, state: NetState) -> Result<(), InvalidState> {
        let Some(features) = self.features.restored(state.features) else {
            let features = state.features.0;
            return Err(InvalidState::Features { features });
        };
        let count = state.filter.table.len();
        if count > Filter::TABLE_MAX {
            return Err(InvalidState::Table { count });
        }
        let vlans = &state.filter.vlans;
        let numbers = vlans.iter().flatten().all(|vlan| *vlan < VLANS);
        if vlans.is_some() != state.features.contains(NetFeatures::CTRL_VLAN) || !numbers {
            return Err(InvalidState::Vlans);
        }
        self.reset();
        self.features = features;
        self.filter = state.filter;
        self.link = state.link;
        self.pairs[0].waits_for_buffers = state.waits_for_buffers;
        self.pairs[0].transmit_pending = state.transmit_pending;
        Ok(())
    }
}

/// IEEE 802.1Q: VLAN numbers have 12 bits.
const VLANS: u16 = 1 << 12;
