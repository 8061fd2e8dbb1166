//! A model of a guest, a host and a processor, for testing a shadow paging engine. A sequence of
//! numbers selects the model's actions.
//!
//! The processor's TLB drops an entry only when it is told to. Every access that the TLB permits
//! must match the result of a page walk at some time since the guest's last flush. The guest uses
//! 4-level, PAE or 32-bit paging.

use std::cell::RefCell;

use crate::shadow::{
    Cause, Config, Flush, Guest, HostPage, Lookup, MachineMap, Resolution, Shadow, ShadowEntry,
    ShadowSink, TableId, Trace, Violation,
};
use crate::x86::{
    self, Access, AccessKind, Attributes, Context, PagingMode, Pdptes, Privilege, Processor,
    Registers, Translation, Vendor,
};
use crate::{Exchange, Gpa, Gva, Hpa, TableMemory, Unbacked};
use rustc_hash::{FxBuildHasher, FxHashMap};

/// Number of guest frames; the last 512 may be one large page.
pub const FRAMES: u32 = 1024;
/// Number of frames at the start that contain tables.
const TABLE_FRAMES: u64 = 12;
/// The number of frames that are backed by memory. The contents of the other frames are never used.
const KEPT_FRAMES: u64 = 24;

/// A source of the numbers that select the model's actions. `None` ends the run.
pub type Numbers<'n> = dyn FnMut() -> Option<u64> + 'n;

/// The first frames of guest memory.
#[derive(Debug)]
pub struct Memory(RefCell<Vec<u64>>);

impl Memory {
    fn load(&self, at: Gpa) -> Result<u64, Unbacked> {
        let words = self.0.borrow();
        let word = usize::try_from(at.0 / 8).map_err(|_| Unbacked)?;
        words.get(word).copied().ok_or(Unbacked)
    }

    fn store_u32(&self, at: Gpa, value: u32) {
        let shift = (at.0 & 4) * 8;
        let others = self.load(at).unwrap_or(0) & !(0xffff_ffff << shift);
        self.store(at, others | u64::from(value) << shift);
    }

    /// Writes a word, unless its frame has no memory.
    pub fn store(&self, at: Gpa, value: u64) {
        let word = usize::try_from(at.0 / 8).unwrap();
        if let Some(word) = self.0.borrow_mut().get_mut(word) {
            *word = value;
        }
    }
}

impl TableMemory for Memory {
    type Error = Unbacked;

    fn load_u32(&self, at: Gpa) -> Result<u32, Unbacked> {
        let word = self.load(at)?;
        let half = if at.0 & 4 == 0 { word } else { word >> 32 };
        Ok(u32::try_from(half & 0xffff_ffff).unwrap())
    }

    fn load_u64(&self, at: Gpa) -> Result<u64, Unbacked> {
        self.load(at)
    }

    fn compare_exchange_u32(&self, at: Gpa, current: u32, new: u32) -> Exchange<u32, Unbacked> {
        let found = self.load_u32(at)?;
        if found != current {
            return Ok(Err(found));
        }
        self.store_u32(at, new);
        Ok(Ok(found))
    }

    fn compare_exchange_u64(&self, at: Gpa, current: u64, new: u64) -> Exchange<u64, Unbacked> {
        let found = self.load(at)?;
        if found != current {
            return Ok(Err(found));
        }
        self.store(at, new);
        Ok(Ok(found))
    }
}

/// The mapping of guest frames to host frames. Frame n is at `moved[n]`. The upper half is
/// contiguous until one of its frames is moved.
#[derive(Debug)]
pub struct Machine {
    moved: Vec<Option<u64>>,
    large: bool,
    read_only: u64,
}

impl MachineMap for Machine {
    fn block(&self, gpa: Gpa) -> Option<HostPage> {
        let gfn = gpa.0 >> 12;
        let frame = (*self.moved.get(usize::try_from(gfn).ok()?)?)?;
        Some(HostPage {
            frame: Hpa(frame << 12),
            large: self.large && gfn >= 512,
            writable: gfn != self.read_only,
        })
    }
}

/// A processor's TLB. It caches the translations that were read from the shadow page tables, keyed
/// by root and page.
#[derive(Debug)]
pub struct Tlb {
    root: u16,
    cached: FxHashMap<(u16, u64), Lookup>,
    /// The processor's registers, with the PDPTEs that it read when the root was loaded.
    context: Context,
    /// The present entries, as reported to the sink.
    entries: FxHashMap<(TableId, u32), ShadowEntry>,
}

impl Tlb {
    fn new(mode: Mode) -> Self {
        let mode = if mode == Mode::Legacy {
            Mode::Pae
        } else {
            mode
        };
        Self {
            root: 0,
            cached: FxHashMap::default(),
            context: Context::new(&PROCESSOR, &mode.registers()),
            // Preallocate enough that the map never grows, so that only the engine's allocations
            // are counted.
            entries: FxHashMap::with_capacity_and_hasher(1 << 13, FxBuildHasher),
        }
    }

    /// Walks the shadow tables that were reported to the sink, as the hardware would.
    fn walk(&self, gva: u64) -> Option<Lookup> {
        let read = Access::new(AccessKind::Read, Privilege::Supervisor);
        let found = x86::probe(self, &self.context, Gva(gva), read, &mut ()).ok()?;
        Some(Lookup {
            hpa: Hpa(found.gpa.0),
            size: found.size.offset_mask() + 1,
            writable: (found.attributes).contains(Attributes::WRITE | Attributes::DIRTY),
            user: found.attributes.contains(Attributes::USER),
            executable: found.attributes.contains(Attributes::EXECUTE),
            key: found.key,
        })
    }
}

/// Lets the walker read the shadow tables. Table n occupies page n, and the walker never has to
/// write to it.
impl TableMemory for Tlb {
    type Error = Unbacked;

    fn load_u32(&self, _: Gpa) -> Result<u32, Unbacked> {
        Err(Unbacked)
    }

    fn load_u64(&self, at: Gpa) -> Result<u64, Unbacked> {
        let word = u32::try_from(at.0 / 8).map_err(|_| Unbacked)?;
        let entry = self.entries.get(&(TableId(word / 512), word % 512));
        Ok(entry.map_or(0, |entry| entry.bits()))
    }

    fn compare_exchange_u32(&self, _: Gpa, _: u32, _: u32) -> Exchange<u32, Unbacked> {
        Err(Unbacked)
    }

    fn compare_exchange_u64(&self, _: Gpa, _: u64, _: u64) -> Exchange<u64, Unbacked> {
        Err(Unbacked)
    }
}

impl ShadowSink for Tlb {
    fn write_entry(&mut self, table: TableId, index: u32, entry: ShadowEntry) {
        if entry.is_present() {
            self.entries.insert((table, index), entry);
        } else {
            self.entries.remove(&(table, index));
        }
    }

    fn load_root(&mut self, root: TableId, tag: u16) {
        let cr3 = u64::from(root.0) << 12;
        self.context.set_cr3(cr3);
        if self.context.mode() == PagingMode::Pae {
            let pdptes = x86::load_pdptes(self, &PROCESSOR, cr3).expect("MOV to CR3 raises #GP");
            self.context.set_pdptes(Pdptes::Latched(pdptes));
        }
        self.root = tag;
    }

    fn flush(&mut self, scope: Flush) {
        match scope {
            Flush::All => self.cached.clear(),
            Flush::Root(tag) => self.cached.retain(|&(root, _), _| root != tag),
            Flush::Range { base, size } => self
                .cached
                .retain(|&(_, gva), _| gva.wrapping_sub(base.0) >= size),
        }
    }
}

/// The guest's paging mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// 4-level paging.
    FourLevel,
    /// PAE paging.
    Pae,
    /// 32-bit paging.
    Legacy,
}

impl Mode {
    /// All modes.
    pub const ALL: [Self; 3] = [Self::FourLevel, Self::Pae, Self::Legacy];

    fn registers(self) -> Registers {
        let (cr4, efer) = match self {
            Self::FourLevel => (1 << 5 | 1 << 17, 1 << 10 | 1 << 11),
            Self::Pae => (1 << 5, 1 << 11),
            Self::Legacy => (1 << 4, 0),
        };
        Registers {
            cr0: 1 << 31 | 1 << 16,
            cr3: 0x1000,
            cr4,
            efer,
            pdptes: Pdptes::Latched([0; 4]),
            ..Registers::default()
        }
    }

    /// Returns the CR3 value of `process`, which is 0 to 5. In PAE paging, all roots are in one
    /// frame. In 4-level paging there are two roots, each with three PCIDs.
    fn cr3(self, process: u64) -> u64 {
        match self {
            Self::FourLevel => (1 + process % 2) << 12,
            Self::Pae => 0x1000 + process * 0x20,
            Self::Legacy => [1, 2, 6, 7, 8, 9][usize::try_from(process).unwrap()] << 12,
        }
    }

    fn pcid(self, process: u64) -> u16 {
        match self {
            Self::FourLevel => u16::try_from(process / 2).unwrap(),
            Self::Pae | Self::Legacy => 0,
        }
    }

    /// Returns the virtual address of the third page directory entry, which maps the same pages as
    /// the first entry.
    fn alias_base_address(self) -> u64 {
        match self {
            Self::FourLevel | Self::Pae => 0x40_0000,
            Self::Legacy => 0x80_0000,
        }
    }

    /// Returns the virtual pages whose translations are checked even if the guest does not access
    /// them.
    fn kept_pages(self) -> impl Iterator<Item = u64> {
        let page = |number: u64| number << 12;
        let again =
            (0..KEPT_FRAMES / 2).map(move |number| self.alias_base_address() + page(number));
        (0..KEPT_FRAMES).map(page).chain(again)
    }
}

const PROCESSOR: Processor = Processor {
    vendor: Vendor::Intel,
    maxphyaddr: 40,
    gib_pages: true,
    pse36: true,
};

/// The complete model: guest memory, host mapping, processor and shadow paging engine.
#[derive(Debug)]
pub struct World {
    mode: Mode,
    /// Guest memory.
    pub memory: Memory,
    /// The mapping of guest frames to host frames.
    pub machine: Machine,
    /// The guest's paging registers.
    pub context: Context,
    /// The engine under test.
    pub shadow: Shadow<Tlb>,
    /// For each page, every translation that a walk has produced since the guest last flushed the
    /// page.
    history: FxHashMap<u64, Vec<Translation>>,
    /// The events so far.
    pub events: EventCounts,
}

/// The events of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct EventCounts {
    /// Shadow entries filled.
    pub filled: u32,
    /// Page faults injected into the guest.
    pub faults: u32,
    /// Emulated accesses.
    pub emulated: u32,
    /// Writes that caused no exit.
    pub silent_writes: u32,
    /// Translations that were outdated but still allowed.
    pub stale: u32,
    /// Translations through large pages.
    pub large: u32,
}

impl World {
    /// Creates a guest with valid initial page tables.
    pub fn new(config: Config, mode: Mode) -> Self {
        let memory = Memory(RefCell::new(vec![
            0;
            usize::try_from(KEPT_FRAMES * 512)
                .unwrap()
        ]));
        let machine = Machine {
            moved: (0..u64::from(FRAMES))
                .map(|gfn| Some(initial_host_frame(gfn)))
                .collect(),
            large: true,
            read_only: 20,
        };
        let mut world = Self {
            mode,
            memory,
            machine,
            context: Context::new(&PROCESSOR, &mode.registers()),
            shadow: Shadow::new(config, Tlb::new(mode)),
            history: FxHashMap::default(),
            events: EventCounts::default(),
        };
        world.build_initial_tables();
        world.switch(0, true);
        world
    }

    /// Builds the initial page tables, in which all processes share the tables below their roots.
    /// The first 24 pages are identity-mapped. A large page follows at 2 MiB (4 MiB in 32-bit
    /// paging), and then an alias of the first pages.
    fn build_initial_tables(&mut self) {
        let roots = (0..6).map(|process| Gpa(self.mode.cr3(process)));
        match self.mode {
            Mode::FourLevel => {
                roots.for_each(|root| self.memory.store(root, 0x3007));
                self.memory.store(Gpa(0x3000), 0x4007);
            }
            Mode::Pae => roots.for_each(|root| self.memory.store(root, 0x4001)),
            Mode::Legacy => {
                // In 32-bit paging, the second directory entry maps the large page at 4 MiB.
                roots.for_each(|root| {
                    self.memory.store(root, 0x87_0000_5007);
                    self.memory.store(Gpa(root.0 + 8), 0x5007);
                });
                for pair in 0..KEPT_FRAMES / 2 {
                    let entry = |frame: u64| frame << 12 | 0x67;
                    let both = entry(2 * pair) | entry(2 * pair + 1) << 32;
                    self.memory.store(Gpa(0x5000 + 8 * pair), both);
                }
                return;
            }
        }
        self.memory.store(Gpa(0x4000), 0x5007);
        self.memory.store(Gpa(0x4008), 0x20_0087);
        self.memory.store(Gpa(0x4010), 0x5007);
        for frame in 0..KEPT_FRAMES {
            self.memory
                .store(Gpa(0x5000 + 8 * frame), frame << 12 | 0x67);
        }
    }

    fn guest(&self) -> Guest<'_, Memory, Machine> {
        Guest {
            memory: &self.memory,
            map: &self.machine,
            context: &self.context,
        }
    }

    /// Runs one event, and then the checks. `None` if there are no more numbers.
    pub fn step(&mut self, next: &mut Numbers<'_>) -> Option<Result<(), Violation>> {
        match next()? % 16 {
            0..=3 => self.access(next)?,
            4..=7 => self.write_table(next)?,
            8 => self.write_and_announce_entry(next)?,
            9 => {
                let (process, flush) = (next()? % 6, next()? % 2 == 0);
                self.switch(process, flush);
                if let Err(violation) = self.check_kept_pages() {
                    return Some(Err(violation));
                }
            }
            10 | 11 => {
                let gva = self.random_page(next)?;
                if let Err(violation) = self.invlpg(gva) {
                    return Some(Err(violation));
                }
            }
            12 => self.toggle_trace(next)?,
            13 => self.move_frame(next)?,
            14 => self.flush_all(),
            _ => self.maybe_restore_tables(next)?,
        }
        Some(self.check())
    }

    /// An access to any page, through the TLB.
    fn access(&mut self, next: &mut Numbers<'_>) -> Option<()> {
        let gva = self.random_page(next)? + next()? % 512 * 8;
        let kinds = [AccessKind::Read, AccessKind::Write, AccessKind::Fetch];
        let kind = kinds[usize::try_from(next()? % 3).unwrap()];
        let privileges = [Privilege::User, Privilege::Supervisor];
        let privilege = privileges[usize::try_from(next()? % 2).unwrap()];
        // Write a value that looks like a page table entry, because the page may be a page table.
        let value = self.random_entry(next)?;
        self.perform(gva, Access::new(kind, privilege), value);
        Some(())
    }

    /// Writes to a page table through a virtual page that maps the table's frame.
    fn write_table(&mut self, next: &mut Numbers<'_>) -> Option<()> {
        let number = next()?;
        let frame = match number % 2 {
            0 => 5,
            _ => 1 + number / 2 % TABLE_FRAMES,
        };
        let gva = (frame << 12) + random_index(next)? * 8;
        let value = self.random_entry(next)?;
        self.perform(
            gva,
            Access::new(AccessKind::Write, Privilege::Supervisor),
            value,
        );
        Some(())
    }

    /// Retries until the access is permitted, delivered as a fault, or emulated.
    fn perform(&mut self, gva: u64, access: Access, value: u64) {
        for _ in 0..4 {
            if let Some(hpa) = self.tlb_lookup(gva, access) {
                if access.kind == AccessKind::Write {
                    self.events.silent_writes += 1;
                    self.store_machine(hpa, value);
                }
                return;
            }
            let resolution = {
                let guest = Guest {
                    memory: &self.memory,
                    map: &self.machine,
                    context: &self.context,
                };
                self.shadow.fault(guest, Gva(gva), access)
            };
            self.record_cacheable_walks();
            match resolution {
                Resolution::Filled => {
                    self.events.filled += 1;
                    let seen = self.shadow.lookup(Gva(gva)).expect("just filled");
                    assert!(access.kind != AccessKind::Write || seen.writable);
                    self.events.large += u32::from(seen.size > 0x1000);
                    let tag = self.shadow.sink().root;
                    let tlb = self.shadow.sink_mut();
                    tlb.cached.insert((tag, gva & !0xfff), seen);
                    // Record the page's translation now, because the next write may change its page
                    // tables.
                    self.remember_page(gva & !0xfff);
                }
                Resolution::Emulate { gpa, cause } => {
                    self.events.emulated += 1;
                    if access.kind == AccessKind::Write && cause != Cause::ReadOnly {
                        self.memory.store(Gpa(gpa.0 & !7), value);
                        let guest = Guest {
                            memory: &self.memory,
                            map: &self.machine,
                            context: &self.context,
                        };
                        self.shadow.entry_written(guest, gpa, 8);
                    }
                    return;
                }
                Resolution::GuestFault(_)
                | Resolution::NonCanonical
                | Resolution::Unreachable { .. } => {
                    self.events.faults += 1;
                    // A page fault invalidates the translation of its address (SDM 4.10.4.1).
                    self.history.remove(&(gva & !0xfff));
                    return;
                }
                Resolution::Contended => panic!("nobody else writes this memory"),
            }
        }
        panic!("an access to {gva:#x} makes no progress");
    }

    /// Returns the access's address if the processor's TLB permits it, after reading the shadow's
    /// tables.
    fn tlb_lookup(&mut self, gva: u64, access: Access) -> Option<Hpa> {
        let page = gva & !0xfff;
        let tag = self.shadow.sink().root;
        if self.mode.kept_pages().any(|kept| kept == page)
            && let Some(seen) = self.shadow.lookup(Gva(page))
        {
            let tlb = self.shadow.sink_mut();
            tlb.cached.entry((tag, page)).or_insert(seen);
        }
        let seen = self.shadow.sink().cached.get(&(tag, page))?;
        let permitted = match access.kind {
            AccessKind::Read => true,
            AccessKind::Write => seen.writable,
            AccessKind::Fetch => seen.executable,
        };
        let user = seen.user || access.privilege != Privilege::User;
        (permitted && user).then_some(Hpa(seen.hpa.0 & !0xfff | gva & 0xfff))
    }

    fn store_machine(&self, hpa: Hpa, value: u64) {
        let moved = &self.machine.moved;
        let gfn = moved.iter().position(|&frame| frame == Some(hpa.0 >> 12));
        let gfn = gfn.expect("a frame of the guest") as u64;
        self.memory
            .store(Gpa(gfn << 12 | hpa.0 & 0xfff & !7), value);
    }

    fn write_and_announce_entry(&mut self, next: &mut Numbers<'_>) -> Option<()> {
        let gpa = Gpa(((1 + next()? % TABLE_FRAMES) << 12) + random_index(next)? * 8);
        self.memory.store(gpa, self.random_entry(next)?);
        let guest = Guest {
            memory: &self.memory,
            map: &self.machine,
            context: &self.context,
        };
        self.shadow.announce_write(guest, gpa, 8);
        Some(())
    }

    /// Loads the CR3 of a process.
    pub(crate) fn switch(&mut self, process: u64, flush: bool) {
        let cr3 = self.mode.cr3(process);
        if self.mode == Mode::Pae {
            let pdptes = self.pdptes(cr3);
            self.context.set_pdptes(pdptes);
        }
        self.context.set_cr3(cr3);
        let pcid = self.mode.pcid(process);
        let guest = Guest {
            memory: &self.memory,
            map: &self.machine,
            context: &self.context,
        };
        self.shadow.switch_root(guest, pcid, flush);
        // Forget all old translations, because the engine resynchronizes everything on a root
        // switch, even if the guest does not flush.
        self.history.clear();
    }

    /// Loads the PDPTEs, after the guest has corrected those that would cause a #GP.
    fn pdptes(&mut self, cr3: u64) -> Pdptes {
        let at = |index: u64| Gpa(cr3 + 8 * index);
        for index in 0..4 {
            let entry = self.memory.load(at(index)).unwrap();
            self.memory.store(at(index), entry & 0xff_ffff_f019);
        }
        let guest = Guest {
            memory: &self.memory,
            map: &self.machine,
            context: &self.context,
        };
        self.shadow.announce_write(guest, at(0), 32);
        let loaded = x86::load_pdptes(&self.memory, &PROCESSOR, cr3);
        Pdptes::Latched(loaded.expect("no reserved bits"))
    }

    /// Checks that none of the kept pages has a stale translation. Call this after a complete
    /// flush.
    fn check_kept_pages(&self) -> Result<(), Violation> {
        let mut pages = self.mode.kept_pages().map(Gva);
        pages.try_for_each(|page| self.shadow.check_address(self.guest(), page))
    }

    /// Executes INVLPG.
    pub(crate) fn invlpg(&mut self, gva: u64) -> Result<(), Violation> {
        let guest = Guest {
            memory: &self.memory,
            map: &self.machine,
            context: &self.context,
        };
        self.shadow.invlpg(guest, Gva(gva));
        self.history.remove(&gva);
        self.shadow.check_address(self.guest(), Gva(gva))
    }

    fn flush_all(&mut self) {
        let guest = Guest {
            memory: &self.memory,
            map: &self.machine,
            context: &self.context,
        };
        self.shadow.invalidate_all(guest);
        self.history.clear();
    }

    fn toggle_trace(&mut self, next: &mut Numbers<'_>) -> Option<()> {
        let frame = [7, 16, 17, 600][usize::try_from(next()? % 4).unwrap()];
        let range = Gpa(frame << 12)..Gpa((frame + 1) << 12);
        let kind = [Trace::Write, Trace::ReadWrite][usize::try_from(next()? % 2).unwrap()];
        if self.shadow.untrace(range.clone(), kind).is_err() {
            self.shadow.trace(range, kind).unwrap();
        }
        Some(())
    }

    /// Swaps a frame out, or moves it.
    fn move_frame(&mut self, next: &mut Numbers<'_>) -> Option<()> {
        let frame = [18, 19, 21, 700][usize::try_from(next()? % 4).unwrap()];
        let slot = &mut self.machine.moved[frame];
        *slot = match (&slot, next()? % 4) {
            (Some(_), 0) => None,
            (_, 1) => Some(0x20_0000 + next()? % 16 * 0x1000 + frame as u64),
            _ => Some(initial_host_frame(frame as u64)),
        };
        self.machine.large = self.machine.moved[700] == Some(initial_host_frame(700));
        let gpa = |frame: usize| Gpa((frame as u64) << 12);
        self.shadow.invalidate_gpa_range(gpa(frame)..gpa(frame + 1));
        Some(())
    }

    /// Restores the page table entries that random writes have destroyed, and reports the writes to
    /// the engine.
    fn maybe_restore_tables(&mut self, next: &mut Numbers<'_>) -> Option<()> {
        if next()? % 2 == 0 {
            self.build_initial_tables();
            let guest = Guest {
                memory: &self.memory,
                map: &self.machine,
                context: &self.context,
            };
            self.shadow.announce_write(guest, Gpa(0x1000), 0x9000);
        }
        Some(())
    }

    /// Picks a random virtual page that some page table entry may map.
    fn random_page(&self, next: &mut Numbers<'_>) -> Option<u64> {
        let number = next()?;
        let rest = number >> 3;
        Some(match (number % 8, self.mode) {
            (0..=2, _) => (rest % KEPT_FRAMES) << 12,
            (3, mode) => mode.alias_base_address() + ((rest % (KEPT_FRAMES / 2)) << 12),
            (4, Mode::Legacy) => 0x40_0000 + ((rest % 1024) << 12),
            (4, _) => 0x20_0000 + ((rest % 512) << 12),
            (_, mode) => {
                let [a, b, c, d] = [0, 1, 2, 3].map(|level| low_two_bits(rest >> (2 * level)));
                match mode {
                    Mode::FourLevel => {
                        let [a, b, c, d] = [a, b, c, d].map(|digit| INDICES[digit]);
                        let gva = a << 39 | b << 30 | c << 21 | d << 12;
                        ((gva << 16).cast_signed() >> 16).cast_unsigned()
                    }
                    Mode::Pae => (a as u64) << 30 | INDICES[b] << 21 | INDICES[c] << 12,
                    // Choose either half of a 64-bit word, because each write covers two 32-bit
                    // entries.
                    Mode::Legacy => {
                        let pair = |digit, half| 2 * INDICES[digit] + half as u64 % 2;
                        pair(a, c) << 22 | pair(b, d) << 12
                    }
                }
            }
        })
    }

    /// Returns a random entry that is valid in more than half of the cases. In 32-bit paging, the
    /// word holds two entries.
    fn random_entry(&self, next: &mut Numbers<'_>) -> Option<u64> {
        match self.mode {
            Mode::FourLevel => random_entry(next),
            // Sometimes clear the flags that are reserved in a PDPTE, so that the entry can also
            // serve as one.
            Mode::Pae => {
                let entry = random_entry(next)?;
                Some(if next()? % 8 == 0 {
                    entry & !0x1e6
                } else {
                    entry
                })
            }
            Mode::Legacy => {
                let (low, high) = (random_entry(next)?, random_entry(next)?);
                Some(to_32_bit_entry(low) | to_32_bit_entry(high) << 32)
            }
        }
    }

    /// Records the results of walks for every page that the TLB contains or may read at any time.
    fn record_cacheable_walks(&mut self) {
        self.mode
            .kept_pages()
            .for_each(|page| self.remember_page(page));
        let pages: Vec<u64> = self.shadow.sink().cached.keys().map(|&(_, p)| p).collect();
        for page in pages {
            self.remember_page(page);
        }
    }

    fn remember_page(&mut self, page: u64) {
        let read = Access::new(AccessKind::Read, Privilege::Supervisor);
        let walked = x86::probe(&self.memory, &self.context, Gva(page), read, &mut ());
        if let Ok(translation) = walked {
            let history = self.history.entry(page).or_default();
            if !history.contains(&translation) {
                history.push(translation);
            }
        }
    }

    /// Checks all invariants, and that the TLB has no entry that it should have been told to drop.
    ///
    /// # Errors
    ///
    /// The first violation.
    pub fn check(&mut self) -> Result<(), Violation> {
        self.record_cacheable_walks();
        self.shadow.check(self.guest())?;
        let tlb = self.shadow.sink();
        for page in self.mode.kept_pages() {
            let known = self.shadow.lookup(Gva(page));
            assert_eq!(tlb.walk(page), known, "the sink was told otherwise");
        }
        for (&(root, page), &seen) in &tlb.cached {
            if root != tlb.root {
                continue;
            }
            let now = self.shadow.lookup(Gva(page));
            let fresh = now.is_some_and(|now| is_same_page_with_no_more_rights(&seen, &now));
            assert!(fresh, "the TLB keeps {page:#x} as {seen:x?}, now {now:x?}");
            let history = self.history.get(&page).map_or(&[][..], Vec::as_slice);
            let legal = history
                .iter()
                .any(|translation| self.is_allowed(page, &seen, translation));
            if !legal {
                return Err(Violation::Translation { gva: Gva(page) });
            }
            if history.len() > 1 {
                self.events.stale += 1;
            }
        }
        Ok(())
    }

    fn is_allowed(&self, page: u64, seen: &Lookup, walked: &Translation) -> bool {
        let has = |right| walked.attributes.contains(right);
        let place = self.machine.block(walked.gpa).map(|block| block.frame.0);
        place == Some(seen.hpa.0 & !0xfff)
            && walked.gpa.0 & 0xfff == page & 0xfff
            && (!seen.writable || has(Attributes::WRITE | Attributes::DIRTY))
            && (!seen.user || has(Attributes::USER))
            && (!seen.executable || has(Attributes::EXECUTE))
    }
}

fn is_same_page_with_no_more_rights(a: &Lookup, b: &Lookup) -> bool {
    a.hpa.0 & !0xfff == b.hpa.0 & !0xfff
        && a.writable <= b.writable
        && a.user <= b.user
        && a.executable <= b.executable
}

/// Returns the host frame that initially backs guest frame `gfn`.
fn initial_host_frame(gfn: u64) -> u64 {
    gfn + 0x10_0000 + (gfn / 512) * 0x200
}

fn low_two_bits(number: u64) -> usize {
    usize::try_from(number % 4).unwrap()
}

fn random_index(next: &mut Numbers<'_>) -> Option<u64> {
    let number = next()?;
    Some(if number % 4 == 0 {
        (number >> 2) % KEPT_FRAMES
    } else {
        INDICES[low_two_bits(number >> 2)]
    })
}

/// An entry that is valid in more than half of the cases.
fn random_entry(next: &mut Numbers<'_>) -> Option<u64> {
    let number = next()?;
    let frame = match number % 8 {
        0 => 0,
        1 => number >> 3 & 0xff_ffff,
        2 => 512 + (number >> 3) % 512,
        3 | 4 => (number >> 3) % KEPT_FRAMES,
        _ => 1 + (number >> 3) % TABLE_FRAMES,
    };
    let flags = next()?;
    let mut entry = frame << 12 | flags & 0x67;
    if flags >> 8 & 3 != 0 {
        entry |= 0x27;
    }
    if flags >> 10 & 7 == 0 {
        entry = entry & !0x1f_f000 | 0x80;
    }
    if flags >> 13 & 7 == 0 {
        entry |= 1 << 63;
    }
    Some(entry)
}

/// Converts an entry to the 32-bit format. A large page is then at 0, or at the address given by
/// PSE-36 bits.
fn to_32_bit_entry(entry: u64) -> u64 {
    let large = if entry & 0x80 != 0 { 0x3f_e000 } else { 0 };
    entry & 0xffff_ffff & !large
}

/// A small set of indices, so that tables are shared.
const INDICES: [u64; 4] = [0, 1, 2, 511];
