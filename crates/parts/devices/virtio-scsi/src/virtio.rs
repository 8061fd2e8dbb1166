//! Implements the traits that transports use.

use disk_image::Disk;
use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Device, Handled, Identity, Request, Round, VirtioDevice};

use crate::config::QUEUE_SIZE;
use crate::device::VirtioScsi;
use crate::features::ScsiFeatures;

const CONTROL: u16 = 0;
/// The event queue is unused, since hotplug is not supported.
const EVENTS: u16 = 1;

impl VirtioDevice for VirtioScsi {
    fn offered(&self) -> u64 {
        self.offered().0
    }

    fn negotiate(&mut self, features: u64) -> bool {
        self.negotiate(ScsiFeatures(features))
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

    fn can_reset_queues(&self) -> bool {
        true
    }
}

/// Serves the queues with the given disks, which must be ordered by target ID.
impl<D: Disk> Device<[D]> for VirtioScsi {
    fn identity(&self) -> Identity {
        Identity {
            device_type: Self::DEVICE_TYPE,
            class: [0x01, 0x00, 0x00],
            queues: Self::QUEUES,
            queue_size: QUEUE_SIZE,
            config_length: u16::try_from(Self::CONFIG_LENGTH).unwrap_or(0),
        }
    }

    fn is_ready(&self, queue: u16, _: &[D]) -> bool {
        queue != EVENTS
    }

    fn begin_round(&mut self, round: &mut Round, _: &mut [D]) {
        round.timing.leaves_kicks = round.queue() == EVENTS;
    }

    fn handle<M: GuestMemory + ?Sized>(
        &mut self,
        request: Request<'_, M>,
        disks: &mut [D],
    ) -> Handled {
        let written = match request.queue() {
            CONTROL => self.handle_control_request(&request, request.memory()),
            _ => self.handle_command_request(&request, request.memory(), disks),
        };
        request.complete(written)
    }
}

/// As for a slice, for a transport that owns the disks.
impl<D: Disk> Device<Vec<D>> for VirtioScsi {
    fn identity(&self) -> Identity {
        Device::<[D]>::identity(self)
    }

    fn is_ready(&self, queue: u16, disks: &Vec<D>) -> bool {
        self.is_ready(queue, disks.as_slice())
    }

    fn begin_round(&mut self, round: &mut Round, disks: &mut Vec<D>) {
        self.begin_round(round, disks.as_mut_slice());
    }

    fn handle<M: GuestMemory + ?Sized>(
        &mut self,
        request: Request<'_, M>,
        disks: &mut Vec<D>,
    ) -> Handled {
        self.handle(request, disks.as_mut_slice())
    }
}
