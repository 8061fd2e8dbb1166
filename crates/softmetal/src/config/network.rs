//! The NIC and its backend.

use anyhow::{Context, Result};
use clap::Args;
use linux_guests::Net;
use linux_guests::initramfs::Addressing;
use linux_guests::outside::Outside;

use super::values::{Forward, parse_address, parse_forward};

#[derive(Clone, Debug, Args)]
pub(crate) struct NetworkArgs {
    /// A NIC on a private network: DHCP, and a router at 10.0.2.2 with echo, discard and character
    /// services. Debian loads its driver and requests an address.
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
    #[arg(long, value_name = "PORT:PORT", value_parser = parse_forward, conflicts_with_all = ["check", "icount", "net_tap"])]
    pub(crate) forward: Vec<Forward>,
    /// Connect the NIC to the host's network through this tap device. The guest's interface is up,
    /// without an address.
    #[arg(long, value_name = "NAME", requires = "net", conflicts_with = "icount")]
    pub(crate) net_tap: Option<String>,
    /// Nanoseconds before the NIC processes the guest's queue.
    #[arg(long, value_name = "NS", default_value_t = 0, requires = "net")]
    pub(crate) net_delay: u64,
    /// Use INTx only, without MSI and MSI-X.
    #[arg(long, requires = "net")]
    pub(crate) net_intx: bool,
    /// Give the virtio NIC a pair of queues for each vCPU.
    #[arg(long, requires = "net")]
    pub(crate) net_queues: bool,
    /// Inject a fault: the NIC makes a stray DMA write and read at this address when it sends its
    /// first frame.
    #[arg(long, value_name = "ADDRESS", requires = "net", value_parser = parse_address)]
    pub(crate) plant_dma: Option<u64>,
    /// Network input comes from the replay log.
    #[arg(long, hide = true)]
    pub(crate) net_recorded: bool,
}

impl NetworkArgs {
    /// Whether the network is a source of nondeterministic input.
    pub(crate) fn has_external_network(&self) -> bool {
        self.net_tap.is_some() || self.uses_host_sockets()
    }

    /// Whether user networking uses host sockets.
    pub(crate) fn uses_host_sockets(&self) -> bool {
        self.net_outside || !self.forward.is_empty()
    }

    /// How the guest gets its address. A TAP network may have no DHCP server.
    pub(crate) fn addressing(&self) -> Addressing {
        match self.net_tap {
            Some(_) => Addressing::Manual,
            None => Addressing::Dhcp,
        }
    }
}

impl Forward {
    /// Starts forwarding, and returns the host's port.
    pub(crate) fn listen(&self, network: &mut Outside) -> Result<u16> {
        let port = network.forward(self.from, self.to);
        port.with_context(|| format!("cannot listen at 127.0.0.1:{}", self.from))
    }
}
