//! The device table, used for dispatch, timers, interrupts, snapshots and exit statistics.

use std::any::Any;
use std::ops::Range;

use pci_config::{Bar, BarKind, Bdf, ConfigSpace, MsiMessage};
use vm_device::bus::{PioAddress, PioBus, PioRange};

use super::device::Device;
use super::functions::Functions;
use super::saved::SavedSlot;
use super::slot::{Claims, Context, DeviceOutput, Place};
use super::slot_device::SlotDeviceAdapter;
use super::{DeviceKind, Exits, PlugError};
use crate::layout::{SLOT_MEMORY, SLOT_PORTS};

#[derive(Default)]
pub(super) struct Slots {
    all: Vec<Slot>,
    ports: PioBus<usize>,
    /// Fixed MMIO ranges and currently enabled BARs.
    windows: Vec<Window>,
    /// The next free addresses for unassigned BARs.
    free_memory: u64,
    free_ports: u64,
}

pub(super) struct Slot {
    device: Box<dyn Device>,
    /// Values that the device has set since it was last polled.
    pub(super) output: DeviceOutput,
    /// The last saved or restored state, if the device has not been touched since.
    cached_state: Option<SavedSlot>,
    /// The PCI address and INTA# line.
    pub(super) function: Option<(Bdf, u8)>,
    /// The address of the PF, for all functions of an SR-IOV NIC.
    pub(super) adapter: Option<Bdf>,
    /// The category in [`Board::exits`](super::Board::exits).
    pub(super) kind: Option<DeviceKind>,
    pub(super) exits: Exits,
    /// The device's asserted IRQ lines and next deadline, as of the last time that it was polled.
    lines: u32,
    deadline: u64,
}

struct Window {
    start: u64,
    end: u64,
    ports: bool,
    slot: usize,
    /// The BAR index; `None` for a fixed MMIO range.
    bar: Option<usize>,
}

impl Slots {
    /// Puts a device into the next slot and registers its ranges. Changes nothing on error.
    pub(super) fn insert(
        &mut self,
        device: Box<dyn Device>,
        claims: &Claims,
        function: Option<(Bdf, u8)>,
        kind: Option<DeviceKind>,
    ) -> Result<usize, PlugError> {
        let slot = self.all.len();
        let memory = self.checked_mmio_ranges(&*device, claims, slot)?;
        for (done, &(first, count)) in claims.ports.iter().enumerate() {
            if let Err(error) = self.claim_ports(&*device, (first, count), slot) {
                // Release the ranges registered so far.
                for &(first, _) in &claims.ports[..done] {
                    self.ports.deregister(PioAddress(first));
                }
                return Err(error);
            }
        }
        self.windows.extend(memory);
        self.all.push(Slot {
            device,
            output: DeviceOutput::default(),
            cached_state: None,
            function,
            adapter: None,
            kind,
            exits: Exits::default(),
            lines: 0,
            deadline: u64::MAX,
        });
        Ok(slot)
    }

    fn claim_ports(
        &mut self,
        device: &dyn Device,
        (first, count): (u16, u16),
        slot: usize,
    ) -> Result<(), PlugError> {
        let named = || device.name().to_owned();
        let range = PioRange::new(PioAddress(first), count);
        let range = range.map_err(|_| PlugError::PortRange {
            device: named(),
            first,
            count,
        })?;
        let claimed = self.ports.register(range, slot);
        claimed.map_err(|_| PlugError::Ports {
            device: named(),
            first,
            last: first + (count - 1),
        })
    }

    /// Frees the port range that starts at `first`.
    pub(super) fn release_ports(&mut self, first: u16) {
        self.ports.deregister(PioAddress(first));
    }

    /// Returns the claimed MMIO ranges, after checking them for overlaps.
    fn checked_mmio_ranges(
        &self,
        device: &dyn Device,
        claims: &Claims,
        slot: usize,
    ) -> Result<Vec<Window>, PlugError> {
        let mut new: Vec<Window> = Vec::new();
        for &(start, length) in &claims.memory {
            let Some(end) = start.checked_add(length).filter(|_| length > 0) else {
                let device = device.name().to_owned();
                return Err(PlugError::MemoryRange {
                    device,
                    start,
                    length,
                });
            };
            let mut claimed = self.windows.iter().chain(&new);
            let is_taken = claimed.any(|other| {
                !other.ports && other.bar.is_none() && start < other.end && other.start < end
            });
            if is_taken {
                return Err(PlugError::Memory {
                    device: device.name().to_owned(),
                    start,
                    length,
                });
            }
            new.push(Window {
                start,
                end,
                ports: false,
                slot,
                bar: None,
            });
        }
        Ok(new)
    }

    /// Assigns BAR addresses, as firmware would. BARs that do not fit are left to the guest.
    pub(super) fn assign_bars(&mut self, space: &mut ConfigSpace) {
        self.free_memory = self.free_memory.max(SLOT_MEMORY.start);
        self.free_ports = self.free_ports.max(SLOT_PORTS.start);
        for index in 0..6 {
            let Some(bar) = space.bar(index).filter(|bar| bar.address == 0) else {
                continue;
            };
            let is_io = bar.kind == BarKind::Io;
            let (next, end) = match is_io {
                true => (self.free_ports, SLOT_PORTS.end),
                false => (self.free_memory, SLOT_MEMORY.end),
            };
            let first = next.next_multiple_of(bar.size);
            let candidates = std::iter::successors(Some(first), |at| at.checked_add(bar.size));
            let free = candidates
                .take_while(|at| at.saturating_add(bar.size) <= end)
                .find(|&at| !self.is_claimed(at..at + bar.size, is_io));
            if let Some(at) = free {
                match is_io {
                    true => self.free_ports = at + bar.size,
                    false => self.free_memory = at + bar.size,
                }
                let register = BAR0 + 4 * u16::try_from(index).expect("six of them");
                space.write(register, &at.to_le_bytes()[..4]);
            }
        }
    }

    /// Whether a device has a fixed claim on one of these ports or memory addresses.
    fn is_claimed(&self, range: Range<u64>, is_io: bool) -> bool {
        if is_io {
            let mut ports = range.filter_map(|port| u16::try_from(port).ok());
            return ports.any(|port| self.ports.device(PioAddress(port)).is_some());
        }
        let mut fixed = self.windows.iter().filter(|window| window.bar.is_none());
        fixed.any(|window| window.start < range.end && range.start < window.end)
    }

    /// The BARs that have an address, whether or not the guest has enabled them.
    pub(super) fn assigned_bars(&self, bus: &Functions) -> Vec<Bar> {
        let bars = self
            .slot_bdfs()
            .into_iter()
            .flat_map(|(_, place)| bus.bars(place));
        bars.map(|(_, bar)| bar)
            .filter(|bar| bar.address != 0)
            .collect()
    }

    /// Rebuilds the dispatch table from the current BAR values.
    pub(super) fn refresh_bars(&mut self, bus: &Functions) {
        self.windows.retain(|window| window.bar.is_none());
        for (slot, place) in self.slot_bdfs() {
            let enabled = bus.bars(place).filter(|(_, bar)| bar.enabled);
            self.windows.extend(enabled.map(|(index, bar)| Window {
                start: bar.address,
                end: bar.address.saturating_add(bar.size),
                ports: bar.kind == BarKind::Io,
                slot,
                bar: Some(index),
            }));
        }
    }

    fn slot_bdfs(&self) -> Vec<(usize, Bdf)> {
        let functions = self.all.iter().enumerate();
        functions
            .filter_map(|(slot, device)| Some((slot, device.function?.0)))
            .collect()
    }

    /// The slot that handles `port`.
    pub(super) fn find_by_port(&self, port: u16) -> Option<(usize, Place)> {
        if let Some((_, &slot)) = self.ports.device(PioAddress(port)) {
            return Some((slot, Place::Port(port)));
        }
        self.find_by_window(port.into(), true)
    }

    /// The slot that handles an MMIO address.
    pub(super) fn find_by_mmio_address(&self, address: u64) -> Option<(usize, Place)> {
        self.find_by_window(address, false)
    }

    fn find_by_window(&self, address: u64, ports: bool) -> Option<(usize, Place)> {
        let mut windows = self.windows.iter();
        let window = windows.find(|w| w.ports == ports && (w.start..w.end).contains(&address))?;
        let place = match window.bar {
            Some(bar) => Place::Window {
                bar,
                offset: address - window.start,
            },
            None => Place::Memory(address),
        };
        Some((window.slot, place))
    }

    /// The slot of the PCI function at `place`.
    pub(super) fn find_by_bdf(&self, place: Bdf) -> Option<usize> {
        let mut all = self.all.iter();
        all.position(|slot| slot.function.is_some_and(|(own, _)| own == place))
    }

    /// Marks the last added device as `function` of the SR-IOV NIC whose PF is at `adapter`.
    pub(super) fn set_last_sriov_function(&mut self, function: (Bdf, u8), adapter: Bdf) {
        if let Some(slot) = self.all.last_mut() {
            (slot.function, slot.adapter) = (Some(function), Some(adapter));
        }
    }

    /// Refreshes the deadlines of all functions on the same SR-IOV NIC as slot `index`, which may
    /// have sent them frames.
    pub(super) fn refresh_sibling_deadlines(&mut self, index: usize) {
        let Some(adapter) = self.all[index].adapter else {
            return;
        };
        let beside = self.all.iter_mut();
        for slot in beside.filter(|slot| slot.adapter == Some(adapter)) {
            slot.deadline = slot.device.next_deadline().unwrap_or(u64::MAX);
        }
    }

    pub(super) fn slot(&mut self, index: usize) -> &mut Slot {
        &mut self.all[index]
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Slot> {
        self.all.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Slot> {
        self.all.iter_mut()
    }

    /// The first device of a type.
    pub(super) fn device<T: Any>(&self) -> Option<&T> {
        self.all.iter().find_map(Slot::as_type)
    }

    pub(super) fn devices<T: Any>(&self) -> impl Iterator<Item = &T> {
        self.all.iter().filter_map(Slot::as_type)
    }

    /// The first device of type `T`, mutably, with its slot index.
    pub(super) fn device_mut<T: Any>(&mut self) -> Option<(usize, &mut T)> {
        self.device_where_mut(|_| true)
    }

    /// The first device of type `T` for which `is_wanted` holds, and its slot.
    pub(super) fn device_where_mut<T: Any>(
        &mut self,
        is_wanted: impl Fn(&T) -> bool,
    ) -> Option<(usize, &mut T)> {
        let mut all = self.all.iter_mut().enumerate();
        let (index, slot) = all.find(|(_, slot)| slot.as_type().is_some_and(&is_wanted))?;
        Some((index, slot.as_type_mut()?))
    }

    /// The IRQ lines asserted by any device.
    pub(super) fn lines(&self) -> u32 {
        self.all.iter().fold(0, |lines, slot| lines | slot.lines)
    }

    /// The earliest device deadline; `u64::MAX` for none.
    pub(super) fn deadline(&self) -> u64 {
        let deadlines = self.all.iter().map(|slot| slot.deadline);
        deadlines.min().unwrap_or(u64::MAX)
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }
}

impl Slot {
    pub(super) fn device(&self) -> &dyn Device {
        &*self.device
    }

    /// Downcasts the device, even if it is wrapped as a [`SlotDevice`](super::SlotDevice).
    fn as_type<T: Any>(&self) -> Option<&T> {
        let device = self.device() as &dyn Any;
        let inner = || Some(&device.downcast_ref::<SlotDeviceAdapter<T>>()?.0);
        device.downcast_ref().or_else(inner)
    }

    fn as_type_mut<T: Any>(&mut self) -> Option<&mut T> {
        let device = self.device_mut() as &mut dyn Any;
        if device.is::<T>() {
            return device.downcast_mut();
        }
        Some(&mut device.downcast_mut::<SlotDeviceAdapter<T>>()?.0)
    }

    /// Mutable access to the device. Drops the cached state.
    pub(super) fn device_mut(&mut self) -> &mut dyn Device {
        self.cached_state = None;
        &mut *self.device
    }

    /// The hash of the device's host files.
    pub(super) fn contents_hash(&mut self) -> Option<u64> {
        self.device.host()?.contents()
    }

    /// Caches `state` if the device is self-contained.
    pub(super) fn cache_state(&mut self, state: &SavedSlot) {
        let device = self.device.saved();
        let is_self_contained = device.is_some_and(|device| device.is_self_contained());
        self.cached_state = is_self_contained.then(|| state.clone());
    }

    /// Whether the device is known to still be in `state`.
    pub(super) fn matches_cached_state(&self, state: &SavedSlot) -> bool {
        self.cached_state.as_ref() == Some(state)
    }

    /// Whether the device's deadline has expired at `now`.
    pub(super) fn is_due(&self, now: u64) -> bool {
        self.deadline <= now
    }

    /// Advances the device's timers to `now`.
    pub(super) fn advance(&mut self, now: u64, bus: &mut Functions) {
        let (device, mut context) = self.with_context(now, bus);
        device.advance(&mut context);
    }

    /// Notifies a restored device of the current time.
    pub(super) fn resume(&mut self, now: u64, bus: &mut Functions) {
        let (device, mut context) = self.with_context(now, bus);
        if let Some(host) = device.host() {
            host.resume(&mut context);
        }
    }

    /// Collects the device's IRQ levels, MSIs and next deadline.
    pub(super) fn poll(
        &mut self,
        now: u64,
        bus: &mut Functions,
        send: &mut dyn FnMut(Bdf, MsiMessage),
    ) {
        let place = self.function;
        self.lines = self.device.lines();
        let (device, mut context) = self.with_context(now, bus);
        let level = device.pci().is_some_and(|function| {
            function.interrupt(&mut context, &mut |message| {
                if let Some((source, _)) = place {
                    send(source, message);
                }
            })
        });
        if let (Some((_, line)), Some(space)) = (place, context.function()) {
            space.set_interrupt_status(level);
            let intx = space.intx();
            self.lines |= u32::from(intx) << line;
        }
        self.deadline = self.device.next_deadline().unwrap_or(u64::MAX);
    }

    /// Borrows the device together with its callback context.
    pub(super) fn with_context<'a>(
        &'a mut self,
        now: u64,
        bus: &'a mut Functions,
    ) -> (&'a mut dyn Device, Context<'a>) {
        let function = self.function.and_then(|(place, _)| bus.space_mut(place));
        self.cached_state = None;
        let context = Context {
            now,
            function,
            output: &mut self.output,
        };
        (&mut *self.device, context)
    }
}

const BAR0: u16 = 0x10;
