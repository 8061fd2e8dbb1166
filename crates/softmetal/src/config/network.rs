//! The network adapter and the network behind it.

use clap::Args;
use linux_guests::Net;
use linux_guests::initramfs::Addressing;

use super::values::{Forward, address, forward};

#[derive(Clone, Debug, Args)]
pub(crate) struct NetworkArgs {
    /// A network adapter on a private network: DHCP, and a router at 10.0.2.2 with echo, discard
    /// and character services. Debian loads its driver and requests an address.
    #[arg(long, value_enum, conflicts_with = "check")]
    pub(crate) net: Option<Net>,
    /// Allow outbound connections.
    ///
    /// The guest can reach any address that this process can; 10.0.2.2 is the host. Implies --net
    /// virtio.
    #[arg(long, conflicts_with_all = ["check", "icount", "net_tap"])]
    pub(crate) net_outside: bool,
    /// Forward a port of this host's loopback interface to a port of the guest, such as 2222:22.
    /// Implies --net virtio. Repeat it for more ports.
    #[arg(long, value_name = "PORT:PORT", value_parser = forward, conflicts_with_all = ["check", "icount", "net_tap"])]
    pub(crate) forward: Vec<Forward>,
    /// Connect the adapter to the host's network through this tap device. The guest's interface is
    /// up, without an address.
    #[arg(long, value_name = "NAME", requires = "net", conflicts_with = "icount")]
    pub(crate) net_tap: Option<String>,
    /// Nanoseconds before the adapter processes what the guest queued.
    #[arg(long, value_name = "NS", default_value_t = 0, requires = "net")]
    pub(crate) net_delay: u64,
    /// Use only the interrupt line of the adapter, without MSI and MSI-X.
    #[arg(long, requires = "net")]
    pub(crate) net_intx: bool,
    /// Give the virtio adapter a pair of queues for each processor.
    #[arg(long, requires = "net")]
    pub(crate) net_queues: bool,
    /// Make the adapter access this address once by DMA, without a request by the driver, when it
    /// sends its first frame.
    #[arg(long, value_name = "ADDRESS", requires = "net", value_parser = address)]
    pub(crate) plant_dma: Option<u64>,
    /// The network is in the log.
    #[arg(long, hide = true)]
    pub(crate) net_recorded: bool,
}

impl NetworkArgs {
    /// Whether the network changes by itself, without the guest.
    pub(crate) fn has_external_network(&self) -> bool {
        self.net_tap.is_some() || self.uses_host_sockets()
    }

    /// Whether the network consists of this process's sockets.
    pub(crate) fn uses_host_sockets(&self) -> bool {
        self.net_outside || !self.forward.is_empty()
    }

    /// How the guest gets its address: nothing is known of the host's network.
    pub(crate) fn addressing(&self) -> Addressing {
        match self.net_tap {
            Some(_) => Addressing::Manual,
            None => Addressing::Dhcp,
        }
    }
}
