//! A minimal guest driver that programs the IOMMU's tables, queue and registers.

pub(crate) mod registers;

use vtd::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
use vtd::{AccessKind, Capabilities, Event, Fault, Iova, Request, SourceId, Translation, Unit};

use registers::*;

pub(crate) const MEMORY_BYTES: usize = 16 << 20;
pub(crate) const ROOT: u64 = 0x1000;
pub(crate) const CONTEXTS: u64 = 0x2000;
pub(crate) const QUEUE: u64 = 0x3000;
pub(crate) const STATUS: u64 = 0x4000;
pub(crate) const INTERRUPT_TABLE: u64 = 0x5000;
/// Start address of the tables.
pub(crate) const TABLES: u64 = 0x10_0000;
pub(crate) const NIC: SourceId = SourceId::new(0, 2, 0);

pub(crate) struct Guest {
    pub(crate) unit: Unit,
    pub(crate) memory: GuestMemoryMmap,
    pub(crate) next_table: u64,
    /// Whether descriptors have 256 bits.
    pub(crate) has_wide_descriptors: bool,
}

impl Guest {
    pub(crate) fn new(capabilities: Capabilities) -> Self {
        Self {
            unit: Unit::new(capabilities),
            memory: GuestMemoryMmap::from_ranges(&[(GuestAddress(0), MEMORY_BYTES)]).unwrap(),
            next_table: TABLES,
            has_wide_descriptors: false,
        }
    }

    pub(crate) fn get(&mut self, register: u64) -> u32 {
        let mut data = [0; 4];
        self.unit.read(register, &mut data);
        u32::from_le_bytes(data)
    }

    pub(crate) fn get_u64(&mut self, register: u64) -> u64 {
        let mut data = [0; 8];
        self.unit.read(register, &mut data);
        u64::from_le_bytes(data)
    }

    pub(crate) fn set(&mut self, register: u64, value: u32) {
        self.unit
            .write(&self.memory, register, &value.to_le_bytes());
    }

    pub(crate) fn set_u64(&mut self, register: u64, value: u64) {
        self.unit
            .write(&self.memory, register, &value.to_le_bytes());
    }

    pub(crate) fn write_memory(&self, at: u64, value: u64) {
        self.memory.write_obj(value, GuestAddress(at)).unwrap();
    }

    pub(crate) fn read_memory(&self, at: u64) -> u64 {
        self.memory.read_obj(GuestAddress(at)).unwrap()
    }

    /// Allocates a zeroed page.
    pub(crate) fn table(&mut self) -> u64 {
        self.next_table += 0x1000;
        self.next_table - 0x1000
    }

    /// Sets a command bit in GCMD while preserving the current enable bits, as a driver would.
    pub(crate) fn command(&mut self, command: u32) {
        let status = self.get(GSTS) & (TE | QIE | IRE | CFI);
        self.set(GCMD, status | command);
    }

    pub(crate) fn clear_command(&mut self, command: u32) {
        let status = self.get(GSTS) & (TE | QIE | IRE | CFI);
        self.set(GCMD, status & !command);
    }

    /// Sets up a root table and a queue, and enables translation.
    pub(crate) fn enable(&mut self) {
        self.set_u64(RTADDR, ROOT);
        self.command(SRTP);
        self.enable_queue();
        self.command(TE);
    }

    pub(crate) fn enable_queue(&mut self) {
        self.set_u64(IQT, 0);
        self.set_u64(
            IQA,
            QUEUE | if self.has_wide_descriptors { IQA_DW } else { 0 },
        );
        self.command(QIE);
    }

    /// Writes the legacy-mode root and context entries for `source`. They select a page table with
    /// `levels` levels.
    pub(crate) fn context(
        &mut self,
        source: SourceId,
        domain: u16,
        kind: u64,
        table: u64,
        levels: u64,
    ) {
        let contexts = CONTEXTS + u64::from(source.bus()) * 0x10_0000;
        self.write_memory(ROOT + u64::from(source.bus()) * 16, contexts | 1);
        let at = contexts + u64::from(source.devfn()) * 16;
        self.write_memory(at, table | kind << 2 | 1);
        self.write_memory(at + 8, u64::from(domain) << 8 | (levels - 2));
    }

    /// Maps `iova` in the second-stage page table at `root`, which has `levels` levels. `entry` is
    /// written at level `leaf`.
    pub(crate) fn map(&mut self, root: u64, levels: u32, iova: u64, entry: u64, leaf: u32) {
        let mut table = root;
        for level in (leaf + 1..=levels).rev() {
            let at = table + (iova >> (3 + 9 * level) & 0x1ff) * 8;
            if self.read_memory(at) & 3 == 0 {
                let next = self.table();
                self.write_memory(at, next | 3);
            }
            table = self.read_memory(at) & !0xfff;
        }
        let at = table + (iova >> (3 + 9 * leaf) & 0x1ff) * 8;
        let large = if leaf > 1 { 1 << 7 } else { 0 };
        self.write_memory(at, if entry & 3 == 0 { entry } else { entry | large });
    }

    /// Returns the address of the level 2 entry for `iova`, creating intermediate tables as needed.
    pub(crate) fn walk_to_directory(&mut self, root: u64, iova: u64) -> u64 {
        let mut table = root;
        for level in [4, 3] {
            let at = table + (iova >> (3 + 9 * level) & 0x1ff) * 8;
            if self.read_memory(at) & 3 == 0 {
                let next = self.table();
                self.write_memory(at, next | 3);
            }
            table = self.read_memory(at) & !0xfff;
        }
        table + (iova >> 21 & 0x1ff) * 8
    }

    /// Adds descriptors to the queue and processes them.
    pub(crate) fn submit(&mut self, descriptors: &[[u64; 2]]) {
        let step = if self.has_wide_descriptors { 32 } else { 16 };
        let mut tail = self.get_u64(IQT);
        for [low, high] in descriptors {
            self.write_memory(QUEUE + tail, *low);
            self.write_memory(QUEUE + tail + 8, *high);
            if self.has_wide_descriptors {
                self.write_memory(QUEUE + tail + 16, 0);
                self.write_memory(QUEUE + tail + 24, 0);
            }
            tail = (tail + step) % 0x1000;
        }
        self.set_u64(IQT, tail);
    }

    /// Submits a wait descriptor; returns whether its status was written.
    pub(crate) fn wait(&mut self) -> bool {
        self.write_memory(STATUS, 0);
        self.submit(&[[5 | 1 << 5 | 0x1234 << 32, STATUS]]);
        self.read_memory(STATUS) == 0x1234
    }

    pub(crate) fn translate(
        &mut self,
        source: SourceId,
        iova: u64,
        kind: AccessKind,
    ) -> Result<Translation, Fault> {
        let request = Request::new(source, Iova(iova), kind);
        self.unit.translate(&self.memory, &request)
    }

    pub(crate) fn read(&mut self, iova: u64) -> Result<u64, u8> {
        let found = self.translate(NIC, iova, AccessKind::Read);
        found.map(|t| t.address).map_err(|f| f.reason.number())
    }

    pub(crate) fn write(&mut self, iova: u64) -> Result<u64, u8> {
        let found = self.translate(NIC, iova, AccessKind::Write);
        found.map(|t| t.address).map_err(|f| f.reason.number())
    }

    /// Saves and restores the unit, which clears its caches and counters.
    pub(crate) fn save_and_restore(&mut self) {
        self.unit = Unit::restore(*self.unit.capabilities(), &self.unit.state()).unwrap();
    }

    pub(crate) fn events(&mut self) -> Vec<Event> {
        std::iter::from_fn(|| self.unit.next_event()).collect()
    }
}

/// Creates a guest with translation enabled and the NIC in domain 1. Also returns the root of the
/// NIC's 4-level page table.
pub(crate) fn legacy() -> (Guest, u64) {
    let mut guest = Guest::new(Capabilities::legacy());
    let root = guest.table();
    guest.context(NIC, 1, 0, root, 4);
    guest.enable();
    (guest, root)
}
