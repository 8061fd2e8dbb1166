//! The shadow paging engine, which processes one event at a time.

use alloc::vec;
use alloc::vec::Vec;

use super::entry::ShadowEntry;
use super::layout::{GuestLayout, Target};
use super::path::Path;
use super::policy::{Config, Counters, RootPolicy, TABLES_LIMIT, TABLES_MIN};
use super::sink::{Flush, MachineMap, ShadowSink};
use super::store::{EntryId, Kind, NONE, Role, Store, TableId};
use crate::address::Hpa;
use crate::x86::{self, Access, Context, EntryFormat, PageFault, Translation};
use crate::{Gpa, Gva, TableMemory, WalkError};

/// The guest state that the engine needs to handle an event.
#[derive(Debug)]
pub struct Guest<'g, M, P> {
    /// The memory that contains the guest's page tables.
    pub memory: &'g M,
    /// Maps guest frames to host frames.
    pub map: &'g P,
    /// The guest's paging registers, with the CR3 that was loaded last.
    pub context: &'g Context,
}

impl<M, P> Clone for Guest<'_, M, P> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<M, P> Copy for Guest<'_, M, P> {}

/// The result of a page fault on the shadow tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolution<E> {
    /// The missing shadow entry was filled in. The caller should retry the instruction.
    Filled,
    /// The fault must be delivered to the guest.
    GuestFault(PageFault),
    /// See [`WalkError::NonCanonical`].
    NonCanonical,
    /// The instruction must be emulated. Call [`Shadow::entry_written`] after a write.
    Emulate {
        /// Address of the access.
        gpa: Gpa,
        /// Why the instruction must be emulated.
        cause: Cause,
    },
    /// A guest page table is not backed by memory.
    Unreachable {
        /// Level of the entry.
        level: u8,
        /// The address of the entry.
        at: Gpa,
        /// The underlying memory error.
        source: E,
    },
    /// See [`WalkError::Contended`].
    Contended,
}

/// Why an instruction must be emulated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Cause {
    /// The guest writes to one of its page tables, which is write-protected because it is shadowed.
    GuestTable,
    /// The guest accesses a traced page.
    Trace,
    /// No host memory backs the address.
    Device,
    /// The guest writes to a page that is read-only in the GPA-to-HPA map.
    ReadOnly,
    /// The supervisor writes to a page that is read-only or has a write-disabled protection key.
    /// The guest may do this because its CR0.WP is clear.
    WriteProtectOff,
    /// A guest page table lies beyond [`Config::frames`], where the engine cannot write-protect it.
    TableOutside,
    /// The guest's paging is off, or it uses PAE paging and its PDPTEs are not latched.
    Unshadowed,
}

/// The result of handling a CR3 load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Switch {
    /// A cached shadow root was reused.
    Hit,
    /// The root was not cached, so a new shadow root was set up.
    Miss,
    /// The guest cannot be shadowed, for the reason of [`Cause::TableOutside`] or
    /// [`Cause::Unshadowed`]. Every access must be emulated until the next CR3 load. The sink is
    /// not given a new root, and must stop using the previous root.
    Outside,
}

/// The translation of an address by the shadow tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Lookup {
    /// The host physical address, including the page offset.
    pub hpa: Hpa,
    /// Size in bytes of the page that the shadow entry maps.
    pub size: u64,
    /// Whether every entry permits writes.
    pub writable: bool,
    /// Whether every entry permits user-mode accesses.
    pub user: bool,
    /// Whether every entry permits fetches.
    pub executable: bool,
    /// Protection key of the page.
    pub key: u8,
}

/// Shadow page tables for one guest, in any paging mode.
///
/// With 4-level or 5-level paging, the shadow tables have as many levels as the guest's tables.
/// With PAE or 32-bit paging, they have three levels and a four-entry root. A PAE guest's PDPTEs
/// must be [latched](x86::Pdptes::Latched). A processor that walks the shadow tables must have
/// CR0.WP and CR4.PAE set, regardless of the guest's values.
///
/// Each method handles one guest event. The engine does not allocate after [`new`](Self::new). Call
/// [`reset`](Self::reset) when the guest turns paging off. Report any other change to CR0, CR4 or
/// `IA32_EFER` as a CR3 load.
///
/// Step 6 of the crate's guide has an example.
#[derive(Clone, Debug)]
pub struct Shadow<S> {
    pub(super) store: Store,
    pub(super) sink: S,
    pub(super) config: Config,
    pub(super) counters: Counters,
    pub(super) roots: Vec<Option<Root>>,
    /// Index of the current root in `roots`.
    pub(super) current: Option<usize>,
    /// The format of the guest's entries at the last load of CR3.
    format: Option<EntryFormat>,
    /// The shadow tables that are currently out of sync.
    pub(super) unsync: Vec<TableId>,
    /// Number of CR3 loads so far. Used as the timestamp for LRU eviction of roots.
    pub(super) clock: u64,
    pub(super) pending_flush: Option<Flush>,
    /// The step that a mutation test has disabled, to verify that the checker notices.
    #[cfg(feature = "mutation")]
    omitted: Option<Step>,
}

/// A cached root.
#[derive(Clone, Copy, Debug)]
pub(super) struct Root {
    pub(super) pcid: u16,
    pub(super) table: TableId,
    last_used: u64,
}

/// A step of the shadow paging algorithm that mutation tests can disable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
#[cfg_attr(
    not(feature = "mutation"),
    expect(unreachable_pub, reason = "only tests name it")
)]
pub enum Step {
    ProtectNewTable,
    ProtectFill,
    DirtyBeforeWritable,
    AccessedBeforePresent,
    RefreshWritten,
    FreeOrphan,
    ResyncOnSwitch,
    ResyncOnInvlpg,
    ResyncOnLink,
    SplinterProtected,
    HideTraced,
    RightsOfTables,
    ForgetMoved,
    ReloadPdptes,
    FollowBothHalves,
}

impl<S: ShadowSink> Shadow<S> {
    /// Creates an engine that has no root yet. Call [`switch_root`](Self::switch_root) before
    /// handling other events.
    ///
    /// # Panics
    ///
    /// Panics if a value in `config` is out of range.
    pub fn new(config: Config, sink: S) -> Self {
        assert!(
            (TABLES_MIN..=TABLES_LIMIT).contains(&config.tables_max),
            "too few or too many shadow tables"
        );
        let roots = match config.roots {
            RootPolicy::DiscardOnSwitch => 1,
            RootPolicy::Cache(count) => count,
        };
        assert!(roots > 0, "at least one root must be cached");
        Self {
            store: Store::new(config.tables_max, config.frames),
            sink,
            config,
            counters: Counters::default(),
            roots: vec![None; usize::from(roots)],
            current: None,
            format: None,
            unsync: Vec::with_capacity(config.tables_max as usize),
            clock: 0,
            pending_flush: None,
            #[cfg(feature = "mutation")]
            omitted: None,
        }
    }

    /// Handles a page fault on the shadow tables, or a miss of a software TLB.
    ///
    /// Walks the guest's tables, sets their accessed and dirty flags, and fills in missing shadow
    /// entries. Any stale shadow translation of `gva` is removed regardless of the outcome, because
    /// a hardware page fault also invalidates the TLB entry (SDM 4.10.4.1).
    ///
    /// # Panics
    ///
    /// Panics if CR3 changed without a call to `switch_root`.
    pub fn fault<M: TableMemory, P: MachineMap>(
        &mut self,
        guest: Guest<'_, M, P>,
        gva: Gva,
        access: Access,
    ) -> Resolution<M::Error> {
        let gva = GuestLayout::from_context(guest.context).map_or(gva, |layout| layout.linear(gva));
        let mut path = Path::default();
        let result = x86::walk(guest.memory, guest.context, gva, access, &mut path);
        let resolution = match result {
            Ok(translation) => self.resolve(guest, gva, access, &translation, &path),
            Err(WalkError::Fault(fault)) => Resolution::GuestFault(fault),
            Err(WalkError::NonCanonical) => Resolution::NonCanonical,
            Err(WalkError::Table { level, at, source }) => {
                Resolution::Unreachable { level, at, source }
            }
            Err(WalkError::Contended) => Resolution::Contended,
        };
        if !matches!(resolution, Resolution::Filled) {
            self.resync_page(guest, gva);
        }
        self.count_exit(&resolution);
        self.flush();
        resolution
    }

    /// Handles a CR3 load. `guest.context` must already hold the new value.
    ///
    /// Pass `false` for `flush` if CR4.PCIDE is set and the operand had the no-flush bit (bit 63)
    /// set. Pass 0 for `pcid` if CR4.PCIDE is clear.
    ///
    /// All shadow tables are dropped if the guest's entries must now be interpreted differently.
    /// Changing the paging mode, CR4.PSE, CR4.PKE, CR4.PKS or EFER.NXE can cause this.
    pub fn switch_root<M: TableMemory, P: MachineMap>(
        &mut self,
        guest: Guest<'_, M, P>,
        pcid: u16,
        flush: bool,
    ) -> Switch {
        self.counters.exits_switch += 1;
        self.clock += 1;
        let format = guest.context.entry_format();
        if self.format.is_some_and(|old| old != format) {
            self.reset();
        }
        self.format = Some(format);
        // After a CR3 load the guest expects its earlier page-table writes to be in effect.
        if self.is_step_enabled(Step::ResyncOnSwitch) {
            self.resync_all(guest);
        }
        let layout = GuestLayout::from_context(guest.context);
        let switch = match (layout, self.gfn(guest.context.root())) {
            (Some(layout), Some(gfn)) => self.load_root(guest, layout, gfn, pcid, flush),
            _ => {
                self.current = None;
                Switch::Outside
            }
        };
        match switch {
            Switch::Hit => self.counters.root_hits += 1,
            Switch::Miss | Switch::Outside => self.counters.root_misses += 1,
        }
        self.flush();
        switch
    }

    /// Handles INVLPG, which does nothing for an address that is not canonical.
    pub fn invlpg<M: TableMemory, P: MachineMap>(&mut self, guest: Guest<'_, M, P>, gva: Gva) {
        self.counters.exits_invalidate += 1;
        if !guest.context.is_canonical(gva) {
            return;
        }
        let gva = GuestLayout::from_context(guest.context).map_or(gva, |layout| layout.linear(gva));
        self.resync_page(guest, gva);
        self.queue_flush(Flush::Range {
            base: Gva(gva.0 & !0xfff),
            size: 0x1000,
        });
        self.flush();
    }

    /// Synchronizes all shadow tables. Call this for INVPCID and any other flush of more than one
    /// page.
    pub fn invalidate_all<M: TableMemory, P: MachineMap>(&mut self, guest: Guest<'_, M, P>) {
        self.counters.exits_invalidate += 1;
        self.resync_all(guest);
        self.queue_flush(Flush::All);
        self.flush();
    }

    /// Drops all shadow tables and flushes the TLB. Traces stay in effect.
    pub fn reset(&mut self) {
        self.current = None;
        self.format = None;
        self.drop_roots();
        self.queue_flush(Flush::All);
        self.flush();
    }

    /// Translates an address by walking the current shadow tables, as a processor would.
    pub fn lookup(&self, gva: Gva) -> Option<Lookup> {
        let (entry, rights) = self.find_leaf(gva)?;
        let level = self.store.table(entry.table()).role.level;
        let page = self.store.entry(entry);
        if !page.is_page(level) {
            return None;
        }
        let size = 1 << shift(level);
        Some(Lookup {
            hpa: Hpa(page.frame().0 | gva.0 & (size - 1)),
            size,
            writable: rights.is_writable(),
            user: rights.is_user(),
            executable: rights.is_executable(),
            key: page.key(),
        })
    }

    /// Returns the cumulative counters of the shadow MMU.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Returns the sink that receives shadow entry updates and TLB flushes.
    pub fn sink(&self) -> &S {
        &self.sink
    }

    /// Returns a mutable reference to the sink.
    pub fn sink_mut(&mut self) -> &mut S {
        &mut self.sink
    }

    /// Returns the number of shadow tables in use.
    pub fn tables(&self) -> u32 {
        self.store.tables_max() - self.store.free_tables()
    }

    /// Returns the size in bytes of the shadow tables in use, at 4 KiB per table. This excludes the
    /// reverse map, which takes 12 bytes for each of a table's 512 entries, even if the table is
    /// free.
    pub fn table_bytes(&self) -> u64 {
        u64::from(self.tables()) * 4096
    }

    /// Synchronizes the entry that maps `gva`, if its table is out of sync.
    fn resync_page<M: TableMemory, P: MachineMap>(&mut self, guest: Guest<'_, M, P>, gva: Gva) {
        if let Some((entry, _)) = self.find_leaf(gva)
            && self.store.table(entry.table()).unsync
            && self.is_step_enabled(Step::ResyncOnInvlpg)
        {
            self.sync_entry(guest, entry, false);
        }
    }

    fn count_exit<E>(&mut self, resolution: &Resolution<E>) {
        let counters = &mut self.counters;
        *match resolution {
            Resolution::Filled => &mut counters.exits_filled,
            Resolution::GuestFault(_) | Resolution::NonCanonical => &mut counters.exits_guest_fault,
            Resolution::Emulate { cause, .. } => match cause {
                Cause::GuestTable => &mut counters.exits_table_write,
                Cause::Trace => &mut counters.exits_trace,
                _ => &mut counters.exits_other,
            },
            Resolution::Unreachable { .. } | Resolution::Contended => &mut counters.exits_other,
        } += 1;
    }

    fn resolve<M: TableMemory, P: MachineMap>(
        &mut self,
        guest: Guest<'_, M, P>,
        gva: Gva,
        access: Access,
        translation: &Translation,
        path: &Path,
    ) -> Resolution<M::Error> {
        let filled = self.fill(guest, gva, access, translation, path);
        match filled {
            Ok(()) => Resolution::Filled,
            Err(cause) => Resolution::Emulate {
                gpa: translation.gpa,
                cause,
            },
        }
    }

    fn load_root<M: TableMemory, P: MachineMap>(
        &mut self,
        guest: Guest<'_, M, P>,
        layout: GuestLayout,
        gfn: u32,
        pcid: u16,
        flush: bool,
    ) -> Switch {
        let role = layout.root(gfn, guest.context.root());
        let same = |root: &Root| root.pcid == pcid && self.store.table(root.table).role == role;
        let cached = self
            .roots
            .iter()
            .position(|root| root.as_ref().is_some_and(same));
        let (slot, switch) = match cached {
            Some(slot) => (slot, Switch::Hit),
            None => (self.new_root(guest, role, pcid), Switch::Miss),
        };
        self.current = Some(slot);
        let root = self.roots[slot].as_mut().expect("found or made");
        root.last_used = self.clock;
        let (table, tag) = (root.table, tag(slot));
        self.drop_stale_pdptes(table, layout);
        self.sink.load_root(table, tag);
        // A new root may reuse the tag of an evicted root whose translations are still in the TLB.
        if flush || switch == Switch::Miss {
            self.queue_flush(Flush::Root(tag));
        }
        switch
    }

    /// Clears each entry of the shadow root whose guest PDPTE has changed since the root was last
    /// loaded.
    fn drop_stale_pdptes(&mut self, root: TableId, layout: GuestLayout) {
        let role = self.store.table(root).role;
        if role.is_guest() || !self.is_step_enabled(Step::ReloadPdptes) {
            return;
        }
        for index in 0..4 {
            let id = EntryId::new(root, index);
            let entry = self.store.entry(id);
            if entry.is_present() && !self.references_table(entry, layout.pdpte_target(role, index))
            {
                self.clear(id);
            }
        }
    }

    /// Returns whether an entry references the table that `target` specifies.
    pub(super) fn references_table(&self, entry: ShadowEntry, target: Option<Target>) -> bool {
        let Role { gfn, kind, .. } = self.store.table(entry.child()).role;
        match target {
            Some(Target::Table {
                gfn: target_gfn,
                quadrant,
            }) => u64::from(gfn) == target_gfn && kind == Kind::Guest { quadrant },
            Some(Target::Page { .. }) | None => false,
        }
    }

    fn new_root<M: TableMemory, P: MachineMap>(
        &mut self,
        guest: Guest<'_, M, P>,
        role: Role,
        pcid: u16,
    ) -> usize {
        self.current = None;
        if self.config.roots == RootPolicy::DiscardOnSwitch {
            self.drop_roots();
        }
        self.reclaim_tables();
        let slot = self.victim_root_slot();
        self.drop_root(slot);
        let table = self.get_or_create_table(guest, role);
        self.store.table_mut(table).roots += 1;
        self.roots[slot] = Some(Root {
            pcid,
            table,
            last_used: self.clock,
        });
        slot
    }

    /// Returns an empty slot, or else the least recently used one.
    fn victim_root_slot(&self) -> usize {
        let last_used = |root: &Option<Root>| root.as_ref().map_or(0, |root| root.last_used);
        let slots = self.roots.iter().enumerate();
        slots
            .min_by_key(|(_, root)| last_used(root))
            .map(|(slot, _)| slot)
            .expect("at least one slot")
    }

    fn drop_roots(&mut self) {
        for slot in 0..self.roots.len() {
            self.drop_root(slot);
        }
    }

    pub(super) fn drop_root(&mut self, slot: usize) {
        if let Some(root) = self.roots[slot].take() {
            self.counters.evictions += 1;
            self.store.table_mut(root.table).roots -= 1;
            self.free_orphan(root.table);
        }
    }

    /// Frees shadow tables until enough are available to handle any single fault.
    pub(super) fn reclaim_tables(&mut self) {
        while self.store.free_tables() < TABLES_MIN / 2 {
            match self.oldest_other_root() {
                Some(slot) => self.drop_root(slot),
                None => {
                    // Only the current root is left. It must stay loaded, so drop its children.
                    let slot = self.current.expect("tables belong to some root");
                    let root = self.roots[slot].expect("the root in force").table;
                    self.clear_table(root);
                    self.counters.evictions += 1;
                }
            }
        }
    }

    fn oldest_other_root(&self) -> Option<usize> {
        let roots = self.roots.iter().enumerate();
        roots
            .filter(|&(slot, _)| Some(slot) != self.current)
            .filter_map(|(slot, root)| Some((slot, root.as_ref()?.last_used)))
            .min_by_key(|&(_, last_used)| last_used)
            .map(|(slot, _)| slot)
    }

    /// Walks the current shadow tables for `gva`. Returns the entry at which the walk ends and the
    /// accumulated permissions. The entry is either a leaf or not present.
    fn find_leaf(&self, gva: Gva) -> Option<(EntryId, ShadowEntry)> {
        let mut table = self.roots[self.current?].expect("the root in force").table;
        let root = self.store.table(table).role;
        let long = root.is_guest();
        if long && !x86::is_sign_extended(gva, shift(root.level + 1)) {
            return None;
        }
        let gva = if long { gva } else { Gva(gva.0 & 0xffff_ffff) };
        let mut denied = 0;
        loop {
            let role = self.store.table(table).role;
            let level = role.level;
            let id = EntryId::new(table, index(gva, level));
            let entry = self.store.entry(id);
            // PAE PDPTEs have no permission bits.
            if !role.has_pdptes() {
                denied |= entry.bits() ^ super::entry::ALL_RIGHTS;
            }
            if entry.is_page(level) || !entry.is_present() {
                // `denied` has a bit set for each restriction. Convert it back to entry format.
                let rights = (denied & super::entry::RIGHTS) ^ super::entry::ALL_RIGHTS;
                return Some((id, ShadowEntry::from_bits(rights)));
            }
            table = entry.child();
        }
    }

    /// Returns the frame number of an address, if the engine tracks it.
    pub(super) fn gfn(&self, gpa: Gpa) -> Option<u32> {
        let gfn = u32::try_from(gpa.0 >> 12).ok()?;
        (gfn < self.store.frame_count()).then_some(gfn)
    }

    /// Passes a changed entry to the sink. If the entry is a PDPTE of the current root, also
    /// reloads the root, because a processor reads PDPTEs only when CR3 is loaded (SDM 4.4.1).
    pub(super) fn write_entry(&mut self, id: EntryId, entry: ShadowEntry) {
        let table = id.table();
        self.sink.write_entry(table, id.index(), entry);
        if self.store.table(table).role.has_pdptes()
            && let Some(slot) = self.current
            && self.roots[slot].is_some_and(|root| root.table == table)
        {
            self.sink.load_root(table, tag(slot));
        }
    }

    /// Records a flush to pass to the sink.
    pub(super) fn queue_flush(&mut self, flush: Flush) {
        self.pending_flush = Some(match self.pending_flush {
            None => flush,
            Some(pending_flush) if pending_flush == flush => flush,
            // Only one flush can be pending, so merge two different flushes into a full flush.
            Some(_) => Flush::All,
        });
    }

    pub(super) fn flush(&mut self) {
        if let Some(flush) = self.pending_flush.take() {
            self.sink.flush(flush);
        }
    }

    /// Queues a flush of all translations that depend on entry `id`.
    pub(super) fn queue_entry_flush(&mut self, id: EntryId) {
        match self.covered_addresses(id) {
            CoveredAddresses::Nowhere => {}
            CoveredAddresses::Range(base) => {
                let size = 1 << shift(self.store.table(id.table()).role.level);
                self.queue_flush(Flush::Range { base, size });
            }
            CoveredAddresses::Many => self.queue_flush(Flush::All),
        }
    }

    /// Finds the virtual address range that an entry translates, by following parent links to a
    /// root. Returns `Many` if the entry may be reachable at more than one address.
    fn covered_addresses(&self, id: EntryId) -> CoveredAddresses {
        let mut base = 0;
        let mut entry = id;
        loop {
            let table = self.store.table(entry.table());
            base |= u64::from(entry.index()) << shift(table.role.level);
            if table.roots != 0 && table.parents != NONE {
                return CoveredAddresses::Many;
            }
            if table.roots != 0 {
                // Sign-extend the address to its canonical form.
                let unused = 64 - shift(table.role.level + 1);
                return CoveredAddresses::Range(Gva(
                    ((base << unused).cast_signed() >> unused).cast_unsigned()
                ));
            }
            let mut parents = self.store.list(table.parents);
            let Some(parent) = parents.next() else {
                return CoveredAddresses::Nowhere;
            };
            // Several parents still give a single address if they are all root entries with the
            // same index, as when address spaces share the kernel's tables.
            let at_root = |id: EntryId| self.store.table(id.table()).roots != 0;
            let is_same_root_index = |other: EntryId| {
                at_root(parent) && at_root(other) && other.index() == parent.index()
            };
            if !parents.all(is_same_root_index) {
                return CoveredAddresses::Many;
            }
            entry = parent;
        }
    }

    /// Disables `step`, so that a test can verify that the checker detects the resulting bug. Not
    /// part of the stable API.
    #[cfg(feature = "mutation")]
    #[doc(hidden)]
    pub fn omit(&mut self, step: Step) {
        self.omitted = Some(step);
    }

    /// Returns `true` unless a mutation test has disabled `step`.
    #[cfg_attr(
        not(feature = "mutation"),
        expect(clippy::unused_self, reason = "tests look at a field of it")
    )]
    #[inline(always)]
    pub(super) fn is_step_enabled(&self, step: Step) -> bool {
        #[cfg(feature = "mutation")]
        if self.omitted == Some(step) {
            return false;
        }
        let _ = step;
        true
    }
}

/// The addresses that are translated through an entry.
enum CoveredAddresses {
    Nowhere,
    Range(Gva),
    Many,
}

/// Returns the TLB tag for the root in `slot`.
fn tag(slot: usize) -> u16 {
    u16::try_from(slot).expect("a slot for each u16")
}

/// Returns the bit position in a virtual address at which the table index for `level` starts.
pub(super) fn shift(level: u8) -> u32 {
    3 + 9 * u32::from(level)
}

/// Returns the table index of `gva` at `level`.
pub(super) fn index(gva: Gva, level: u8) -> u32 {
    u32::try_from(gva.0 >> shift(level) & 511).expect("nine bits")
}
