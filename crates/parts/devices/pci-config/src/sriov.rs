//! SR-IOV (Single Root I/O Virtualization 1.1, chapter 3): one physical function that provides many
//! virtual functions, each with its own requester id, so that each can be assigned to a guest.

use crate::Header;
use crate::bar::{Bar, BarError, BarKind};
use crate::bus::{Bdf, Function};
use crate::config_space::{ConfigSpace, ConfigSpaceState, InvalidState};
use crate::registers::{BAR_0, COMMAND, COMMAND_BUS_MASTER};

/// The virtual functions that a physical function provides.
#[derive(Clone, Debug)]
pub struct SriovConfig {
    /// Maximum number of virtual functions, 1 to 65,535.
    pub total: u16,
    /// Distance from the physical function's requester id to that of the first virtual function;
    /// not 0.
    pub first_offset: u16,
    /// Distance between the requester ids of consecutive virtual functions; not 0 if there is more
    /// than one.
    pub stride: u16,
    /// Device id of the virtual functions. Their vendor id is that of the physical function.
    pub device: u16,
    /// Base address registers of each virtual function. They can only be memory.
    pub bars: [Option<(BarKind, u64)>; 6],
    /// Initial configuration space of each virtual function, created by
    /// [`ConfigSpace::virtual_function`].
    pub template: ConfigSpace,
}

/// Why a physical function cannot be created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SriovError {
    /// There are no virtual functions, or two would have the same requester id.
    #[error(
        "invalid SR-IOV layout: {total} functions, the first at offset {first_offset}, then every {stride}"
    )]
    Layout {
        /// Number of virtual functions.
        total: u16,
        /// Requester ID offset of the first virtual function.
        first_offset: u16,
        /// Requester ID stride between virtual functions.
        stride: u16,
    },
    /// Virtual functions cannot have this base address register.
    #[error("window {index} of virtual functions")]
    Bar {
        /// The index of the rejected BAR.
        index: usize,
        /// Why the BAR was rejected. I/O ports are reported as [`BarError::Size`].
        #[source]
        source: BarError,
    },
}

/// A function with the SR-IOV capability, and its virtual functions while they are enabled.
#[derive(Clone, Debug)]
pub struct PhysicalFunction {
    space: ConfigSpace,
    /// Offset of the capability: 0x100 unless `space` had extended capabilities before.
    capability: usize,
    config: SriovConfig,
    /// Base address registers for all virtual functions together.
    windows: ConfigSpace,
    control: u16,
    number: u16,
    page_size: u32,
    enabled: Vec<ConfigSpace>,
}

/// Saved state; untrusted until [`PhysicalFunction::restore`] accepts it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct PhysicalFunctionState {
    /// Configuration space of the physical function.
    pub space: ConfigSpaceState,
    /// Base address registers of the virtual functions.
    pub windows: ConfigSpaceState,
    /// SR-IOV control register.
    pub control: u16,
    /// `NumVFs` register.
    pub number: u16,
    /// System page size register.
    pub page_size: u32,
    /// Configuration spaces of the enabled virtual functions.
    pub enabled: Vec<ConfigSpaceState>,
}

impl PhysicalFunction {
    /// Adds the capability to `space`, which should also have the capability of
    /// [`add_express`](crate::add_express). Add any other extended capabilities first.
    ///
    /// # Errors
    ///
    /// If the configuration of the virtual functions is invalid.
    ///
    /// # Panics
    ///
    /// If other extended capabilities leave no room for 64 bytes.
    pub fn new(mut space: ConfigSpace, config: SriovConfig) -> Result<Self, SriovError> {
        let SriovConfig {
            total,
            first_offset,
            stride,
            ..
        } = config;
        if total == 0 || first_offset == 0 || total > 1 && stride == 0 {
            return Err(SriovError::Layout {
                total,
                first_offset,
                stride,
            });
        }
        let windows = build_vf_bars(&config.bars, PAGE)?;
        let capability = match space.length() {
            CAPABILITY => CAPABILITY,
            _ => {
                let contents = [0; LENGTH - 4];
                let added = space.add_extended_capability(ID, VERSION, &contents, &contents);
                added.expect("64 bytes are free").into()
            }
        };
        Ok(Self {
            space,
            capability,
            windows,
            config,
            control: 0,
            number: 0,
            page_size: 1,
            enabled: Vec::new(),
        })
    }

    /// Configuration space of the physical function.
    #[must_use]
    pub fn space(&self) -> &ConfigSpace {
        &self.space
    }

    /// Like [`space`](Self::space), but mutable.
    pub fn space_mut(&mut self) -> &mut ConfigSpace {
        &mut self.space
    }

    /// Number of enabled virtual functions.
    #[must_use]
    pub fn enabled(&self) -> usize {
        self.enabled.len()
    }

    /// Configuration space of virtual function `number` (starting at 0) if it is enabled.
    #[must_use]
    pub fn virtual_function(&self, number: usize) -> Option<&ConfigSpace> {
        self.enabled.get(number)
    }

    /// Like [`virtual_function`](Self::virtual_function), but mutable.
    pub fn virtual_function_mut(&mut self, number: usize) -> Option<&mut ConfigSpace> {
        self.enabled.get_mut(number)
    }

    /// Base address register `index` of virtual function `number`. The ranges of the virtual
    /// functions are consecutive (3.3.14).
    #[must_use]
    pub fn virtual_bar(&self, number: usize, index: usize) -> Option<Bar> {
        self.enabled.get(number)?;
        let all = self.windows.bar(index)?;
        let offset = all.size.checked_mul(u64::try_from(number).ok()?)?;
        Some(Bar {
            address: all.address.checked_add(offset)?,
            enabled: self.control & MEMORY_ENABLE != 0,
            ..all
        })
    }

    /// Address of virtual function `number` if the physical function is at `own`. `None` after the
    /// last requester id (3.3.9, 3.3.10: routing ids do not wrap).
    #[must_use]
    pub fn place(&self, own: Bdf, number: usize) -> Option<Bdf> {
        let number = u16::try_from(number).ok()?;
        let offset = self.config.stride.checked_mul(number)?;
        let offset = offset.checked_add(self.config.first_offset)?;
        let id = own.requester_id().checked_add(offset)?;
        Some(Bdf::from_requester_id(id))
    }

    /// Number of the virtual function at `wanted` if the physical function is at `own`; `None` if
    /// there is none.
    #[must_use]
    pub fn number_at(&self, own: Bdf, wanted: Bdf) -> Option<usize> {
        let offset = wanted.requester_id().checked_sub(own.requester_id())?;
        let beyond = offset.checked_sub(self.config.first_offset)?;
        let number = match self.config.stride {
            0 => (beyond == 0).then_some(0)?,
            stride => beyond.is_multiple_of(stride).then_some(beyond / stride)?,
        };
        let number = usize::from(number);
        (number < self.enabled.len()).then_some(number)
    }

    /// A copy of all state that can change.
    #[must_use]
    pub fn state(&self) -> PhysicalFunctionState {
        PhysicalFunctionState {
            space: self.space.state(),
            windows: self.windows.state(),
            control: self.control,
            number: self.number,
            page_size: self.page_size,
            enabled: self.enabled.iter().map(ConfigSpace::state).collect(),
        }
    }

    /// Restores a saved state.
    ///
    /// # Errors
    ///
    /// If this function cannot have that state. Nothing is restored then. The error contains the
    /// offset of the register.
    pub fn restore(&mut self, state: &PhysicalFunctionState) -> Result<(), InvalidState> {
        let check = |right, register: usize| {
            let offset = self.capability + register;
            if right {
                Ok(())
            } else {
                Err(InvalidState { offset })
            }
        };
        check(state.control & !CONTROL_WRITABLE == 0, CONTROL)?;
        check(state.number <= self.config.total, NUMBER)?;
        check(is_page_size(state.page_size), PAGE_SIZE)?;
        let expected = if state.control & ENABLE != 0 {
            usize::from(state.number)
        } else {
            0
        };
        check(state.enabled.len() == expected, CONTROL)?;
        let mut restored = self.clone();
        restored.space.restore(&state.space)?;
        restored.page_size = state.page_size;
        restored.lay_out_vf_bars();
        restored.windows.restore(&state.windows)?;
        (restored.control, restored.number) = (state.control, state.number);
        restored.enabled = vec![self.config.template.clone(); expected];
        for (space, state) in restored.enabled.iter_mut().zip(&state.enabled) {
            space.restore(state)?;
        }
        *self = restored;
        Ok(())
    }

    /// The capability's bytes.
    fn registers(&self) -> [u8; LENGTH] {
        let mut bytes = [0; LENGTH];
        let mut put = |at: usize, value: u32| {
            bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
        };
        let pair = |low: u16, high: u16| u32::from(high) << 16 | u32::from(low);
        let header = match self.space.length() {
            CAPABILITY => u32::from(VERSION) << 16 | u32::from(ID),
            _ => self.space.u32(self.capability),
        };
        put(0, header);
        put(CONTROL, self.control.into());
        put(INITIAL, pair(self.config.total, self.config.total));
        put(NUMBER, self.number.into());
        put(OFFSETS, pair(self.config.first_offset, self.config.stride));
        put(DEVICE - 2, pair(0, self.config.device));
        put(PAGE_SIZES, SUPPORTED);
        put(PAGE_SIZE, self.page_size);
        for index in 0..6 {
            put(WINDOWS + 4 * index, self.windows.u32(BAR_0 + 4 * index));
        }
        bytes
    }

    /// Applies a write to the capability, given all its bytes after the write, register by
    /// register.
    fn write_registers(&mut self, bytes: &[u8; LENGTH]) {
        let word = |at: usize| {
            u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
        };
        let half = |at: usize| u16::from_le_bytes([bytes[at], bytes[at + 1]]);
        let (number, page_size) = (half(NUMBER), word(PAGE_SIZE));
        // Neither register can be changed while virtual functions are enabled (3.3.7, 3.3.13).
        if self.control & ENABLE == 0 {
            if number <= self.config.total {
                self.number = number;
            }
            if is_page_size(page_size) && page_size != self.page_size {
                self.page_size = page_size;
                self.lay_out_vf_bars();
            }
        }
        for index in 0..6 {
            let at = u16::try_from(BAR_0 + 4 * index).expect("six registers");
            let value = word(WINDOWS + 4 * index);
            self.windows.write(at, &value.to_le_bytes());
        }
        self.set_control(half(CONTROL) & CONTROL_WRITABLE);
    }

    fn set_control(&mut self, control: u16) {
        let was = std::mem::replace(&mut self.control, control) & ENABLE;
        match (was, control & ENABLE) {
            (0, ENABLE) => {
                self.enabled = vec![self.config.template.clone(); usize::from(self.number)];
            }
            (ENABLE, 0) => self.enabled.clear(),
            _ => {}
        }
    }

    /// Resetting a physical function disables its virtual functions (2.2.3).
    fn reset_registers(&mut self) {
        (self.control, self.number, self.page_size) = (0, 0, 1);
        self.enabled.clear();
        self.lay_out_vf_bars();
    }

    /// Lays out the VF BARs for the current system page size. Each range is at least one page, and
    /// loses its address when the page size changes.
    fn lay_out_vf_bars(&mut self) {
        let page = u64::from(self.page_size) * PAGE;
        self.windows =
            build_vf_bars(&self.config.bars, page).expect("a page is a size for a window");
    }
}

impl Function for PhysicalFunction {
    fn read_config(&mut self, offset: u16, data: &mut [u8]) {
        read_or_zeros(&mut self.space, offset, data);
        let registers = self.registers();
        for (at, byte) in (usize::from(offset)..).zip(data) {
            let at = at.checked_sub(self.capability);
            if let Some(register) = at.and_then(|at| registers.get(at)) {
                *byte = *register;
            }
        }
    }

    fn write_config(&mut self, offset: u16, data: &[u8]) {
        let start = usize::from(offset);
        if start < self.space.length() {
            let resets = self.space.resets();
            self.space.write(offset, data);
            if self.space.resets() != resets {
                self.reset_registers();
            }
        }
        let mut registers = self.registers();
        let mut hit = false;
        for (at, &byte) in (start..).zip(data) {
            let at = at.checked_sub(self.capability);
            if let Some(register) = at.and_then(|at| registers.get_mut(at)) {
                *register = byte;
                hit = true;
            }
        }
        if hit {
            self.write_registers(&registers);
        }
    }

    fn read_virtual(&mut self, own: Bdf, wanted: Bdf, offset: u16, data: &mut [u8]) -> bool {
        let Some(number) = self.number_at(own, wanted) else {
            return false;
        };
        read_or_zeros(&mut self.enabled[number], offset, data);
        true
    }

    fn write_virtual(&mut self, own: Bdf, wanted: Bdf, offset: u16, data: &[u8]) -> bool {
        let Some(number) = self.number_at(own, wanted) else {
            return false;
        };
        self.enabled[number].write(offset, data);
        true
    }
}

/// Reads configuration space, which is zero after the last extended capability (PCI Express Base
/// 5.0, 7.6.2).
fn read_or_zeros(space: &mut ConfigSpace, offset: u16, data: &mut [u8]) {
    let length = data.len();
    let own = length.min(space.length().saturating_sub(offset.into()));
    if own > 0 {
        space.read(offset, &mut data[..own]);
    }
    data[own..].fill(0);
}

/// Creates the base address registers in a separate configuration space. Each range is at least one
/// page.
fn build_vf_bars(bars: &[Option<(BarKind, u64)>; 6], page: u64) -> Result<ConfigSpace, SriovError> {
    let mut space = ConfigSpace::new(Header::default());
    for (index, bar) in bars.iter().enumerate() {
        let &Some((kind, size)) = bar else { continue };
        let failed = |source| SriovError::Bar { index, source };
        if kind == BarKind::Io || !size.is_power_of_two() {
            return Err(failed(BarError::Size { size }));
        }
        let size = size.max(page);
        space.add_bar(index, kind, size).map_err(failed)?;
    }
    Ok(space)
}

/// Returns whether exactly one of the supported page sizes is selected.
fn is_page_size(bit: u32) -> bool {
    bit.is_power_of_two() && bit & SUPPORTED != 0
}

impl ConfigSpace {
    /// Creates the configuration space of a virtual function (3.4.1): the vendor and device ids
    /// read as all ones, it has no base address registers and no interrupt pin, and only the bus
    /// master bit is writable. Revision, class and subsystem are those of the physical function.
    #[must_use]
    pub fn virtual_function(header: Header) -> Self {
        let mut space = Self::new(Header {
            vendor: 0xffff,
            device: 0xffff,
            multi_function: false,
            ..header
        });
        space.allow_only(COMMAND, COMMAND_BUS_MASTER);
        space
    }
}

/// Offset of the capability: the first extended capability must be at this offset.
const CAPABILITY: usize = 0x100;
const LENGTH: usize = 0x40;
const ID: u16 = 0x0010;
const VERSION: u8 = 1;
// Offsets in the capability, figure 3-1.
const CONTROL: usize = 0x08;
const INITIAL: usize = 0x0c;
const NUMBER: usize = 0x10;
const OFFSETS: usize = 0x14;
const DEVICE: usize = 0x1a;
const PAGE_SIZES: usize = 0x1c;
const PAGE_SIZE: usize = 0x20;
const WINDOWS: usize = 0x24;
// 3.3.3, control.
const ENABLE: u16 = 1 << 0;
const MEMORY_ENABLE: u16 = 1 << 3;
const CONTROL_WRITABLE: u16 = ENABLE | MEMORY_ENABLE;
/// 4 KiB, 8 KiB, 64 KiB, 256 KiB, 1 MiB and 4 MiB: the page sizes that every device must support
/// (3.3.12).
const SUPPORTED: u32 = 0x553;
const PAGE: u64 = 4096;

#[cfg(test)]
mod tests;
