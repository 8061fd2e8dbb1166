//! Device assignment: a PCI function backed by another process or by host hardware. The board
//! provides its bus address, DMA translation and interrupt delivery.

mod capabilities;
mod device;
mod memory;
mod range;

use std::fmt;
use std::io;
use std::sync::Arc;

use pci_config::{BarKind, ConfigSpace, Header, InterruptPin, Msi, MsiMessage};
use vtd::shadow::{Mapping, MappingObserver, Shadow};
use vtd::{Iova, Scope, SourceId};

use crate::board::{
    BusMemory, Claims, Context, Device, PciFunction, Place, Remapping, Saved, Socket,
};
use crate::layout::{ASSIGNED_MEMORY, ASSIGNED_PORTS};
use crate::memory::Ram;
use crate::section::{Section, StateError};
use capabilities::{EmulatedMsix, MsixLayout};

pub use device::{AssignedDevice, CONFIGURATION, Signalling};
pub use memory::{DeviceMemory, NoMemory};
pub use range::DmaRange;
use range::ranges;

/// The configuration of an assigned device.
pub struct AssignedConfig {
    /// The device.
    pub device: Box<dyn AssignedDevice>,
    /// The guest memory available for DMA.
    pub ram: Ram,
}

impl fmt::Debug for AssignedConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AssignedConfig").finish_non_exhaustive()
    }
}

/// Why a device cannot be assigned.
#[derive(Debug, thiserror::Error)]
pub enum AssignError {
    /// The device does not respond.
    #[error("the device does not answer")]
    Gone(#[from] io::Error),
    /// The vendor ID is 0xffff, which means that no function is present.
    #[error("no device is present: the vendor ID is 0xffff")]
    Absent,
    /// A BAR is invalid.
    #[error("BAR {bar} has an invalid size of {size:#x} bytes")]
    Window {
        /// The BAR index.
        bar: usize,
        /// Size in bytes.
        size: u64,
        /// The validation error.
        #[source]
        source: pci_config::BarError,
    },
    /// The MSI or MSI-X capability is invalid, or the MSI-X table and PBA are in different BARs.
    #[error("the device's MSI or MSI-X capability is invalid or unsupported")]
    Messages,
}

/// The counters of an assigned device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AssignedCounts {
    /// Interrupts delivered, INTx and MSI together.
    pub interrupts: u64,
    /// DMA ranges mapped.
    pub maps: u64,
    /// DMA ranges unmapped.
    pub unmaps: u64,
}

pub(crate) struct Assigned {
    device: Box<dyn AssignedDevice>,
    ram: Ram,
    memory: Arc<BusMemory>,
    remapping: Option<Remapping>,
    shadow: Option<Shadow>,
    msi: Option<(Msi, u16)>,
    table: Option<EmulatedMsix>,
    irq_mode: Signalling,
    command: u16,
    level: bool,
    next_poll_ns: u64,
    counts: AssignedCounts,
    failure: Option<io::Error>,
}

impl Assigned {
    /// Creates the device and its PCI function, initialized as firmware would leave it.
    pub(crate) fn new(
        config: AssignedConfig,
        socket: &Socket,
    ) -> Result<(Self, Claims), AssignError> {
        let AssignedConfig { mut device, ram } = config;
        let memory = socket.memory(&ram);
        let mut bytes = [0; 256];
        for (number, word) in bytes.as_chunks_mut::<4>().0.iter_mut().enumerate() {
            device.read(CONFIGURATION, number as u64 * 4, word, &NoMemory)?;
        }
        let mut space = config_space_from_header(&bytes)?;
        for bar in 0..6 {
            add_bar(&mut space, &bytes, bar, device.window(bar))?;
        }
        assign_bars(&mut space);
        capabilities::add_vendor_capabilities(&mut space, &bytes);
        let msi = capabilities::add_msi(&mut space, &bytes)?;
        let table = match MsixLayout::find(&bytes)? {
            Some(place) => Some(EmulatedMsix::add(&mut space, place)?),
            None => None,
        };
        let source = SourceId(socket.place().requester_id());
        let mut assigned = Self {
            shadow: device
                .maps_memory()
                .then(|| Shadow::new(source, MAPPINGS_MAX)),
            device,
            ram,
            memory,
            remapping: socket.remapping().cloned(),
            msi,
            table,
            irq_mode: Signalling::Off,
            command: 0,
            level: false,
            next_poll_ns: 0,
            counts: AssignedCounts::default(),
            failure: None,
        };
        if assigned.shadow.is_some() && assigned.remapping.is_none() {
            assigned.map_all()?;
        }
        Ok((assigned, Claims::function(space)))
    }

    pub(crate) fn counts(&self) -> AssignedCounts {
        self.counts
    }

    pub(crate) fn failure(&self) -> Option<&io::Error> {
        self.failure.as_ref()
    }

    /// Reads from a BAR. A failed device reads as all ones.
    fn read_bar(&mut self, bar: usize, offset: u64, data: &mut [u8]) {
        if let Some(table) = &self.table
            && table.read(bar, offset, data)
        {
            return;
        }
        if !self.try_call(|device, memory| device.read(bar, offset, data, memory)) {
            data.fill(0xff);
        }
        self.rearm_intx();
    }

    fn write_bar(&mut self, bar: usize, offset: u64, data: &[u8]) {
        if let Some(table) = &mut self.table
            && table.write(bar, offset, data)
        {
            return;
        }
        self.try_call(|device, memory| device.write(bar, offset, data, memory));
        self.rearm_intx();
    }

    fn poll(&mut self, space: &mut ConfigSpace, send: &mut dyn FnMut(MsiMessage)) {
        let mut vectors = Vec::new();
        self.try_call(|device, memory| device.poll(&mut vectors, memory));
        for vector in vectors {
            self.raise(space, vector, send);
        }
    }

    fn map_all(&mut self) -> io::Result<()> {
        let everything = Mapping {
            address: 0,
            bytes: 1 << 52,
            read: true,
            write: true,
        };
        for range in ranges(&self.ram, 0, &everything) {
            self.device.map(&range)?;
            self.counts.maps += 1;
        }
        Ok(())
    }

    /// Forwards changes of the command register and interrupt mode to the device.
    fn sync_config(&mut self, space: &ConfigSpace) {
        let command = space.u16(COMMAND);
        if command != self.command {
            self.command = command;
            let bytes = command.to_le_bytes();
            self.try_call(|device, memory| {
                device.write(CONFIGURATION, COMMAND as u64, &bytes, memory)
            });
        }
        let irq_mode = self.interrupt_mode(space);
        if irq_mode != self.irq_mode {
            self.irq_mode = irq_mode;
            self.level = false;
            self.try_call(|device, _| device.set_signalling(irq_mode));
        }
    }

    fn interrupt_mode(&self, space: &ConfigSpace) -> Signalling {
        if let Some(table) = &self.table
            && table.is_enabled(space)
        {
            return Signalling::MsiX(table.vectors());
        }
        match self.msi {
            Some((msi, vectors)) if msi.is_enabled(space) => Signalling::Msi(vectors),
            _ if space.u16(COMMAND) & INTERRUPT_DISABLE == 0 => Signalling::Pin,
            _ => Signalling::Off,
        }
    }

    fn raise(&mut self, space: &mut ConfigSpace, vector: u16, send: &mut dyn FnMut(MsiMessage)) {
        self.counts.interrupts += 1;
        match (self.irq_mode, self.msi, &mut self.table) {
            (Signalling::Msi(_), Some((msi, _)), _) => {
                let vector = u8::try_from(vector).unwrap_or(u8::MAX);
                msi.raise(space, vector).map(send);
            }
            (Signalling::MsiX(_), _, Some(table)) => {
                table.raise(space, vector).map(send);
            }
            (Signalling::Pin, ..) => self.level = true,
            _ => {}
        }
    }

    /// Deasserts and unmasks INTx, and schedules an immediate poll. The board cannot know which BAR
    /// access acknowledged the interrupt; the device signals again if it is still pending.
    fn rearm_intx(&mut self) {
        self.next_poll_ns = 0;
        if std::mem::take(&mut self.level) {
            self.try_call(|device, _| device.unmask_pin());
        }
    }

    /// Runs `action` unless the device has failed. Returns whether it succeeded.
    fn try_call(
        &mut self,
        action: impl FnOnce(&mut dyn AssignedDevice, &dyn DeviceMemory) -> io::Result<()>,
    ) -> bool {
        if self.failure.is_some() {
            return false;
        }
        let memory = self
            .memory
            .with_bus_master_enable(self.command & BUS_MASTER != 0);
        self.failure = action(&mut *self.device, &memory).err();
        self.failure.is_none()
    }
}

impl Device for Assigned {
    fn name(&self) -> &'static str {
        "assigned device"
    }

    fn read(&mut self, at: Place, data: &mut [u8], _: &mut Context<'_>) {
        if let Place::Window { bar, offset } = at {
            self.read_bar(bar, offset, data);
        }
    }

    fn write(&mut self, at: Place, data: &[u8], _: &mut Context<'_>) {
        if let Place::Window { bar, offset } = at {
            self.write_bar(bar, offset, data);
        }
    }

    fn next_deadline(&self) -> Option<u64> {
        self.failure.is_none().then_some(self.next_poll_ns)
    }

    fn pci(&mut self) -> Option<&mut dyn PciFunction> {
        Some(self)
    }

    fn saved(&mut self) -> Option<&mut dyn Saved> {
        Some(self)
    }
}

impl PciFunction for Assigned {
    /// Delivers the interrupts signalled since the last poll.
    fn interrupt(&mut self, board: &mut Context<'_>, send: &mut dyn FnMut(MsiMessage)) -> bool {
        let now = board.now();
        let Some(space) = board.function() else {
            return false;
        };
        self.sync_config(space);
        if now >= self.next_poll_ns {
            self.next_poll_ns = now.saturating_add(POLL_INTERVAL_NS);
            self.poll(space, send);
        }
        if let Some((msi, _)) = self.msi {
            msi.next_unmasked(space).map(&mut *send);
        }
        if let Some(table) = &mut self.table {
            table.next_unmasked(space).map(&mut *send);
        }
        self.level
    }

    /// Synchronizes the device's DMA mappings with the IOMMU tables.
    fn mappings_changed(&mut self, scopes: &[Scope]) {
        let (Some(remapping), Some(shadow)) = (&self.remapping, &mut self.shadow) else {
            return;
        };
        for &scope in scopes {
            if self.failure.is_some() {
                return;
            }
            let mut copy = DmaMapper {
                device: &mut *self.device,
                ram: &self.ram,
                memory: &self.memory,
                counts: &mut self.counts,
                done: Ok(()),
            };
            // Ignore errors. If the tables cannot be shadowed, nothing is mapped and the guest sees
            // device errors.
            let _ = remapping.update_shadow(shadow, scope, &mut copy);
            self.failure = copy.done.err();
        }
    }
}

impl Saved for Assigned {
    fn save(&mut self) -> Result<Section, StateError> {
        Err(StateError::busy("its state is outside this process"))
    }

    fn restore(&mut self, _: &Section) -> Result<(), StateError> {
        Err(StateError::Unsupported)
    }
}

/// Applies shadowed IOMMU mappings to the device.
struct DmaMapper<'a> {
    device: &'a mut dyn AssignedDevice,
    ram: &'a Ram,
    memory: &'a BusMemory,
    counts: &'a mut AssignedCounts,
    done: io::Result<()>,
}

impl DmaMapper<'_> {
    /// Runs `action` unless an earlier one failed.
    fn try_call(&mut self, action: impl FnOnce(&mut dyn AssignedDevice) -> io::Result<()>) {
        if self.done.is_ok() {
            self.done = action(&mut *self.device);
        }
    }
}

impl MappingObserver for DmaMapper<'_> {
    fn map(&mut self, iova: Iova, mapping: Mapping) {
        for range in ranges(self.ram, iova.0, &mapping) {
            self.counts.maps += 1;
            self.try_call(|device| device.map(&range));
        }
    }

    fn unmap(&mut self, iova: Iova, mapping: Mapping) {
        for range in ranges(self.ram, iova.0, &mapping) {
            self.counts.unmaps += 1;
            self.try_call(|device| device.unmap(&range));
            // Log a writable range as written, because the device may have modified it without the
            // board noticing.
            if range.write {
                self.memory.log_write(range.address, range.size);
            }
        }
    }
}

/// Creates a configuration space from the device's PCI header in `bytes`. BARs and supported
/// capabilities are added separately.
fn config_space_from_header(bytes: &[u8; 256]) -> Result<ConfigSpace, AssignError> {
    let word = |at: usize| u16::from_le_bytes([bytes[at], bytes[at + 1]]);
    if word(0) == u16::MAX {
        return Err(AssignError::Absent);
    }
    let mut space = ConfigSpace::new(Header {
        vendor: word(0),
        device: word(2),
        revision: bytes[8],
        class: [bytes[11], bytes[10], bytes[9]],
        subsystem_vendor: word(0x2c),
        subsystem: word(0x2e),
        multi_function: false,
    });
    if bytes[INTERRUPT_PIN] != 0 {
        space.set_interrupt_pin(InterruptPin::A);
    }
    Ok(space)
}

fn add_bar(
    space: &mut ConfigSpace,
    bytes: &[u8; 256],
    bar: usize,
    size: u64,
) -> Result<(), AssignError> {
    if size == 0 {
        return Ok(());
    }
    let flags = bytes[0x10 + 4 * bar];
    let prefetchable = flags & 1 << 3 != 0;
    let kind = match (flags & 1, flags >> 1 & 3) {
        (1, _) => BarKind::Io,
        (_, 2) => BarKind::Memory64 { prefetchable },
        _ => BarKind::Memory32 { prefetchable },
    };
    space
        .add_bar(bar, kind, size)
        .map_err(|source| AssignError::Window { bar, size, source })
}

/// Assigns BAR addresses, as firmware would. BARs that do not fit are left to the guest.
fn assign_bars(space: &mut ConfigSpace) {
    let (mut memory, mut ports) = (ASSIGNED_MEMORY, ASSIGNED_PORTS);
    for index in 0..6 {
        let Some(bar) = space.bar(index) else {
            continue;
        };
        let room = match bar.kind {
            BarKind::Io => &mut ports,
            _ => &mut memory,
        };
        let at = room.start.next_multiple_of(bar.size);
        if at + bar.size <= room.end {
            room.start = at + bar.size;
            let register = BAR0 + 4 * u16::try_from(index).expect("six of them");
            space.write(register, &at.to_le_bytes()[..4]);
        }
    }
}

const COMMAND: usize = 4;
const BAR0: u16 = 0x10;
const INTERRUPT_PIN: usize = 0x3d;
const BUS_MASTER: u16 = 1 << 2;
const INTERRUPT_DISABLE: u16 = 1 << 10;
/// The polling interval.
const POLL_INTERVAL_NS: u64 = 100_000;
/// Maximum number of DMA mappings: 256 MiB in 4 KiB pages.
const MAPPINGS_MAX: usize = 1 << 16;
