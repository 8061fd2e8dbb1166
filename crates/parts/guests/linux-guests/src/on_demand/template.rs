//! The template VM from which guests are forked, with its server ready and idle.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use machine::Machine;
use machine::boot::StartState;
use machine::kernel::allocate_ram;
use machine::snapshot::ForkPoint;

use crate::Result;
use crate::realtime::{Network, RealtimeVm};
use crate::server::{Description, Generations, boot, with_disk};

/// A VM to fork.
pub(super) struct TemplateVm {
    point: ForkPoint,
    memory: u64,
    disk: Option<PathBuf>,
    pub(super) port: u16,
    /// The host time that corresponds to guest time zero.
    began: Instant,
    pub(super) ready_after: Duration,
    pub(super) generations: Generations,
}

impl TemplateVm {
    pub(super) fn boot(server: Description, generations: Generations) -> Result<Self> {
        let (memory, disk, port) = (server.memory, server.disk.clone(), server.port);
        let (mut machine, began) = boot(server, generations.next())?;
        Ok(Self {
            point: machine.fork_point()?,
            memory,
            disk,
            port,
            began,
            ready_after: began.elapsed(),
            generations,
        })
    }

    /// Forks a guest from the template.
    pub(super) fn fork(&self) -> Result<RealtimeVm> {
        let network = Network::default();
        let described = Machine::loaded(allocate_ram(self.memory)?, StartState::reset());
        let mut described = described
            .network_to(network.clone())
            .generation_id(self.generations.next());
        if let Some(disk) = &self.disk {
            described = with_disk(described, disk)?;
        }
        let machine = described.time_limit(Duration::MAX).fork(&self.point)?;
        Ok(RealtimeVm::new(machine, network, self.began))
    }
}
