//! The NIC and its backend.

use anyhow::{Result, bail};
use linux_guests::Net;
use machine::network::AdapterKind;
use virtio_net::NetFeatures;

use crate::config::{Config, Forward};

/// The default MAC address, which is locally administered.
const MAC: [u8; 6] = [0x52, 0x54, 0x00, 0x12, 0x34, 0x56];

#[derive(Debug)]
pub(crate) struct Network {
    pub(crate) adapter: AdapterKind,
    pub(crate) mac: [u8; 6],
    pub(crate) backend: Backend,
    pub(crate) forwards: Vec<Forward>,
    pub(crate) service_ns: u64,
    pub(crate) has_msi: bool,
    pub(crate) planted_dma: Option<u64>,
    /// The frames of a recording or replay are in its log.
    pub(crate) is_logged: bool,
}

#[derive(Debug)]
pub(crate) enum Backend {
    /// A deterministic network without host sockets.
    Private,
    /// User networking through this process's sockets.
    Sockets {
        is_outbound: bool,
    },
    /// Outbound user networking through a second process, which has no files.
    SocketProcess,
    Tap(String),
}

impl Network {
    pub(super) fn new(config: &Config) -> Result<Option<Self>> {
        let (network, qemu) = (&config.network, config.qemu.as_ref());
        let Some(net) = network.net else {
            return Ok(None);
        };
        let is_outbound = network.net_outside;
        Ok(Some(Self {
            adapter: adapter_kind(net, network.net_queues)?,
            mac: qemu.and_then(|qemu| qemu.mac).unwrap_or(MAC),
            backend: match &network.net_tap {
                Some(name) => Backend::Tap(name.clone()),
                None if is_outbound && config.program.isolate => Backend::SocketProcess,
                None if network.uses_host_sockets() || qemu.is_some() => {
                    Backend::Sockets { is_outbound }
                }
                None => Backend::Private,
            },
            // Forward no ports while booting to create a warm snapshot. Connections to those ports
            // are meant for the run that restores the snapshot.
            forwards: match config.program.awaits_commands {
                true => Vec::new(),
                false => network.forward.clone(),
            },
            service_ns: network.net_delay,
            has_msi: !network.net_intx,
            planted_dma: network.plant_dma,
            // The private network is deterministic, and needs no recording.
            is_logged: match config.state.replay {
                Some(_) => network.net_recorded,
                None => network.has_external_network(),
            },
        }))
    }
}

fn adapter_kind(net: Net, has_several_queues: bool) -> Result<AdapterKind> {
    Ok(match net.adapter() {
        AdapterKind::Virtio(features) if has_several_queues => {
            AdapterKind::Virtio(NetFeatures(features.0 | NetFeatures::MQ.0))
        }
        AdapterKind::E1000 if has_several_queues => {
            bail!("--net-queues needs --net virtio: e1000 has one queue each way")
        }
        adapter => adapter,
    })
}
