//! Maps memory, and accesses it for the host.

use std::ops::{Range, RangeInclusive};

use x86_dbt::emulator::{AccessKind, DeviceAccess, Error, PAGE_SIZE, Protection};

use super::Active;
use super::hooks::Event;
use super::regions::{Device, Region};
use crate::registers::{CR0_PG, get, put};
use crate::status::{Result, Status, require};

/// What a new region contains.
#[derive(Clone, Copy)]
pub(crate) enum Backing {
    Zeros,
    /// The caller's memory, which is valid for as long as the region can be accessed.
    Host(*mut u8),
    Device(Device),
}

/// A part of an access that lies in one region.
struct Part {
    address: u64,
    /// The position in the caller's buffer.
    bytes: Range<usize>,
    /// The device, with the offset in its region.
    device: Option<(Device, u64)>,
}

/// Returns the protection that allows an access.
pub(crate) fn permission(kind: AccessKind) -> Protection {
    match kind {
        AccessKind::Read => Protection::READ,
        AccessKind::Write => Protection::WRITE,
        AccessKind::Fetch => Protection::EXECUTE,
    }
}

/// Returns the size of the first part of an access to a device. As in Unicorn, devices get aligned
/// parts of up to 4 bytes.
fn device_part_size(address: u64, size: usize) -> usize {
    1 << address.trailing_zeros().min(size.ilog2()).min(2)
}

impl Active<'_, '_> {
    pub(crate) fn map(
        &mut self,
        address: u64,
        size: u64,
        protection: Protection,
        backing: Backing,
    ) -> Result {
        let mut device = None;
        match backing {
            Backing::Zeros => self.emulator.map(address, size, protection),
            // SAFETY: by the invariant of `Backing::Host`.
            Backing::Host(memory) => unsafe {
                self.emulator
                    .map_host_memory(address, size, protection, memory)
            },
            Backing::Device(callbacks) => {
                device = Some(callbacks);
                self.emulator.map_mmio(address, size, protection)
            }
        }?;
        let region = Region {
            last: address + (size - 1),
            protection,
            device,
        };
        self.engine.regions.borrow_mut().insert(address, region);
        self.flush_translations();
        Ok(())
    }

    pub(crate) fn unmap(&mut self, address: u64, size: u64) -> Result {
        if size != 0 {
            let range = self.mapped_pages(address, size)?;
            self.emulator.unmap(address, size)?;
            self.engine.regions.borrow_mut().remove(&range);
            self.flush_translations();
        }
        Ok(())
    }

    pub(crate) fn protect(&mut self, address: u64, size: u64, protection: Protection) -> Result {
        if size != 0 {
            let range = self.mapped_pages(address, size)?;
            self.emulator.protect(address, size, protection)?;
            self.engine.regions.borrow_mut().protect(range, protection);
            self.flush_translations();
        }
        Ok(())
    }

    /// Returns whether page tables or TLB hooks translate addresses.
    pub(super) fn translates_addresses(&self) -> bool {
        self.engine.settings.has_virtual_tlb() || self.emulator.state().cr0 & CR0_PG != 0
    }

    /// Unicorn flushes its TLB when a region changes, so hosts edit their page tables with that.
    fn flush_translations(&mut self) {
        if self.translates_addresses() {
            self.emulator.flush_tlb();
        }
    }

    pub(crate) fn read(&mut self, address: u64, bytes: &mut [u8]) -> Result {
        let error = Status::ReadUnmapped;
        match self.emulator.read(address, bytes) {
            Err(Error::Mmio(_)) => {}
            result => return result.or(Err(error)),
        }
        let result = self.for_each_part(address, bytes.len(), |this, part| {
            let bytes = &mut bytes[part.bytes];
            let Some((device, offset)) = part.device else {
                return this.emulator.read(part.address, bytes).ok();
            };
            put(bytes, this.read_device(device, offset, bytes.len()));
            Some(())
        });
        result.ok_or(error)
    }

    pub(crate) fn write(&mut self, address: u64, bytes: &[u8]) -> Result {
        let error = Status::WriteUnmapped;
        match self.emulator.write(address, bytes) {
            Err(Error::Mmio(_)) => {}
            result => return result.or(Err(error)),
        }
        let result = self.for_each_part(address, bytes.len(), |this, part| {
            let bytes = &bytes[part.bytes];
            let Some((device, offset)) = part.device else {
                return this.emulator.write(part.address, bytes).ok();
            };
            this.write_device(device, offset, bytes.len(), get(bytes));
            Some(())
        });
        result.ok_or(error)
    }

    /// Performs the guest's access to a device.
    pub(super) fn access_device(&mut self, access: &mut DeviceAccess) {
        let (address, size) = (access.address, access.size);
        let is_write = access.kind == AccessKind::Write;
        let region = self.region(address);
        // The processor has no write-only pages, but such a device has no value to give.
        let is_refused = !is_write && region.is_some_and(|(_, it)| it.is_write_only_device());
        if is_refused {
            access.value = 0;
            let event = Event::of_fault(AccessKind::Read, true);
            if !self.on_fault(event, address, size as u32, 0) {
                self.engine.fail(Status::ReadProtected);
            }
            return;
        }
        // Most accesses consist of one part.
        if size == device_part_size(address, size)
            && let Some((first, region)) = region
            && let Some(device) = region.device
        {
            match is_write {
                true => self.write_device(device, address - first, size, access.value),
                false => access.value = self.read_device(device, address - first, size),
            }
            return;
        }
        let mut bytes = access.value.to_le_bytes();
        // These fail only if a callback unmaps the device between the parts of an access.
        _ = match is_write {
            true => self.write(address, &bytes[..size]),
            false => self.read(address, &mut bytes[..size]),
        };
        access.value = u64::from_le_bytes(bytes);
    }

    fn read_device(&mut self, device: Device, offset: u64, size: usize) -> u64 {
        device.read.map_or(0, |(read, data)| {
            self.lend(|uc| read(uc, offset, size as u32, data))
        })
    }

    fn write_device(&mut self, device: Device, offset: u64, size: usize, value: u64) {
        if let Some((write, data)) = device.write {
            self.lend(|uc| write(uc, offset, size as u32, value, data));
        }
    }

    /// Returns the physical address for an access, from the page tables or the TLB hooks.
    pub(crate) fn translate(&mut self, address: u64, kind: AccessKind) -> Option<u64> {
        if !self.engine.settings.has_virtual_tlb() {
            return self.emulator.physical_address(address, kind).ok();
        }
        let (page, protection) = self.on_tlb_miss(address, kind)?;
        protection
            .contains(permission(kind))
            .then_some(page + address % PAGE_SIZE)
    }

    /// Returns the physical address of each page of an access, with its position in the buffer.
    pub(crate) fn translate_range(
        &mut self,
        address: u64,
        size: usize,
        kind: AccessKind,
    ) -> Option<Vec<(u64, Range<usize>)>> {
        let (mut pages, mut start) = (Vec::new(), 0);
        while start < size {
            let linear = address.checked_add(start as u64)?;
            let end = size.min(start + (PAGE_SIZE - linear % PAGE_SIZE) as usize);
            pages.push((self.translate(linear, kind)?, start..end));
            start = end;
        }
        Some(pages)
    }

    #[inline]
    pub(super) fn region(&self, address: u64) -> Option<(u64, Region)> {
        self.engine.regions.borrow().find(address)
    }

    fn mapped_pages(&self, address: u64, size: u64) -> Result<RangeInclusive<u64>> {
        require((address | size).is_multiple_of(PAGE_SIZE), Status::Argument)?;
        self.engine
            .regions
            .borrow()
            .mapped(address, size)
            .ok_or(Status::NoMemory)
    }

    /// Splits an access by regions, and into the parts that devices get.
    fn for_each_part(
        &mut self,
        start: u64,
        size: usize,
        mut access: impl FnMut(&mut Self, Part) -> Option<()>,
    ) -> Option<()> {
        self.engine.regions.borrow().mapped(start, size as u64)?;
        let mut done = 0;
        while done < size {
            let (address, rest) = (start + done as u64, size - done);
            let (first, region) = self.region(address)?;
            let length = match region.device {
                Some(_) => device_part_size(address, rest),
                None => rest.min((region.last - address) as usize + 1),
            };
            let device = region.device.map(|it| (it, address - first));
            access(
                self,
                Part {
                    address,
                    bytes: done..done + length,
                    device,
                },
            )?;
            done += length;
        }
        Some(())
    }
}
