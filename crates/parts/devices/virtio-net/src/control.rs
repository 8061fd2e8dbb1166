//! The control queue: virtio 1.3, 5.1.6.5.

use std::collections::BTreeSet;

/// The receive filter, set through the control queue.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Filter {
    /// The device's own address.
    pub mac: [u8; 6],
    /// Whether to accept all frames.
    pub promiscuous: bool,
    /// Whether to accept all multicast frames.
    pub all_multicast: bool,
    /// Further addresses, at most [`TABLE_MAX`](Self::TABLE_MAX); if there are more, all frames are
    /// accepted.
    pub table: BTreeSet<[u8; 6]>,
    /// Whether there were too many addresses for the table.
    pub overflowed: bool,
    /// Accepted VLANs, if the driver filters them.
    pub vlans: Option<BTreeSet<u16>>,
}

/// The result of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ack {
    /// `VIRTIO_NET_OK`.
    Ok,
    /// `VIRTIO_NET_ERR`: the command is unknown or malformed, and had no effect.
    Error,
}

impl Filter {
    /// Maximum number of addresses in the table.
    pub const TABLE_MAX: usize = 64;

    /// Creates a filter that accepts only the device's own address, and broadcasts.
    #[must_use]
    pub fn new(mac: [u8; 6], filters_vlans: bool) -> Self {
        Self {
            mac,
            promiscuous: false,
            all_multicast: false,
            table: BTreeSet::new(),
            overflowed: false,
            vlans: filters_vlans.then(BTreeSet::new),
        }
    }

    /// Executes a command: class, command, data.
    pub fn command(&mut self, bytes: &[u8]) -> Ack {
        let done = match bytes {
            [RX, RX_PROMISC, on] => set(&mut self.promiscuous, *on),
            [RX, RX_ALLMULTI, on] => set(&mut self.all_multicast, *on),
            [MAC, MAC_ADDR_SET, rest @ ..] => self.set_mac(rest),
            [MAC, MAC_TABLE_SET, rest @ ..] => self.set_table(rest),
            [VLAN, VLAN_ADD, a, b] => self.vlan(u16::from_le_bytes([*a, *b]), true),
            [VLAN, VLAN_DEL, a, b] => self.vlan(u16::from_le_bytes([*a, *b]), false),
            _ => None,
        };
        match done {
            Some(()) => Ack::Ok,
            None => Ack::Error,
        }
    }

    /// Returns whether to accept a frame.
    #[must_use]
    pub fn accepts(&self, frame: &[u8]) -> bool {
        let Some(&destination) = frame.first_chunk::<6>() else {
            return false;
        };
        if let (Some(vlans), [0x81, 0x00, high, low]) = (&self.vlans, vlan_tag(frame)) {
            let vlan = u16::from_be_bytes([high, low]) & 0xfff;
            if !vlans.contains(&vlan) {
                return false;
            }
        }
        let multicast = destination[0] & 1 != 0;
        self.promiscuous
            || destination == self.mac
            || destination == [0xff; 6]
            || multicast && self.all_multicast
            || self.overflowed
            || self.table.contains(&destination)
    }

    fn set_mac(&mut self, bytes: &[u8]) -> Option<()> {
        self.mac = bytes.try_into().ok()?;
        Some(())
    }

    /// Reads two tables, unicast and multicast, each preceded by its length.
    fn set_table(&mut self, mut bytes: &[u8]) -> Option<()> {
        let mut table = BTreeSet::new();
        let mut overflowed = false;
        for _ in 0..2 {
            let (length, rest) = bytes.split_first_chunk::<4>()?;
            let entries = usize::try_from(u32::from_le_bytes(*length)).ok()?;
            let (addresses, rest) = rest.split_at_checked(entries.checked_mul(6)?)?;
            for address in addresses.as_chunks().0 {
                if table.len() < Self::TABLE_MAX {
                    table.insert(*address);
                } else {
                    overflowed = true;
                }
            }
            bytes = rest;
        }
        self.table = table;
        self.overflowed = overflowed;
        Some(())
    }

    fn vlan(&mut self, vlan: u16, add: bool) -> Option<()> {
        let vlans = self.vlans.as_mut()?;
        if vlan > 0xfff {
            return None;
        }
        if add {
            vlans.insert(vlan);
        } else {
            vlans.remove(&vlan);
        }
        Some(())
    }
}

fn set(flag: &mut bool, on: u8) -> Option<()> {
    *flag = match on {
        0 => false,
        1 => true,
        _ => return None,
    };
    Some(())
}

/// Returns the four bytes after the addresses; zeros if the frame is shorter.
fn vlan_tag(frame: &[u8]) -> [u8; 4] {
    let tag = frame.get(12..16).and_then(|bytes| bytes.try_into().ok());
    tag.unwrap_or_default()
}

// Classes and commands.
const RX: u8 = 0;
const RX_PROMISC: u8 = 0;
const RX_ALLMULTI: u8 = 1;
const MAC: u8 = 1;
const MAC_TABLE_SET: u8 = 0;
const MAC_ADDR_SET: u8 = 1;
const VLAN: u8 = 2;
const VLAN_ADD: u8 = 0;
const VLAN_DEL: u8 = 1;
