//! A device's address ranges, and the context passed to its callbacks.

use pci_config::{ConfigSpace, PhysicalFunction};

use super::Outcome;
use super::functions::BoardFunction;

/// The ports, MMIO ranges and PCI function that a device occupies.
#[derive(Debug, Default)]
pub struct Claims {
    pub(super) ports: Vec<(u16, u16)>,
    pub(super) memory: Vec<(u64, u64)>,
    pub(super) function: Option<BoardFunction>,
}

impl Claims {
    /// Fixed port ranges, each as first port and count.
    #[must_use]
    pub fn ports(ranges: &[(u16, u16)]) -> Self {
        Self {
            ports: ranges.to_vec(),
            ..Self::default()
        }
    }

    /// A PCI function. Unassigned BARs get an address, which the guest may change. All functions
    /// share [`SLOT_MEMORY`](crate::layout::SLOT_MEMORY), which has 10 MiB. A BAR that does not fit
    /// stays at address 0 until the guest assigns it, as Linux does.
    #[must_use]
    pub fn function(space: ConfigSpace) -> Self {
        Self {
            function: Some(BoardFunction::Single(Box::new(space))),
            ..Self::default()
        }
    }

    /// An SR-IOV PF. Each of its VFs gets its own slot.
    #[must_use]
    pub fn physical_function(function: PhysicalFunction) -> Self {
        Self {
            function: Some(BoardFunction::Physical(Box::new(function))),
            ..Self::default()
        }
    }

    /// Adds fixed port ranges.
    #[must_use]
    pub fn and_ports(mut self, ranges: &[(u16, u16)]) -> Self {
        self.ports.extend(ranges);
        self
    }

    /// Adds a fixed MMIO range of `length` bytes.
    #[must_use]
    pub fn and_memory(mut self, start: u64, length: u64) -> Self {
        self.memory.push((start, length));
        self
    }
}

/// The target of a guest access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// A port.
    Port(u16),
    /// An address in memory that the device claimed.
    Memory(u64),
    /// A location within a BAR.
    Window {
        /// The BAR index.
        bar: usize,
        /// The byte offset within the BAR.
        offset: u64,
    },
}

impl Place {
    /// The port number, or `u16::MAX` for other targets.
    #[must_use]
    pub fn port(self) -> u16 {
        match self {
            Self::Port(port) => port,
            _ => u16::MAX,
        }
    }
}

/// The board services available during a device callback.
#[derive(Debug)]
pub struct Context<'a> {
    pub(super) now: u64,
    pub(super) function: Option<&'a mut ConfigSpace>,
    pub(super) output: &'a mut DeviceOutput,
}

/// Values that a device has set through its [`Context`].
#[derive(Debug, Default)]
pub(super) struct DeviceOutput {
    pub(super) outcome: Option<Outcome>,
    /// Latency of a port access.
    pub(super) access_ns: u64,
}

impl Context<'_> {
    /// Nanoseconds since the VM started.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.now
    }

    /// The device's own configuration space, if it is a PCI function.
    pub fn function(&mut self) -> Option<&mut ConfigSpace> {
        self.function.as_deref_mut()
    }

    /// Whether the guest has enabled bus mastering. The board does not enforce this bit, so a
    /// device must check it before it starts DMA. `pci_config` holds back its MSIs.
    #[must_use]
    pub fn is_bus_master(&self) -> bool {
        let function = self.function.as_ref();
        function.is_some_and(|function| function.is_bus_master())
    }

    /// Stops the VM.
    pub fn end(&mut self, outcome: Outcome) {
        self.output.outcome.get_or_insert(outcome);
    }

    /// The latency of this access in nanoseconds, if it is a port access.
    #[must_use]
    pub fn access_ns(&self) -> u64 {
        self.output.access_ns
    }

    /// Overrides the latency of this port access.
    pub fn set_access_ns(&mut self, ns: u64) {
        self.output.access_ns = ns;
    }
}
