//! The device as the registers see it, even while another thread has borrowed it.

use std::ops::Range;

use virtio_pci::virtqueue::{Device, Identity, Runner, VirtioDevice};

use super::ring::Backlog;

/// Holds the device while no thread uses it, and a copy of its answers for the rest of the time.
///
/// Its methods run under the register lock, so they never pass the backend to the device.
pub(super) struct Proxy<D, B> {
    runner: Option<Box<Runner<D, B>>>,
    offered: u64,
    can_reset_queues: bool,
    config: Vec<u8>,
    plain_config: Range<u64>,
    /// The queues that the device reported as resetting, and those with a reset that it has not
    /// seen yet.
    resetting: u64,
    /// Operations for the device, oldest first. No two have the same target, which bounds the list.
    deferred: Vec<Operation>,
    backlog: Backlog,
    wait: Option<Wait>,
}

/// Something that the driver has asked of the device.
#[derive(PartialEq, Eq)]
pub(super) enum Operation {
    Reset,
    ResetQueue(u16),
    Configure(u64, Vec<u8>),
}

/// What remains to be done for a register write that needs the device itself.
pub(super) enum Wait {
    /// The write has had no effect, and must be repeated when the device is back.
    Repeat,
    /// These bytes must be written to the device configuration.
    Configure(u64, Vec<u8>),
}

impl<D: Device<B>, B> Proxy<D, B> {
    pub(super) fn new(runner: Runner<D, B>, backlog: Backlog) -> Self {
        let mut proxy = Self {
            runner: None,
            offered: 0,
            can_reset_queues: false,
            config: vec![0; runner.device.identity().config_length.into()],
            plain_config: 0..0,
            resetting: 0,
            deferred: Vec::new(),
            backlog,
            wait: None,
        };
        proxy.copy_from(&runner);
        proxy.runner = Some(Box::new(runner));
        proxy
    }

    /// Returns whether no thread has borrowed the device.
    pub(super) fn is_idle(&self) -> bool {
        self.runner.is_some()
    }

    pub(super) fn take_device(&mut self) -> Option<Box<Runner<D, B>>> {
        let runner = self.runner.take()?;
        self.copy_from(&runner);
        Some(runner)
    }

    pub(super) fn put_device(&mut self, runner: Option<Box<Runner<D, B>>>) {
        self.runner = runner;
    }

    /// Updates the copy from the borrowed `device`, which must have seen all operations that were
    /// taken.
    pub(super) fn copy_from(&mut self, device: &Runner<D, B>) {
        self.offered = device.offered();
        self.can_reset_queues = device.can_reset_queues();
        device.read_config(0, &mut self.config);
        self.plain_config = device.plain_config();
        self.resetting = device.resetting_queues();
        for operation in std::mem::take(&mut self.deferred) {
            self.anticipate(&operation);
            self.deferred.push(operation);
        }
    }

    pub(super) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    pub(super) fn take_deferred(&mut self) -> Vec<Operation> {
        self.backlog.set(false);
        std::mem::take(&mut self.deferred)
    }

    pub(super) fn take_wait(&mut self) -> Option<Wait> {
        self.wait.take()
    }

    /// Returns the device, unless it is borrowed or has not seen all operations.
    fn current(&self) -> Option<&Runner<D, B>> {
        let runner = self.runner.as_ref().filter(|_| !self.has_deferred())?;
        Some(runner)
    }

    fn defer(&mut self, operation: Operation) {
        self.anticipate(&operation);
        (self.deferred).retain(|earlier| !operation.replaces(earlier));
        self.deferred.push(operation);
        self.backlog.set(true);
    }

    /// Changes the copy as `operation` will change the device.
    fn anticipate(&mut self, operation: &Operation) {
        match operation {
            // Which bytes are plain may depend on the negotiated features.
            Operation::Reset => (self.resetting, self.plain_config) = (u64::MAX, 0..0),
            Operation::ResetQueue(index) => self.resetting |= Identity::queue_bit(*index),
            Operation::Configure(offset, data) => {
                let offset = usize::try_from(*offset).unwrap_or(usize::MAX);
                for (byte, value) in self.config.iter_mut().skip(offset).zip(data) {
                    *byte = *value;
                }
            }
        }
    }
}

impl<D: Device<B>, B> VirtioDevice for Proxy<D, B> {
    fn offered(&self) -> u64 {
        self.current().map_or(self.offered, Runner::offered)
    }

    fn negotiate(&mut self, features: u64) -> bool {
        let Some(runner) = &mut self.runner else {
            self.wait = Some(Wait::Repeat);
            return false;
        };
        runner.negotiate(features)
    }

    fn read_config(&self, offset: u64, data: &mut [u8]) {
        if let Some(device) = self.current() {
            return device.read_config(offset, data);
        }
        data.fill(0);
        let offset = usize::try_from(offset).unwrap_or(usize::MAX);
        for (byte, value) in data.iter_mut().zip(self.config.iter().skip(offset)) {
            *byte = *value;
        }
    }

    fn write_config(&mut self, offset: u64, data: &[u8]) {
        let end = offset.saturating_add(data.len() as u64);
        let plain_end = self.plain_config.end.min(self.config.len() as u64);
        if !self.is_idle() && self.plain_config.start <= offset && end <= plain_end {
            self.defer(Operation::Configure(offset, data.to_vec()));
        } else {
            self.wait = Some(Wait::Configure(offset, data.to_vec()));
        }
    }

    fn reset(&mut self) {
        self.defer(Operation::Reset);
    }

    fn can_reset_queues(&self) -> bool {
        (self.current()).map_or(self.can_reset_queues, Runner::can_reset_queues)
    }

    fn reset_queue(&mut self, index: u16) {
        self.defer(Operation::ResetQueue(index));
    }

    fn resetting_queues(&self) -> u64 {
        self.current()
            .map_or(self.resetting, Runner::resetting_queues)
    }
}

impl Operation {
    pub(super) fn apply(self, device: &mut impl VirtioDevice) {
        match self {
            Self::Reset => device.reset(),
            Self::ResetQueue(index) => device.reset_queue(index),
            Self::Configure(offset, data) => device.write_config(offset, &data),
        }
    }

    /// Returns whether this operation makes an `earlier` one unnecessary.
    fn replaces(&self, earlier: &Self) -> bool {
        match (self, earlier) {
            (Self::Configure(offset, data), Self::Configure(earlier_offset, earlier_data)) => {
                (offset, data.len()) == (earlier_offset, earlier_data.len())
            }
            _ => self == earlier,
        }
    }
}
