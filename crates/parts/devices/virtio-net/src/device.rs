//! The device: its features, its configuration and its commands.

use virtqueue::Chain;
use virtqueue::features::Negotiated;
use virtqueue::vm_memory::GuestMemory;

use crate::coalesce::Joiner;
use crate::control::{Ack, Filter};
use crate::features::NetFeatures;
use crate::flows::Flows;
use crate::pair::Pair;

/// A network device without a transport: the queues are passed to each call.
///
/// Queue 0 receives, queue 1 transmits, queue 2 is the control queue (5.1.2). With several pairs,
/// queue 2k receives, queue 2k + 1 transmits, and the last one is the control queue.
#[derive(Debug)]
pub struct VirtioNet {
    mac: [u8; 6],
    pub(crate) features: Negotiated<NetFeatures>,
    pub(crate) filter: Filter,
    pub(crate) link: bool,
    pub(crate) pairs: Vec<Pair>,
    /// Number of queue pairs that the driver uses.
    pub(crate) active: u16,
    pub(crate) flows: Flows,
    pub(crate) joiner: Joiner,
    /// Scratch space, reused to avoid allocations.
    pub(crate) packet: Vec<u8>,
    pub(crate) segment: Vec<u8>,
    pub(crate) counts: NetCounters,
}

/// Counters of the device; not part of its state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NetCounters {
    /// Packets received from the driver.
    pub tx_packets: u64,
    /// Frames sent, counting each segment.
    pub tx_frames: u64,
    /// Bytes sent.
    pub tx_bytes: u64,
    /// Frames delivered to the driver.
    pub rx_frames: u64,
    /// Bytes delivered to the driver.
    pub rx_bytes: u64,
    /// Additional receive buffers used for frames that did not fit into one.
    pub rx_merged: u64,
    /// Frames delivered with the flag that their checksums are valid.
    pub rx_checked: u64,
    /// Packets dropped because they were too long, too short, not in memory, or had an invalid
    /// header.
    pub tx_malformed: u64,
    /// Frames dropped because a buffer was not in memory or too small.
    pub rx_dropped: u64,
    /// Commands in the control queue.
    pub commands: u64,
}

impl VirtioNet {
    /// The device id of the specification: 5.1.1.
    pub const DEVICE_TYPE: u16 = 1;
    /// Number of queues of a device with one pair, including the control queue.
    pub const QUEUES: u16 = 3;
    /// Length of the configuration in bytes: address, status, number of pairs, and a field for a
    /// feature that is not offered.
    pub const CONFIG_LENGTH: u64 = 12;
    /// Maximum number of queue pairs.
    pub const PAIRS_MAX: u16 = 0x7fff;

    /// Creates a device, with its link up. It offers the features in `offered`, limited to
    /// [`NetFeatures::ALL`] and [`NetFeatures::ACCESS_PLATFORM`].
    #[must_use]
    pub fn new(mac: [u8; 6], offered: NetFeatures) -> Self {
        Self::with_pairs(mac, offered, 1)
    }

    /// Creates a device with several `pairs` of queues. It also offers [`NetFeatures::MQ`], if
    /// there is more than one pair and `offered` includes a control queue.
    ///
    /// # Panics
    ///
    /// If `pairs` is 0 or exceeds [`PAIRS_MAX`](Self::PAIRS_MAX).
    #[must_use]
    pub fn with_pairs(mac: [u8; 6], offered: NetFeatures, pairs: u16) -> Self {
        assert!(
            (1..=Self::PAIRS_MAX).contains(&pairs),
            "1 to {} pairs",
            Self::PAIRS_MAX
        );
        let several = pairs > 1 && offered.contains(NetFeatures::CTRL_VQ);
        let extra = if several {
            NetFeatures::MQ
        } else {
            NetFeatures(0)
        };
        Self {
            mac,
            features: Negotiated::new(offered.known().with(extra)),
            filter: Filter::new(mac, false),
            link: true,
            pairs: (0..pairs).map(|_| Pair::default()).collect(),
            active: 1,
            flows: Flows::default(),
            joiner: Joiner::default(),
            packet: Vec::new(),
            segment: Vec::new(),
            counts: NetCounters::default(),
        }
    }

    /// The offered features.
    #[must_use]
    pub fn offered(&self) -> NetFeatures {
        self.features.offered()
    }

    /// The features accepted by the driver.
    #[must_use]
    pub fn features(&self) -> NetFeatures {
        self.features.accepted()
    }

    /// Number of queues: [`QUEUES`](Self::QUEUES) with one pair.
    #[must_use]
    pub fn queues(&self) -> u16 {
        2 * self.pairs() + 1
    }

    /// Number of the control queue: 5.1.2. It is the last one if the driver accepted
    /// [`NetFeatures::MQ`], and otherwise 2.
    #[must_use]
    pub fn control_queue(&self) -> u16 {
        if self.features().contains(NetFeatures::MQ) {
            self.queues() - 1
        } else {
            2
        }
    }

    /// Sets the features accepted by the driver. Returns `false`, without effect, if the choice is
    /// invalid: `FEATURES_OK` must then read as 0.
    #[must_use]
    pub fn negotiate(&mut self, features: NetFeatures) -> bool {
        if !self.features.accept(features) {
            return false;
        }
        let filters_vlans = features.contains(NetFeatures::CTRL_VLAN);
        self.filter = Filter::new(self.mac, filters_vlans);
        // A driver that cannot set a filter gets all frames.
        self.filter.promiscuous = !features.contains(NetFeatures::CTRL_RX);
        true
    }

    /// Resets the device.
    pub fn reset(&mut self) {
        self.features.reset();
        self.filter = Filter::new(self.mac, false);
        self.pairs.fill_with(Pair::default);
        self.active = 1;
        self.flows = Flows::default();
    }

    /// Reads the configuration: 5.1.4. Bytes beyond its end are 0.
    pub fn read_config(&self, offset: u64, data: &mut [u8]) {
        let [a, b, c, d, e, f] = self.filter.mac;
        let status = u8::from(self.link) * STATUS_LINK_UP;
        let several = self.offered().contains(NetFeatures::MQ);
        let [low, high] = if several { self.pairs() } else { 0 }.to_le_bytes();
        let config = [a, b, c, d, e, f, status, 0, low, high];
        data.fill(0);
        let from = usize::try_from(offset).unwrap_or(usize::MAX);
        let rest = config.get(from..).unwrap_or_default();
        for (byte, value) in data.iter_mut().zip(rest) {
            *byte = *value;
        }
    }

    /// Sets whether the link is up. Returns `true` if the configuration has changed and the driver
    /// must be notified.
    pub fn set_link(&mut self, link: bool) -> bool {
        let changed = self.link != link;
        self.link = link;
        changed && self.features().contains(NetFeatures::STATUS)
    }

    /// Counters since the device was created.
    #[must_use]
    pub fn counts(&self) -> &NetCounters {
        &self.counts
    }

    /// The driver's receive filter.
    #[must_use]
    pub fn filter(&self) -> &Filter {
        &self.filter
    }

    /// Executes a command of the control queue, and returns the length of its answer.
    pub(crate) fn command<M: GuestMemory + ?Sized>(&mut self, chain: &Chain, memory: &M) -> u32 {
        self.counts.commands += 1;
        let length = usize::try_from(chain.readable_bytes()).unwrap_or(usize::MAX);
        let mut bytes = vec![0; length.min(COMMAND_MAX)];
        let read = chain.read(memory, 0, &mut bytes);
        let ack = match read {
            Ok(count) if count == length => self.execute_command(&bytes),
            _ => Ack::Error,
        };
        let byte = match ack {
            Ack::Ok => 0,
            Ack::Error => 1,
        };
        match chain.write(memory, 0, &[byte]) {
            Ok(written) => u32::try_from(written).unwrap_or(0),
            Err(_) => 0,
        }
    }

    fn execute_command(&mut self, command: &[u8]) -> Ack {
        match command {
            [MQ, MQ_VQ_PAIRS_SET, low, high] => self.use_pairs(u16::from_le_bytes([*low, *high])),
            _ => self.filter.command(command),
        }
    }
}

/// Maximum length of a packet before segmentation in bytes: 64 KiB and an Ethernet header with a
/// VLAN tag.
pub const PACKET_MAX: usize = 65_535 + 18;
/// Maximum length of a command in bytes.
const COMMAND_MAX: usize = 64 * 1024;
/// `VIRTIO_NET_S_LINK_UP`.
const STATUS_LINK_UP: u8 = 1;
// The class and command codes for multiqueue control (5.1.6.5.5).
const MQ: u8 = 4;
const MQ_VQ_PAIRS_SET: u8 = 0;
