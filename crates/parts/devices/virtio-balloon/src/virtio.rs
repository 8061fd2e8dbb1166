//! Implements the traits through which virtio transports use the device.

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Device, Handled, Identity, Request, Round, VirtioDevice};

use crate::device::VirtioBalloon;
use crate::features::BalloonFeatures;
use crate::pages::MemoryOwner;

impl VirtioDevice for VirtioBalloon {
    fn offered(&self) -> u64 {
        self.offered().0
    }

    fn negotiate(&mut self, features: u64) -> bool {
        self.negotiate(BalloonFeatures(features))
    }

    fn read_config(&self, offset: u64, data: &mut [u8]) {
        self.read_config(offset, data);
    }

    fn write_config(&mut self, offset: u64, data: &[u8]) {
        self.write_config(offset, data);
    }

    fn reset(&mut self) {
        self.reset();
    }
}

/// The purpose of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum QueueKind {
    Inflate,
    Deflate,
    Statistics,
    Reporting,
}

impl VirtioBalloon {
    /// Returns the purpose of queue `index`. Section 5.5.2 gives each queue a fixed index, but
    /// Linux and QEMU number only the queues in use. The two schemes never conflict, so both are
    /// accepted.
    fn queue_kind(&self, index: u16) -> Option<QueueKind> {
        let reporting = self.features().contains(BalloonFeatures::REPORTING);
        let statistics = self.features().contains(BalloonFeatures::STATS_VQ);
        match index {
            0 => Some(QueueKind::Inflate),
            1 => Some(QueueKind::Deflate),
            2 if statistics => Some(QueueKind::Statistics),
            2..=4 => reporting.then_some(QueueKind::Reporting),
            _ => None,
        }
    }
}

impl<O: MemoryOwner + ?Sized> Device<O> for VirtioBalloon {
    fn identity(&self) -> Identity {
        Identity {
            device_type: Self::DEVICE_TYPE,
            class: [0xff, 0x00, 0x00],
            queues: Self::QUEUES,
            queue_size: 128,
            config_length: 16,
        }
    }

    fn is_ready(&self, queue: u16, _: &O) -> bool {
        match self.queue_kind(queue) {
            Some(QueueKind::Statistics) => self.figures.needs_buffer(),
            kind => kind.is_some(),
        }
    }

    fn begin_round(&mut self, round: &mut Round, _: &mut O) {
        let kind = self.queue_kind(round.queue());
        round.timing.leaves_kicks = matches!(kind, None | Some(QueueKind::Statistics));
    }

    fn handle<M: GuestMemory + ?Sized>(
        &mut self,
        request: Request<'_, M>,
        owner: &mut O,
    ) -> Handled {
        let memory = request.memory();
        match self.queue_kind(request.queue()) {
            Some(QueueKind::Inflate) => self.take_inflated(&request, memory, owner),
            Some(QueueKind::Deflate) => self.count_deflated(&request, memory),
            Some(QueueKind::Statistics) => return self.figures.exchange(request),
            Some(QueueKind::Reporting) => self.take_reported(&request, memory, owner),
            None => {}
        }
        request.complete(0)
    }

    fn wants(&self, _: &O) -> u64 {
        u64::from(self.figures.has_unsent_request()) << STATISTICS
    }

    fn take_configuration_change(&mut self) -> bool {
        std::mem::take(&mut self.changed)
    }
}

const STATISTICS: u16 = 2;
