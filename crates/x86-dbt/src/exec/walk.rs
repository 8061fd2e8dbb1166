//! Walks the guest's page tables with the `guest-paging` crate, and fills the TLB.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use guest_paging::x86::{
    self, Access, AccessKind, Attributes, Context, Pdptes, Privilege, Registers,
};
use guest_paging::{Gpa, Gva, TableMemory, Unbacked, WalkError};

use crate::cpu::control::{CR0_PG, CR4_PAE};
use crate::cpu::exception::{Exception, GP0, Result, Vector};
use crate::exec::Cpu;
use crate::exec::events::EVENT_BREAK;
use crate::exec::views::Mmu;
use crate::memory::layout::Bank;
use crate::memory::pages::PAGE;
use crate::memory::ram::Ram;
use crate::memory::target::{Kind, Target};
use crate::memory::tlb::Fill;
use crate::memory::translations::Translation;

/// The result of a walk.
pub(crate) struct WalkedPage {
    /// The physical address after all stages of translation.
    pub(crate) gpa: u64,
    /// The size of the page in the innermost guest's tables.
    pub(crate) size: x86::PageSize,
    pub(crate) reads: bool,
    /// Whether the page is writable and already dirty, so that a write needs no further walk.
    pub(crate) writes: bool,
    pub(crate) fetches: bool,
    pub(crate) is_global: bool,
}

impl TableMemory for Ram {
    type Error = Unbacked;

    fn load_u32(&self, at: Gpa) -> core::result::Result<u32, Unbacked> {
        Ok(self
            .atomic_u32(at.0)
            .ok_or(Unbacked)?
            .load(Ordering::Relaxed))
    }

    fn load_u64(&self, at: Gpa) -> core::result::Result<u64, Unbacked> {
        Ok(self
            .atomic_u64(at.0)
            .ok_or(Unbacked)?
            .load(Ordering::Relaxed))
    }

    fn compare_exchange_u32(
        &self,
        at: Gpa,
        current: u32,
        new: u32,
    ) -> core::result::Result<core::result::Result<u32, u32>, Unbacked> {
        let entry: &AtomicU32 = self.atomic_u32(at.0).ok_or(Unbacked)?;
        // Report success without writing, so that page tables in ROM can be walked.
        if self.is_read_only(at.0) {
            return Ok(Ok(current));
        }
        self.copy_on_write(at.0);
        self.mark_dirty(at.0 & !(PAGE - 1));
        Ok(entry.compare_exchange(current, new, Ordering::Relaxed, Ordering::Relaxed))
    }

    fn compare_exchange_u64(
        &self,
        at: Gpa,
        current: u64,
        new: u64,
    ) -> core::result::Result<core::result::Result<u64, u64>, Unbacked> {
        let entry: &AtomicU64 = self.atomic_u64(at.0).ok_or(Unbacked)?;
        if self.is_read_only(at.0) {
            return Ok(Ok(current));
        }
        self.copy_on_write(at.0);
        self.mark_dirty(at.0 & !(PAGE - 1));
        Ok(entry.compare_exchange(current, new, Ordering::Relaxed, Ordering::Relaxed))
    }
}

impl Mmu {
    /// Makes INVLPG invalidate only 4 KiB of a large page, unlike real CPUs. This is only for
    /// replaying logs that were recorded with that behaviour. The setting is not part of the saved
    /// state.
    pub fn set_legacy_invlpg(&mut self, is_enabled: bool) {
        self.0.has_legacy_invlpg = is_enabled;
    }
}

impl Cpu {
    /// Rebuilds the paging context and flushes the TLB. Call this after changing CR0, CR3, CR4,
    /// EFER, PKRU or PKRS. If only CR3 changed, [`Cpu::root_changed`] can be used instead.
    pub(crate) fn paging_changed(&mut self) {
        self.derived.paging = self.new_context();
        self.flush_hooked_translations();
        self.user.record_change(|changes| changes.everything = true);
        self.notify_observer(|observer, context| observer.registers_changed(context));
        self.shadow_registers_changed();
    }

    /// Builds a paging context from the current registers.
    pub(crate) fn new_context(&self) -> Context {
        Context::new(&self.cpuid.processor(), &self.paging_registers())
    }

    pub(crate) fn paging_registers(&self) -> Registers {
        Registers {
            cr0: self.system.cr0,
            cr3: self.system.cr3,
            cr4: self.system.cr4,
            efer: self.system.efer,
            pkru: self.system.pkru,
            pkrs: self.system.pkrs,
            pdptes: self.paging_pdptes(),
        }
    }

    /// Updates the context for a new CR3 (and, for PAE, the PDPTEs latched with it). The caller
    /// updates the TLB.
    pub(crate) fn root_changed(&mut self) {
        self.derived.paging.set_cr3(self.system.cr3);
        let pdptes = self.paging_pdptes();
        self.derived.paging.set_pdptes(pdptes);
        self.notify_observer(|observer, context| observer.root_loaded(context));
        self.shadow_root_loaded();
    }

    pub(crate) fn paging_pdptes(&self) -> Pdptes {
        self.system.pdptes.map_or(Pdptes::Memory, Pdptes::Latched)
    }

    /// Returns whether these registers enable PAE paging, which latches its PDPTEs.
    pub(crate) fn is_pae(&self, cr0: u64, cr4: u64) -> bool {
        cr0 & CR0_PG != 0 && cr4 & CR4_PAE != 0 && !self.is_long()
    }

    /// Reads the PDPTEs to cache when `cr3` is loaded. Returns `None` under SVM nested paging,
    /// which reads them on demand. AMD APM volume 2, 15.25.10.
    pub(crate) fn latch_pdptes(&mut self, cr3: u64) -> Result<Option<[u64; 4]>> {
        if self.has_ept() {
            return self.load_pdptes_by_ept(cr3).map(Some);
        }
        if self.has_nested_paging() {
            return Ok(None);
        }
        self.load_pdptes(cr3).map(Some)
    }

    /// Reads the PDPTEs that `cr3` points to. Raises #GP(0) if a reserved bit is set. Intel SDM
    /// volume 3, 4.4.1.
    pub(crate) fn load_pdptes(&self, cr3: u64) -> Result<[u64; 4]> {
        let processor = self.cpuid.processor();
        let pdptes = match self.observers.hooks.is_active() {
            true => x86::load_pdptes(&self.mapped_tables(), &processor, cr3),
            false => x86::load_pdptes(&self.ram, &processor, cr3),
        };
        pdptes.map_err(|_| GP0)
    }

    /// Handles a soft TLB miss: uses a cached translation if it permits the access, and otherwise
    /// walks the page tables.
    pub(crate) fn find_page(
        &mut self,
        linear: u64,
        len: usize,
        kind: Kind,
        bank: Bank,
    ) -> Result<Target> {
        if self.run.linear.is_some() {
            return Ok(self.linear_target(linear, kind));
        }
        let cached = self.tlb.translations.get(bank, linear);
        let translation = match cached {
            // Bypass the cache if there is an observer, which must see every fast-path miss.
            Some(cached) if cached.allows(kind) && !self.is_observed() => cached,
            _ => self.walk((linear, len), kind, bank, cached)?,
        };
        if self.is_apic_page(translation.gpa()) {
            return self.apic_target(linear, len, kind);
        }
        Ok(self.fill(linear, kind, bank, translation))
    }

    /// Returns whether a watchpoint forces accesses of this `kind` to the page onto the slow path.
    /// A read watchpoint also affects writes, because read-modify-write instructions check only the
    /// write tag.
    pub(super) fn traps_page(&self, linear: u64, gpa: u64, kind: Kind) -> bool {
        let watchpoints = &self.observers.stops.watchpoints;
        watchpoints.has_page(linear, gpa, Kind::Read)
            || kind == Kind::Write && watchpoints.has_page(linear, gpa, Kind::Write)
    }

    /// Walks the page tables and caches the result, replacing `cached`.
    fn walk(
        &mut self,
        (linear, len): (u64, usize),
        kind: Kind,
        bank: Bank,
        cached: Option<Translation>,
    ) -> Result<Translation> {
        let access = access(kind, bank);
        self.report_tlb_miss(Gva(linear), access);
        if self.walks_shadow() {
            return self.walk_shadow(linear, access, bank);
        }
        let found = if self.has_nested_paging() {
            self.walk_nested(linear, access, bank)?
        } else if self.observers.hooks.is_active() {
            Ok(self.walk_address_space((linear, len), kind, bank)?)
        } else {
            self.walk_single_stage(linear, access, bank)
        };
        match found {
            Ok(found) => Ok(self.cache_translation(linear, bank, cached, &found)),
            Err(error) => Err(self.page_fault(linear, kind, bank, &error)),
        }
    }

    /// Converts a failed walk into a page fault, and records the faulting address.
    pub(super) fn page_fault(
        &mut self,
        linear: u64,
        kind: Kind,
        bank: Bank,
        error: &WalkError<x86::PageFault, Unbacked>,
    ) -> Exception {
        let code = match error {
            // Operands are checked earlier, so this is an access to a system structure.
            WalkError::NonCanonical => return GP0,
            WalkError::Fault(fault) => fault.error_code.bits() as u16,
            // A table outside RAM reads as all ones, which causes a reserved-bit fault. Report the
            // same fault if the walk cannot complete because another vCPU keeps changing the table.
            WalkError::Table { .. } | WalkError::Contended => reserved_fault(kind, bank),
        };
        self.instruction.fault_address = linear;
        Exception::with_error_code(Vector::PageFault, code)
    }

    /// Caches the result of a page walk, replacing `cached`.
    pub(super) fn cache_translation(
        &mut self,
        linear: u64,
        bank: Bank,
        cached: Option<Translation>,
        found: &WalkedPage,
    ) -> Translation {
        let gpa = found.gpa;
        let properties = [
            (found.reads, Translation::READ),
            (found.writes, Translation::WRITE),
            (found.fetches, Translation::FETCH),
            (found.is_global, Translation::GLOBAL),
            (self.ram.page(gpa).is_none(), Translation::DEVICE),
        ];
        let properties = properties.into_iter().filter(|(has, _)| *has);
        let properties = properties.fold(0, |all, (_, property)| all | property);
        let size = match self.has_legacy_invlpg {
            true => x86::PageSize::Size4K,
            false => found.size,
        };
        let translation = Translation::new(gpa, size, properties);
        if self
            .tlb
            .cache_translation((bank, linear), cached, translation)
        {
            // Caching the translation caused a TLB flush, so the running block's mapping may have
            // changed.
            self.events |= EVENT_BREAK;
        }
        if found.fetches {
            self.compare_code(gpa);
        }
        translation
    }

    /// Walks the page tables without a second translation stage.
    pub(super) fn walk_single_stage(
        &self,
        linear: u64,
        access: Access,
        bank: Bank,
    ) -> core::result::Result<WalkedPage, WalkError<x86::PageFault, Unbacked>> {
        self.walk_tables(&self.ram, linear, access, bank)
    }

    pub(super) fn walk_tables(
        &self,
        tables: &impl TableMemory<Error = Unbacked>,
        linear: u64,
        access: Access,
        bank: Bank,
    ) -> core::result::Result<WalkedPage, WalkError<x86::PageFault, Unbacked>> {
        // Probe first, so that a faulting walk sets no accessed bits. The manual leaves this
        // undefined, and we follow the 386 and KVM.
        let found = x86::probe(tables, &self.derived.paging, Gva(linear), access, &mut ())
            .and_then(|_| x86::walk(tables, &self.derived.paging, Gva(linear), access, &mut ()))?;
        Ok(self.walked_page(&found, access, bank))
    }

    /// Converts a walk's result to the page's permissions in `bank`.
    pub(super) fn walked_page(
        &self,
        found: &x86::Translation,
        access: Access,
        bank: Bank,
    ) -> WalkedPage {
        self.walked_page_in(&self.derived.paging, found, access, bank)
    }

    /// Like `walked_page`, but checks permissions against `context`.
    #[inline]
    pub(super) fn walked_page_in(
        &self,
        context: &Context,
        found: &x86::Translation,
        access: Access,
        bank: Bank,
    ) -> WalkedPage {
        let permits = |kind| context.permits(found, self::access(kind, bank));
        // A clean page is cached as read-only, so that its first write walks again and sets the
        // dirty bit.
        let is_dirty =
            access.kind == AccessKind::Write || found.attributes.contains(Attributes::DIRTY);
        WalkedPage {
            gpa: found.gpa.0 & self.system.a20_mask,
            size: found.size,
            reads: permits(AccessKind::Read),
            writes: is_dirty && permits(AccessKind::Write),
            fetches: permits(AccessKind::Fetch),
            is_global: found.attributes.contains(Attributes::GLOBAL),
        }
    }

    /// Inserts a translation into the TLB, granting only the accesses that may take the fast path.
    pub(super) fn fill(
        &mut self,
        linear: u64,
        kind: Kind,
        bank: Bank,
        translation: Translation,
    ) -> Target {
        let gpa = translation.gpa() | linear & (PAGE - 1);
        let traps_reads = self.traps_page(linear, gpa, Kind::Read);
        let traps_writes = traps_reads || self.traps_page(linear, gpa, Kind::Write);
        let is_write = kind == AccessKind::Write;
        let is_read_only = self.ram.is_read_only(gpa);
        let host = self.ram.page(gpa).filter(|_| !(is_write && is_read_only));
        let Some(host) = host else {
            if !traps_writes && !self.observers.hooks.is_active() {
                (self.devices).add(self.tlb.epoch, linear, kind, bank, gpa);
            }
            return Target::Mmio { gpa };
        };
        if is_write {
            self.report_first_write(gpa);
            self.ram.copy_on_write(gpa);
        }
        let is_tracked = self.ram.is_tracked(gpa);
        if is_write && is_tracked {
            self.ram.mark_dirty(translation.gpa());
            if self.written.last() != Some(&translation.gpa()) {
                self.written.push(translation.gpa());
            }
        }
        // Leave a TLB tag invalid if the slow path must see the access. This applies to dirty
        // logging, ROM, checkpoints, code pages, observers and watchpoints.
        let mut fill = Fill {
            linear,
            gpa,
            read: translation.has(Translation::READ) && !traps_reads,
            write: translation.has(Translation::WRITE)
                // With dirty logging, only a real write makes the entry writable. A page that is
                // only read must stay clean in the log, even if its page table entry is dirty.
                && (is_write || !is_tracked)
                && !is_read_only
                && !self.ram.needs_checkpoint_copy(gpa)
                && !self.blocks.has_code(gpa)
                && !self.observers.paging.has(gpa)
                && !traps_writes,
            fetch: translation.has(Translation::FETCH),
            global: translation.has(Translation::GLOBAL),
        };
        if fill.read && self.is_hooked_page(linear, Kind::Write) {
            self.cache_hooked_page((bank, linear), gpa, host, fill.write);
            fill.read = !self.is_hooked_page(linear, Kind::Read);
            fill.write = false;
        }
        if fill.read || fill.write || fill.fetch {
            self.tlb.fill(bank, fill, host);
        }
        Target::Ram { host, gpa }
    }
}

impl Cpu {
    /// Sets the dirty bitmap's bits for all pages that the guest may have written. Then
    /// write-protects the TLB, so that later writes are logged again even if the VMM clears the
    /// bitmap between runs.
    pub(crate) fn mark_written(&mut self) {
        if self.written.is_empty() {
            return;
        }
        for page in self.written.drain(..) {
            self.ram.mark_dirty(page);
        }
        self.tlb.protect_all();
    }
}

pub(crate) fn access(kind: Kind, bank: Bank) -> Access {
    match bank {
        Bank::User => Access::new(kind, Privilege::User),
        Bank::SupervisorAc => Access::new(kind, Privilege::Supervisor).with_ac(true),
        Bank::Supervisor | Bank::Slow => Access::new(kind, Privilege::Supervisor),
    }
}

/// Returns the page fault error code for a reserved-bit violation by this access. Intel SDM volume
/// 3, 4.7.
fn reserved_fault(kind: Kind, bank: Bank) -> u16 {
    const PRESENT_RESERVED: u16 = 1 << 0 | 1 << 3;
    PRESENT_RESERVED | u16::from(kind == Kind::Write) << 1 | u16::from(bank == Bank::User) << 2
}
