//! The address space that a debugger sees.

mod error;
mod layout;
mod mappings;
mod tables;

use alloc::vec::Vec;
use core::marker::PhantomData;
use core::ops::{Range, RangeBounds};

pub use error::AddressError;
pub use mappings::Mappings;

use crate::{Gpa, Gva, PhysicalMemory, Rights, WritableMemory, arm, x86};
use layout::{Half, Layout, Walk};
use tables::{EntryKind, Tables};

/// The addresses of a stopped guest, as a debugger sees them.
///
/// It checks only that entries are present. Permissions, reserved bits and access flags refuse
/// nothing, and no flag is ever set. To check an access as a processor does, use
/// [`walk`](crate::walk) or [`probe`](crate::probe).
///
/// Any register values are accepted. If they describe no tables, the addresses that need those
/// tables fail with [`AddressError::Registers`]. Creating a space reads no memory and caches
/// nothing, so create one for each stop of the guest.
///
/// `A` is the type of its addresses. A second stage has [`Gpa`], and is itself a
/// [`PhysicalMemory`], on which the space of a nested guest is built.
#[derive(Clone, Copy, Debug)]
pub struct AddressSpace<M, A = Gva> {
    memory: M,
    layout: Layout,
    addresses: PhantomData<A>,
}

/// An address, and the page that maps it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Mapping<A = Gva> {
    /// The address that was translated. In a listing, it is the first address of the page.
    pub address: A,
    /// The physical address that it translates to.
    pub gpa: Gpa,
    /// The size of the page in bytes. While paging is off, all memory is one page.
    pub page_size: u64,
    /// What the entries of all levels grant together.
    pub rights: Rights,
    /// The entry that maps the page, unchanged, with its memory type and its flags. It is 0 while
    /// paging is off.
    pub leaf: u64,
}

impl<M: PhysicalMemory> AddressSpace<M, Gva> {
    /// Returns the virtual addresses of an x86 processor, in any paging mode.
    pub fn x86(memory: M, registers: &x86::ControlRegisters) -> Self {
        Self::new(memory, Layout::x86(registers))
    }

    /// Returns both halves of the virtual addresses of an arm64 processor. Where TCR enables tags,
    /// the top byte of an address is ignored.
    pub fn arm64(memory: M, registers: &arm::Registers) -> Self {
        Self::new(memory, Layout::arm64(registers))
    }
}

impl<M: PhysicalMemory> AddressSpace<M, Gpa> {
    /// Returns the physical addresses of a guest that runs on Intel's EPT.
    pub fn ept(memory: M, eptp: u64) -> Self {
        Self::new(memory, Layout::ept(eptp))
    }

    /// Returns the physical addresses of a guest that runs on AMD's nested paging. `host` has the
    /// hypervisor's registers, with `nCR3` in place of CR3.
    pub fn npt(memory: M, host: &x86::ControlRegisters) -> Self {
        Self::new(memory, Layout::npt(host))
    }

    /// Returns the physical addresses of a guest that runs on Arm's stage 2.
    pub fn arm64_stage_2(memory: M, registers: &arm::Stage2Registers) -> Self {
        Self::new(memory, Layout::arm64_stage_2(registers))
    }
}

impl<M: PhysicalMemory, A: Copy + From<u64> + Into<u64>> AddressSpace<M, A> {
    fn new(memory: M, layout: Layout) -> Self {
        Self {
            memory,
            layout,
            addresses: PhantomData,
        }
    }

    /// Translates `address`.
    ///
    /// # Errors
    ///
    /// Fails if the address is not mapped, or if one of its tables cannot be read.
    #[inline]
    pub fn translate(&self, address: A) -> Result<Mapping<A>, AddressError<M::Error>> {
        let address = address.into();
        let Some(half) = self.layout.half(address) else {
            return Err(AddressError::NonCanonical { address });
        };
        match half.walk {
            Walk::Tables(ref tables) => tables.specialized(
                #[inline(always)]
                |tables| self.walk(tables, address),
            ),
            Walk::Identity => Ok(identity(half, address)),
            Walk::Disabled => Err(AddressError::Disabled { address }),
            Walk::Invalid(source) => Err(AddressError::Registers { address, source }),
        }
    }

    /// Fills `bytes` from `address` on, across any number of pages.
    ///
    /// # Errors
    ///
    /// Fails at the first 4 KiB that cannot be translated or read. The bytes before
    /// [`AddressError::address`] have then been read.
    pub fn read(&self, address: A, bytes: &mut [u8]) -> Result<(), AddressError<M::Error>> {
        let mut done = 0;
        while done < bytes.len() {
            let part = self.part(address, done..bytes.len())?;
            part.transfer(|at, range| self.memory.read_physical(at, &mut bytes[range]))?;
            done = part.bytes.end;
        }
        Ok(())
    }

    /// Stores `bytes` from `address` on, also in read-only pages, as a breakpoint needs. It sets no
    /// dirty flag in the guest's tables, and a page that processes share changes for all of them.
    ///
    /// # Errors
    ///
    /// Fails without writing if any page cannot be translated. If the memory refuses a write, the
    /// bytes before [`AddressError::address`] have been written.
    pub fn write(&self, address: A, bytes: &[u8]) -> Result<(), AddressError<M::Error>>
    where
        M: WritableMemory,
    {
        let mut parts = Vec::new();
        let mut done = 0;
        while done < bytes.len() {
            let part = self.part(address, done..bytes.len())?;
            done = part.bytes.end;
            parts.push(part);
        }
        for part in parts {
            part.transfer(|at, range| self.memory.write_physical(at, &bytes[range]))?;
        }
        Ok(())
    }

    /// Lists the pages that overlap `range`, in ascending order. Pass `..` for all of them. A range
    /// may start at a tagged pointer. The listed addresses have no tags.
    ///
    /// A table that cannot be read yields an error, and the listing continues after it.
    ///
    /// A table that several entries reference is listed for each of them, so four tables can yield
    /// 2^36 pages. For a guest that you do not trust, use [`Mappings::distinct`].
    pub fn mappings(&self, range: impl RangeBounds<A>) -> Mappings<'_, M, A> {
        Mappings::new(self, &range)
    }

    #[inline(always)]
    fn walk(&self, tables: &Tables, address: u64) -> Result<Mapping<A>, AddressError<M::Error>> {
        let geometry = &tables.geometry;
        let mut table = geometry.root;
        let mut level = geometry.levels;
        let mut restrictions = 0;
        loop {
            let entry = self.entry(tables, table, geometry.index(address, level));
            let entry = entry.map_err(|source| AddressError::Table {
                address,
                level,
                table,
                source,
            })?;
            match tables.kind(level, entry) {
                EntryKind::Absent => {
                    return Err(AddressError::NotMapped {
                        address,
                        level,
                        entry,
                    });
                }
                EntryKind::Leaf => return Ok(mapping(tables, level, address, restrictions, entry)),
                EntryKind::Table => {
                    restrictions |= tables.restrictions(level, entry);
                    table = tables.table(entry);
                    level -= 1;
                }
            }
        }
    }

    #[inline(always)]
    fn entry(&self, tables: &Tables, table: Gpa, index: u64) -> Result<u64, M::Error> {
        let mut entry = [0; 8];
        if tables.has_32_bit_entries() {
            self.memory
                .read_physical(Gpa(table.0 + 4 * index), &mut entry[..4])?;
        } else {
            self.memory
                .read_physical(Gpa(table.0 + 8 * index), &mut entry)?;
        }
        Ok(u64::from_le_bytes(entry))
    }

    /// Translates the first of the `remaining` bytes of a buffer at `start`, and returns those that
    /// lie in the same page.
    #[inline]
    fn part(&self, start: A, remaining: Range<usize>) -> Result<Part, AddressError<M::Error>> {
        let address = start.into().wrapping_add(remaining.start as u64);
        let page = self.translate(address.into())?;
        let room = page.page_size - (page.gpa.0 & (page.page_size - 1));
        let len = remaining.len().min(room.try_into().unwrap_or(usize::MAX));
        Ok(Part {
            address,
            gpa: page.gpa,
            bytes: remaining.start..remaining.start + len,
        })
    }
}

impl<M: PhysicalMemory> PhysicalMemory for AddressSpace<M, Gpa> {
    type Error = AddressError<M::Error>;

    fn read_physical(&self, at: Gpa, bytes: &mut [u8]) -> Result<(), Self::Error> {
        self.read(at, bytes)
    }
}

impl<M: WritableMemory> WritableMemory for AddressSpace<M, Gpa> {
    fn write_physical(&self, at: Gpa, bytes: &[u8]) -> Result<(), Self::Error> {
        self.write(at, bytes)
    }
}

/// The bytes of a buffer that lie in one page.
struct Part {
    address: u64,
    gpa: Gpa,
    bytes: Range<usize>,
}

impl Part {
    /// Calls `access` with a physical address and the bytes of the buffer that lie there.
    #[inline(always)]
    fn transfer<E>(
        &self,
        mut access: impl FnMut(Gpa, Range<usize>) -> Result<(), E>,
    ) -> Result<(), AddressError<E>> {
        match access(self.gpa, self.bytes.clone()) {
            Ok(()) => Ok(()),
            Err(source) => self.find_failed_frame(source, &mut access),
        }
    }

    /// A dump or a memory map can have a hole inside a large page, so this repeats the access for
    /// one frame at a time.
    #[cold]
    fn find_failed_frame<E>(
        &self,
        source: E,
        access: &mut dyn FnMut(Gpa, Range<usize>) -> Result<(), E>,
    ) -> Result<(), AddressError<E>> {
        const FRAME: usize = 4096;
        let error_at = |offset: usize, source| AddressError::Page {
            address: self.address.wrapping_add(offset as u64),
            gpa: Gpa(self.gpa.0 + offset as u64),
            source,
        };
        let len = self.bytes.len();
        let mut start = 0;
        let mut end = FRAME - usize::try_from(self.gpa.0 % FRAME as u64).unwrap_or(0);
        if len <= end {
            return Err(error_at(0, source));
        }
        while start < len {
            let bytes = self.bytes.start + start..self.bytes.start + end.min(len);
            let accessed = access(Gpa(self.gpa.0 + start as u64), bytes);
            accessed.map_err(|source| error_at(start, source))?;
            start = end;
            end += FRAME;
        }
        Ok(())
    }
}

#[inline(always)]
fn mapping<A: From<u64>>(
    tables: &Tables,
    level: u8,
    address: u64,
    restrictions: u64,
    leaf: u64,
) -> Mapping<A> {
    let page_size = 1 << tables.geometry.shift(level);
    Mapping {
        address: address.into(),
        gpa: Gpa(tables.page_address(level).of(leaf) | address & (page_size - 1)),
        page_size,
        rights: tables.rights(restrictions, leaf),
        leaf,
    }
}

/// Returns the mapping of `address` while paging is off.
fn identity<A: From<u64>>(half: &Half, address: u64) -> Mapping<A> {
    Mapping {
        address: address.into(),
        gpa: Gpa(address & half.last),
        page_size: half.last + 1,
        rights: Rights::all(),
        leaf: 0,
    }
}
