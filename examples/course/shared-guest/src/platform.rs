//! The vCPUs' access to devices, which are in this process or in the other one.

use std::collections::VecDeque;

use anyhow::Error;
use machine::Board;
use machine::devices::Waiting;
use machine::x86_dbt::{Clock, InterruptSource, Mmio, PortIo};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::link::{Access, Link, Message};

/// The machine's time: nanoseconds of the host's clock, which is the same for all processes.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct HostClock {
    start: u64,
}

impl HostClock {
    pub(crate) fn start() -> Self {
        Self { start: monotonic() }
    }

    pub(crate) fn now(self) -> u64 {
        monotonic().saturating_sub(self.start)
    }
}

fn monotonic() -> u64 {
    let time = clock_gettime(ClockId::Monotonic);
    let part = |part: i64| u64::try_from(part).unwrap_or(0);
    part(time.tv_sec) * 1_000_000_000 + part(time.tv_nsec)
}

/// The devices of this process, as one of the vCPUs accesses them.
#[derive(Debug)]
pub(crate) struct LocalDevices<'a> {
    pub(crate) board: &'a mut Board,
    pub(crate) processor: usize,
    pub(crate) clock: HostClock,
}

impl LocalDevices<'_> {
    /// The devices, at the current time.
    fn board(&mut self) -> &mut Board {
        self.board.serve(self.processor, self.clock.now());
        self.board
    }

    /// Lets devices do the work that is due.
    pub(crate) fn bring_to_now(&mut self) {
        self.board();
    }

    /// An access by a vCPU of the other process; `None` if no device answers, or if the length is
    /// invalid.
    pub(crate) fn access(&mut self, access: Access) -> Option<u64> {
        let board = self.board();
        match access {
            Access::PortRead { port, length } => read(length, |data| board.port_read(port, data)),
            Access::PortWrite {
                port,
                length,
                value,
            } => write(length, value, |data| board.port_write(port, data)),
            Access::MemoryRead { gpa, length } => read(length, |data| board.mmio_read(gpa, data)),
            Access::MemoryWrite { gpa, length, value } => {
                write(length, value, |data| board.mmio_write(gpa, data))
            }
            Access::Acknowledge => board.acknowledge().map(u64::from),
            Access::TakeNmi => Some(board.take_nmi().into()),
            Access::TaskPriority => Some(board.task_priority().into()),
            Access::SetTaskPriority(class) => {
                board.set_task_priority(class & 15);
                Some(0)
            }
            Access::IsApicEnabled => Some(board.apic_enabled().into()),
            Access::MsrRead(index) => board.msr_read(index),
            Access::MsrWrite(index, value) => board.msr_write(index, value).then_some(0),
        }
    }
}

fn read(length: u8, read: impl FnOnce(&mut [u8])) -> Option<u64> {
    let mut bytes = [0; 8];
    read(
        bytes
            .get_mut(..length.into())
            .filter(|data| !data.is_empty())?,
    );
    Some(u64::from_le_bytes(bytes))
}

fn write(length: u8, value: u64, write: impl FnOnce(&[u8])) -> Option<u64> {
    let bytes = value.to_le_bytes();
    write(bytes.get(..length.into()).filter(|data| !data.is_empty())?);
    Some(0)
}

impl PortIo for LocalDevices<'_> {
    fn port_read(&mut self, port: u16, data: &mut [u8]) {
        self.board().port_read(port, data);
    }

    fn port_write(&mut self, port: u16, data: &[u8]) {
        self.board().port_write(port, data);
    }
}

impl Mmio for LocalDevices<'_> {
    fn mmio_read(&mut self, gpa: u64, data: &mut [u8]) {
        self.board().mmio_read(gpa, data);
    }

    fn mmio_write(&mut self, gpa: u64, data: &[u8]) {
        self.board().mmio_write(gpa, data);
    }

    fn take_written(&mut self) -> Option<(u64, u64)> {
        self.board.take_written()
    }
}

impl InterruptSource for LocalDevices<'_> {
    fn interrupt_pending(&mut self) -> bool {
        self.board().interrupt_pending()
    }

    fn acknowledge(&mut self) -> Option<u8> {
        self.board().acknowledge()
    }

    fn take_nmi(&mut self) -> bool {
        self.board().take_nmi()
    }

    fn task_priority(&mut self) -> u8 {
        self.board().task_priority()
    }

    fn set_task_priority(&mut self, class: u8) {
        self.board().set_task_priority(class);
    }

    fn apic_enabled(&mut self) -> bool {
        self.board().apic_enabled()
    }

    fn msr_read(&mut self, index: u32) -> Option<u64> {
        self.board().msr_read(index)
    }

    fn msr_write(&mut self, index: u32, value: u64) -> bool {
        self.board().msr_write(index, value)
    }
}

impl Clock for LocalDevices<'_> {
    fn set_retired(&mut self, _: u64) {}

    fn tsc(&mut self) -> u64 {
        self.clock.now()
    }

    fn deadline(&mut self) -> u64 {
        match self.board.outcome() {
            Some(_) => 0,
            None => u64::MAX,
        }
    }
}

/// The devices of the other process.
#[derive(Debug)]
pub(crate) struct RemoteDevices<'a> {
    pub(crate) link: &'a mut Link,
    pub(crate) processor: u8,
    pub(crate) clock: HostClock,
    /// The interrupts pending for this vCPU, as last reported.
    pub(crate) waiting: &'a mut Waiting,
    /// Messages that arrived while waiting for an answer; they are handled after this run.
    pub(crate) later: &'a mut VecDeque<Message>,
    pub(crate) accesses: u64,
    /// Why the devices can no longer be accessed.
    pub(crate) failure: Option<Error>,
}

impl RemoteDevices<'_> {
    fn ask(&mut self, access: Access) -> Option<u64> {
        if self.failure.is_some() {
            return None;
        }
        self.accesses += 1;
        let processor = self.processor;
        let sent = self.link.send(&Message::Ask { processor, access });
        match sent.and_then(|()| self.answer()) {
            Ok(value) => value,
            Err(error) => {
                self.failure = Some(error);
                None
            }
        }
    }

    fn answer(&mut self) -> anyhow::Result<Option<u64>> {
        loop {
            match self.link.wait()? {
                Message::Answer { value, waiting } => {
                    *self.waiting = waiting;
                    return Ok(value);
                }
                other => self.later.push_back(other),
            }
        }
    }

    fn read(&mut self, access: Access, data: &mut [u8]) {
        let value = self.ask(access).unwrap_or(u64::MAX).to_le_bytes();
        data.copy_from_slice(&value[..data.len()]);
    }
}

/// The length of an access, at most eight bytes, and the bytes.
fn packed(data: &[u8]) -> (u8, u64) {
    let mut bytes = [0; 8];
    bytes[..data.len()].copy_from_slice(data);
    (length(data), u64::from_le_bytes(bytes))
}

fn length(data: &[u8]) -> u8 {
    u8::try_from(data.len()).expect("eight at most")
}

impl PortIo for RemoteDevices<'_> {
    fn port_read(&mut self, port: u16, data: &mut [u8]) {
        let length = length(data);
        self.read(Access::PortRead { port, length }, data);
    }

    fn port_write(&mut self, port: u16, data: &[u8]) {
        let (length, value) = packed(data);
        self.ask(Access::PortWrite {
            port,
            length,
            value,
        });
    }
}

impl Mmio for RemoteDevices<'_> {
    fn mmio_read(&mut self, gpa: u64, data: &mut [u8]) {
        let length = length(data);
        self.read(Access::MemoryRead { gpa, length }, data);
    }

    fn mmio_write(&mut self, gpa: u64, data: &[u8]) {
        let (length, value) = packed(data);
        self.ask(Access::MemoryWrite { gpa, length, value });
    }
}

impl InterruptSource for RemoteDevices<'_> {
    fn interrupt_pending(&mut self) -> bool {
        self.waiting.maskable
    }

    fn acknowledge(&mut self) -> Option<u8> {
        let vector = self.ask(Access::Acknowledge)?;
        u8::try_from(vector).ok()
    }

    fn take_nmi(&mut self) -> bool {
        self.waiting.nmi && self.ask(Access::TakeNmi) == Some(1)
    }

    fn task_priority(&mut self) -> u8 {
        let class = self.ask(Access::TaskPriority).unwrap_or(0);
        u8::try_from(class).unwrap_or(0)
    }

    fn set_task_priority(&mut self, class: u8) {
        self.ask(Access::SetTaskPriority(class));
    }

    fn apic_enabled(&mut self) -> bool {
        self.ask(Access::IsApicEnabled) == Some(1)
    }

    fn msr_read(&mut self, index: u32) -> Option<u64> {
        self.ask(Access::MsrRead(index))
    }

    fn msr_write(&mut self, index: u32, value: u64) -> bool {
        self.ask(Access::MsrWrite(index, value)).is_some()
    }
}

impl Clock for RemoteDevices<'_> {
    fn set_retired(&mut self, _: u64) {}

    fn tsc(&mut self) -> u64 {
        self.clock.now()
    }

    fn deadline(&mut self) -> u64 {
        match self.failure {
            Some(_) => 0,
            None => u64::MAX,
        }
    }
}
