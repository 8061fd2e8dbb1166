//! A test fixture that runs a small guest on the shadow paging engine and records the engine's
//! output.

use guest_paging::model::shadow_world::{FRAMES, Memory, Mode, World};
use guest_paging::shadow::{
    Config, Flush, Guest, HostPage, MachineMap, Resolution, Shadow, ShadowEntry, ShadowSink,
    Switch, TableId,
};
use guest_paging::x86::{
    Access, AccessKind, Context, Pdptes, Privilege, Processor, Registers, Vendor,
};
use guest_paging::{Gpa, Gva, Hpa, Unbacked};

/// The host address of guest memory.
pub(crate) const HOST_BASE: u64 = 1 << 32;
/// The size of a large page. The guest's only large page is also mapped at this address.
pub(crate) const LARGE_PAGE: u64 = 0x20_0000;

pub(crate) fn config() -> Config {
    Config::new(FRAMES, 16)
}

pub(crate) struct TestMachineMap {
    pub(crate) read_only: u64,
}

impl MachineMap for TestMachineMap {
    fn block(&self, gpa: Gpa) -> Option<HostPage> {
        let page = gpa.0 & !0xfff;
        Some(HostPage {
            frame: Hpa(HOST_BASE + page),
            large: true,
            writable: page != self.read_only,
        })
    }
}

#[derive(Default)]
pub(crate) struct Recorder {
    pub(crate) entries: Vec<u64>,
    /// The length of `entries` at the time of each `load_root` call.
    pub(crate) loads: Vec<usize>,
    flushes: Vec<Flush>,
}

impl ShadowSink for Recorder {
    fn write_entry(&mut self, _: TableId, _: u32, entry: ShadowEntry) {
        self.entries.push(entry.bits());
    }

    fn load_root(&mut self, _: TableId, _: u16) {
        self.loads.push(self.entries.len());
    }

    fn flush(&mut self, scope: Flush) {
        self.flushes.push(scope);
    }
}

pub(crate) struct ShadowedGuest {
    pub(crate) shadow: Shadow<Recorder>,
    pub(crate) map: TestMachineMap,
    memory: Memory,
    pub(crate) context: Context,
}

/// 4-level paging with protection keys.
pub(crate) const LONG: Registers = Registers {
    cr0: 0x8001_0000,
    cr3: 0x1000,
    cr4: 1 << 22 | 1 << 5,
    efer: 0xc00,
    pkru: 0,
    pkrs: 0,
    pdptes: Pdptes::Memory,
};

pub(crate) fn context(registers: &Registers) -> Context {
    let processor = Processor {
        vendor: Vendor::Intel,
        maxphyaddr: 40,
        gib_pages: true,
        pse36: true,
    };
    Context::new(&processor, registers)
}

impl ShadowedGuest {
    /// Creates a guest with 4-level paging and protection keys. Its tables, at 0x1000 to 0x4000,
    /// identity-map the first 16 pages and the large page at [`LARGE_PAGE`].
    pub(crate) fn new(config: Config) -> Self {
        let mut vm = Self {
            shadow: Shadow::new(config, Recorder::default()),
            map: TestMachineMap {
                read_only: u64::MAX,
            },
            memory: World::new(config, Mode::FourLevel).memory,
            context: context(&LONG),
        };
        for table in 1..4 {
            vm.store(table << 12, (table + 1) << 12 | 0x27);
        }
        for page in 0..16 {
            vm.store(0x4000 + 8 * page, page << 12 | 0x67);
        }
        vm.store(0x3008, LARGE_PAGE | 0xe7);
        vm.switch(0x1000, 0, true);
        vm.flushes();
        vm
    }

    /// Creates a guest with 32-bit paging, large pages enabled, and a page directory at 0x5000.
    pub(crate) fn legacy() -> Self {
        let mut vm = Self::new(Config::new(FRAMES, 32));
        vm.context = context(&Registers {
            cr4: 1 << 4,
            efer: 0,
            ..LONG
        });
        vm.shadow.reset();
        vm.switch(0x5000, 0, true);
        vm
    }

    pub(crate) fn parts(&mut self) -> (&mut Shadow<Recorder>, Guest<'_, Memory, TestMachineMap>) {
        let guest = Guest {
            memory: &self.memory,
            map: &self.map,
            context: &self.context,
        };
        (&mut self.shadow, guest)
    }

    /// Writes an entry without telling the engine.
    pub(crate) fn store(&self, at: u64, entry: u64) {
        self.memory.store(Gpa(at), entry);
    }

    pub(crate) fn store_and_announce(&mut self, at: u64, entry: u64) {
        self.store(at, entry);
        let (shadow, guest) = self.parts();
        shadow.announce_write(guest, Gpa(at), 8);
        assert_eq!(shadow.check(guest), Ok(()));
    }

    pub(crate) fn switch(&mut self, cr3: u64, pcid: u16, flush: bool) -> Switch {
        self.context.set_cr3(cr3);
        let (shadow, guest) = self.parts();
        shadow.switch_root(guest, pcid, flush)
    }

    pub(crate) fn fault(&mut self, gva: u64, kind: AccessKind) -> Resolution<Unbacked> {
        let (shadow, guest) = self.parts();
        shadow.fault(guest, Gva(gva), Access::new(kind, Privilege::Supervisor))
    }

    pub(crate) fn fill(&mut self, gva: u64) {
        assert_eq!(self.fault(gva, AccessKind::Read), Resolution::Filled);
        let (shadow, guest) = self.parts();
        assert_eq!(shadow.check(guest), Ok(()));
        assert_eq!(shadow.check_address(guest, Gva(gva)), Ok(()));
    }

    pub(crate) fn host(&self, gva: u64) -> Option<u64> {
        self.shadow.lookup(Gva(gva)).map(|found| found.hpa.0)
    }

    pub(crate) fn flushes(&mut self) -> Vec<Flush> {
        std::mem::take(&mut self.shadow.sink_mut().flushes)
    }
}
