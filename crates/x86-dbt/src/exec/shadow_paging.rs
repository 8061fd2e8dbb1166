//! Shadow paging. The vCPU walks shadow tables, which the `guest-paging` engine derives from the
//! guest's page tables.
//!
//! Wherever a hypervisor would take a VM exit, this module calls the engine. Shadow tables have no
//! global pages and every CR3 load flushes the TLB, so the TLB only holds translations for the
//! current root.

mod tables;

use guest_paging::shadow::{
    Config, Counters, Flush, Guest, HostPage, MachineMap, Resolution, RootPolicy, Shadow,
    TABLES_MIN, Violation,
};
use guest_paging::x86::{Access, PageSize, PagingMode};
use guest_paging::{Gpa, Gva, Hpa, WalkError};

use super::walk::WalkedPage;
use crate::cpu::exception::Result;
use crate::exec::Cpu;
use crate::exec::events::EVENT_BREAK;
use crate::exec::views::Mmu;
use crate::memory::layout::Bank;
use crate::memory::pages::{PAGE, PAGE_MASK};
use crate::memory::ram::Ram;
use crate::memory::target::Kind;
use crate::memory::translations::Translation;
use tables::Tables;

/// The reason why a vCPU cannot use shadow paging.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ShadowError {
    /// The number of tables or of cached roots is out of range.
    #[error("shadow paging needs {TABLES_MIN} to {TABLES_MAX} tables, and at least one root")]
    Config,
    /// The RAM is shared with other vCPUs or is configured for parallel vCPUs.
    #[error("shadow paging cannot see other processors' writes; use one vCPU, without threads")]
    Processors,
    /// The RAM is [written without notification](Ram::with_outside_writes).
    #[error("shadow paging must see all DMA; use only devices that report their writes")]
    OutsideWrites,
    /// The vCPU supports SVM or VMX.
    #[error("shadow paging does not support nested guests; disable SVM and VMX")]
    Nesting,
    /// The VMM runs user code natively, which uses the guest's page tables directly.
    #[error("shadow paging does not apply to native execution; disable one of them")]
    Native,
}

/// Maximum number of shadow tables. Table n occupies page n, and its address must fit into the
/// 32-bit CR3 of PAE paging.
const TABLES_MAX: u32 = 1 << 20;

pub(crate) struct ShadowPaging {
    engine: Shadow<Tables>,
    config: Config,
}

/// Maps each guest-physical address to the same host-physical address. [`Cpu::fill`] later resolves
/// that address to host memory.
struct IdentityMap<'r>(&'r Ram);

impl MachineMap for IdentityMap<'_> {
    fn block(&self, gpa: Gpa) -> Option<HostPage> {
        const LARGE: u64 = 2 << 20;
        let mut parts = self.0.regions().parts(gpa.0 & !(LARGE - 1), LARGE);
        self.0.page(gpa.0).map(|_| HostPage {
            frame: Hpa(gpa.0 & PAGE_MASK),
            large: parts.any(|(_, len)| len == LARGE),
            writable: true,
        })
    }
}

type ShadowedGuest<'g> = Guest<'g, Ram, IdentityMap<'g>>;

impl Mmu {
    /// Enables shadow paging with `config`, or disables it if `config` is `None`. This can be
    /// called between any two runs.
    ///
    /// The vCPU then walks only shadow page tables, as it would under a hypervisor without nested
    /// paging. A [`Shadow`] handles page faults, control register loads, INVLPG, INVPCID and writes
    /// to the guest's page tables, including writes that [devices
    /// report](crate::Cpu::memory_written).
    ///
    /// The architecture is unchanged, but the TLB behaves differently, so the guest's instruction
    /// counts may differ. The setting is not part of the saved state, and a restored vCPU starts
    /// with empty shadow tables. Running the vCPU panics if a second vCPU shares its RAM.
    ///
    /// ```
    /// use x86_dbt::guest_paging::shadow::Config;
    /// use x86_dbt::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
    /// use x86_dbt::{Cpu, Cpuid, ExitReason, Features, Isolated, Ram, Segment, Vendor};
    ///
    /// let memory = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0), 4 << 20)])?;
    /// // A page directory at 0x1000 with one page of 4 MiB, and HLT.
    /// memory.write_obj(0x83_u32, GuestAddress(0x1000))?;
    /// memory.write_obj(0xf4_u8, GuestAddress(0x7c00))?;
    /// let mut cpu = Cpu::new(Cpuid::new(Vendor::Amd, Features::ALL, 0), Ram::new(memory)?)?;
    /// let mut state = cpu.state();
    /// (state.cr0, state.cr3, state.cr4) = (0x8000_0011, 0x1000, 0x10);
    /// state.segments[1] = Segment::flat(0x08, 0xc008);
    /// state.registers.rip = 0x7c00;
    /// cpu.set_state(&state);
    ///
    /// cpu.mmu_mut().set_shadow_paging(Some(Config::new(1024, 64)))?;
    /// assert_eq!(cpu.resume(&mut Isolated, 10), ExitReason::Halt);
    /// assert_eq!(cpu.mmu().shadow_counters().unwrap().exits_filled, 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns a [`ShadowError`] if `config` is invalid or another feature conflicts with shadow
    /// paging. The vCPU is left unchanged.
    pub fn set_shadow_paging(
        &mut self,
        config: Option<Config>,
    ) -> core::result::Result<(), ShadowError> {
        if let Some(config) = config {
            if !(TABLES_MIN..=TABLES_MAX).contains(&config.tables_max)
                || config.roots == RootPolicy::Cache(0)
            {
                return Err(ShadowError::Config);
            }
            if self.0.cpuid.has_svm() || self.0.cpuid.has_vmx() {
                return Err(ShadowError::Nesting);
            }
            self.0.check_shadowed_ram(&self.0.ram)?;
        }
        self.0.shadow_paging = config.map(|config| {
            let tables = Tables::new(config.tables_max, self.0.cpuid.processor());
            let engine = Shadow::new(config, tables);
            Box::new(ShadowPaging { engine, config })
        });
        self.0
            .user
            .record_change(|changes| changes.everything = true);
        self.flush_tlb();
        Ok(())
    }

    /// Returns the configuration of [shadow paging](Self::set_shadow_paging), if it is on.
    #[must_use]
    pub fn shadow_config(&self) -> Option<Config> {
        Some(self.0.shadow_paging.as_ref()?.config)
    }

    /// Returns the statistics of [shadow paging](Self::set_shadow_paging), or `None` if it is
    /// disabled.
    #[must_use]
    pub fn shadow_counters(&self) -> Option<Counters> {
        Some(*self.0.shadow_paging.as_ref()?.engine.counters())
    }

    /// Verifies all shadow tables against the guest's page tables, if shadow paging is enabled.
    /// This is slow and meant for tests.
    ///
    /// # Errors
    ///
    /// Returns the violated invariant. One possible cause is an unreported write to a guest page
    /// table.
    pub fn check_shadow(&self) -> core::result::Result<(), Violation> {
        self.0.shadow_paging.as_ref().map_or(Ok(()), |shadow| {
            shadow.engine.check(Guest {
                memory: &self.0.ram,
                map: &IdentityMap(&self.0.ram),
                context: &self.0.derived.paging,
            })
        })
    }
}

impl Cpu {
    /// Panics if shadow paging is enabled and `ram` could be written without this vCPU noticing.
    #[inline]
    pub(crate) fn assert_can_shadow(&self, ram: &Ram) {
        if self.shadow_paging.is_some()
            && let Err(error) = self.check_shadowed_ram(ram)
        {
            panic!("{error}");
        }
    }

    fn check_shadowed_ram(&self, ram: &Ram) -> core::result::Result<(), ShadowError> {
        if ram.is_parallel() || ram.holders() > usize::from(ram.shares_code(&self.ram)) {
            Err(ShadowError::Processors)
        } else if ram.has_external_writers() {
            Err(ShadowError::OutsideWrites)
        } else {
            Ok(())
        }
    }

    /// Returns whether page walks currently use the shadow tables. They do not if paging is off, or
    /// if the VMM has set a PAE state whose PDPTEs could not be loaded.
    #[inline]
    pub(crate) fn walks_shadow(&self) -> bool {
        self.shadow_paging.is_some()
            && match self.derived.paging.mode() {
                PagingMode::Off => false,
                PagingMode::Pae => self.system.pdptes.is_some(),
                _ => true,
            }
    }

    /// Runs `handle` on the shadow engine, then performs any TLB flush that the engine requested.
    fn exit_to_shadow<T>(
        &mut self,
        handle: impl FnOnce(&mut Shadow<Tables>, ShadowedGuest<'_>) -> T,
    ) -> Option<T> {
        let engine = &mut self.shadow_paging.as_mut()?.engine;
        let guest = Guest {
            memory: &self.ram,
            map: &IdentityMap(&self.ram),
            context: &self.derived.paging,
        };
        let result = handle(engine, guest);
        if let Some(flush) = engine.sink_mut().take_flush() {
            match flush {
                Flush::Range { base, size: PAGE } => self.tlb.flush_page(base.0),
                _ => self.tlb.flush(),
            }
            // Leave the block, because translated code may still rely on a flushed translation.
            self.events |= EVENT_BREAK;
        }
        Some(result)
    }

    /// Discards all shadow tables. Call this when memory may have changed without notification.
    pub(crate) fn reset_shadow(&mut self) {
        self.exit_to_shadow(|engine, _| engine.reset());
        self.shadow_registers_changed();
    }

    /// Handles a change of CR0, CR4, EFER, PKRU or PKRS, or a flush of all translations.
    pub(crate) fn shadow_registers_changed(&mut self) {
        if self.shadow_paging.is_none() {
            return;
        }
        let registers = self.paging_registers();
        self.exit_to_shadow(|engine, _| engine.sink_mut().set_guest_registers(&registers));
        if self.walks_shadow() {
            self.shadow_root_loaded();
        } else {
            self.exit_to_shadow(|engine, _| engine.reset());
        }
    }

    /// Handles a load of CR3.
    pub(crate) fn shadow_root_loaded(&mut self) {
        if self.walks_shadow() {
            let pcid = self.pcid();
            self.exit_to_shadow(|engine, guest| {
                engine.sink_mut().unload_root();
                engine.switch_root(guest, pcid, true)
            });
        }
    }

    /// Handles INVLPG or INVPCID. Invalidates the page containing `linear`, or all pages if
    /// `linear` is `None`.
    pub(crate) fn shadow_invalidated(&mut self, linear: Option<u64>) {
        if self.walks_shadow() {
            self.exit_to_shadow(|engine, guest| match linear {
                Some(linear) => engine.invlpg(guest, Gva(linear)),
                None => engine.invalidate_all(guest),
            });
        }
    }

    /// Handles a slow-path write by this vCPU. The write must lie within one page.
    ///
    /// The engine is notified if the page is write-protected now, even if it was not during the
    /// walk. This can happen when an operand spans two pages and the fault on the second page
    /// write-protects the first page. Hardware would restart the instruction in that case.
    #[inline(never)]
    pub(crate) fn shadow_written(&mut self, gpa: u64, len: u64) {
        self.exit_to_shadow(|engine, guest| {
            if engine.is_write_protected(Gpa(gpa)) {
                engine.entry_written(guest, Gpa(gpa), len);
            }
        });
    }

    /// Handles a write by a device or a debugger.
    pub(crate) fn shadow_written_externally(&mut self, gpa: u64, len: u64) {
        self.exit_to_shadow(|engine, guest| engine.announce_write(guest, Gpa(gpa), len));
    }

    /// Walks the shadow tables and passes any fault to the engine. If the engine decides to emulate
    /// the access, the returned translation grants no data permissions, so that the next access
    /// faults too.
    #[inline(never)]
    pub(super) fn walk_shadow(
        &mut self,
        linear: u64,
        access: Access,
        bank: Bank,
    ) -> Result<Translation> {
        if let Some(found) = self.find_in_shadow(linear, access, bank) {
            return Ok(found);
        }
        let resolution =
            self.exit_to_shadow(|engine, guest| engine.fault(guest, Gva(linear), access));
        let error = match resolution.expect("shadow paging is on") {
            Resolution::Filled => {
                let found = self.find_in_shadow(linear, access, bank);
                return Ok(found.expect("a filled entry permits the access"));
            }
            Resolution::Emulate { gpa, .. } => {
                return Ok(self.emulated_translation(linear, access.kind, bank, gpa));
            }
            Resolution::GuestFault(fault) => WalkError::Fault(fault),
            Resolution::Unreachable { level, at, source } => WalkError::Table { level, at, source },
            Resolution::NonCanonical => WalkError::NonCanonical,
            Resolution::Contended => WalkError::Contended,
        };
        Err(self.page_fault(linear, access.kind, bank, &error))
    }

    /// Looks up `linear` in the shadow tables, and caches the translation if it permits the access.
    fn find_in_shadow(&mut self, linear: u64, access: Access, bank: Bank) -> Option<Translation> {
        let tables = self.shadow_paging.as_ref()?.engine.sink();
        let walked = tables.walk(Gva(linear), access)?;
        let mut found = self.walked_page_in(tables.context(), &walked, access, bank);
        // If A20 masking changed the address, the write permission belongs to a different frame and
        // must not be cached.
        found.writes &= found.gpa == walked.gpa.0;
        let cached = self.tlb.translations.get(bank, linear);
        Some(self.cache_translation(linear, bank, cached, &found))
    }

    fn emulated_translation(
        &mut self,
        linear: u64,
        kind: Kind,
        bank: Bank,
        gpa: Gpa,
    ) -> Translation {
        let gpa = gpa.0 & self.system.a20_mask;
        if kind != Kind::Fetch {
            return Translation::new(gpa, PageSize::Size4K, 0);
        }
        // Cache the translation for fetches, because block lookup goes through the TLB. The guest's
        // page size is unknown, so use the largest size to ensure that INVLPG invalidates the
        // entry.
        let found = WalkedPage {
            gpa,
            size: PageSize::Size1G,
            reads: false,
            writes: false,
            fetches: true,
            is_global: false,
        };
        let cached = self.tlb.translations.get(bank, linear);
        self.cache_translation(linear, bank, cached, &found)
    }
}
