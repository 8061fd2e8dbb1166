//! The `Cpu` struct, its construction, and the computation of its derived state.

pub(crate) mod fields;

use std::fmt;
use std::ops::AddAssign;

use crate::host::{FxState, NativeUnit};

use crate::cpu::Mode;
use crate::cpu::control::{CR0_AM, CR0_PE, CR4_SMAP, EFER_LMA};
use crate::cpu::cpuid::{Cpuid, Vendor};
use crate::cpu::segment::{BIG, CS, LONG, PRESENT, SS};
use crate::exec::block::BlockCache;
use crate::exec::code_cache::Translator;
use crate::exec::events::EVENT_POLL;
use crate::exec::shadow_paging::ShadowPaging;
use crate::exec::svm::Svm;
use crate::exec::user_changes::NativeTracking;
use crate::exec::vcpu::fields::{
    DerivedState, InstructionState, Observers, RunState, SystemRegisters,
};
use crate::exec::views::{Mmu, Profiler, Vmm};
use crate::exec::vmx::Vmx;
use crate::host::flags;
use crate::memory::device_pages::DevicePages;
use crate::memory::frame::Frame;
use crate::memory::kick::Kicker;
use crate::memory::layout::Bank;
use crate::memory::ram::Ram;
use crate::memory::tlb::Tlb;
use crate::memory::tlb::saved::SavedTlb;
use crate::memory::working_sets::WorkingSets;

/// A virtual x86 processor (vCPU) and its RAM. See [`Cpu::save`] for the state that a snapshot
/// includes.
///
/// The methods on `Cpu` run the guest and access its state. More specialized methods are grouped
/// into views: [`debug_mut`](Self::debug_mut), [`profile`](Self::profile), [`vmm`](Self::vmm),
/// [`mmu`](Self::mmu), [`jit`](Self::jit), [`native`](Self::native) and [`nested`](Self::nested).
///
/// ```
/// use x86_dbt::vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};
/// use x86_dbt::{Cpu, Cpuid, ExitReason, Features, Isolated, Ram, Vendor};
///
/// let memory = GuestMemoryMmap::<()>::from_ranges(&[(GuestAddress(0xffff_f000), 4096)])?;
/// // At the reset vector: mov al, 42; hlt
/// memory.write_slice(b"\xb0\x2a\xf4", GuestAddress(0xffff_fff0))?;
/// let mut cpu = Cpu::new(Cpuid::new(Vendor::Amd, Features::ALL, 0), Ram::new(memory)?)?;
/// assert_eq!(cpu.resume(&mut Isolated, 100), ExitReason::Halt);
/// assert_eq!(cpu.registers().gpr[0], 42);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Cpu {
    /// Slots 0 to 15 are the general-purpose registers. Two more slots simplify address
    /// calculation: `ZERO` is always 0, and `NEXT_RIP_REGISTER` holds the address of the next
    /// instruction.
    pub(crate) regs: [u64; 32],
    pub(crate) rip: u64,
    pub(crate) flags: u64,
    pub(crate) cpl: u8,
    pub(crate) events: u32,
    pub(crate) ticks: u64,
    pub(crate) halted: bool,
    pub(crate) nmi_blocked: bool,
    /// See [`set_legacy_invlpg`](Mmu::set_legacy_invlpg).
    pub(crate) has_legacy_invlpg: bool,
    /// See [`set_speculative_walks`](Mmu::set_speculative_walks).
    pub(crate) has_speculative_walks: bool,
    /// The tick of the last fault, and the number of faults at that tick.
    pub(crate) faulted: (u64, u32),
    pub(crate) fx: FxState,
    pub(crate) system: SystemRegisters,
    pub(crate) derived: DerivedState,
    pub(crate) run: RunState,
    pub(crate) instruction: InstructionState,
    pub(crate) observers: Observers,

    pub(crate) cpuid: Cpuid,
    pub(crate) ram: Ram,
    /// Guest-physical pages that may have been written since the run began, if the memory has a
    /// dirty bitmap.
    pub(crate) written: Vec<u64>,
    pub(crate) tlb: Tlb,
    pub(crate) devices: DevicePages,
    pub(crate) working_sets: WorkingSets,
    pub(crate) blocks: BlockCache,
    pub(crate) native: NativeUnit,
    pub(crate) translator: Translator,
    pub(crate) svm: Box<Svm>,
    pub(crate) vmx: Box<Vmx>,
    pub(crate) user: NativeTracking,
    pub(crate) stats: Counters,
    /// The saved TLB from which this vCPU was restored; speeds up the next restore.
    pub(super) origin: Option<Box<SavedTlb>>,
    pub(crate) shadow_paging: Option<Box<ShadowPaging>>,
}

/// Event counters of a vCPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Interrupts taken from the platform.
    pub interrupts: u64,
    /// Exceptions delivered, by vector.
    pub exceptions: [u64; 32],
    /// Accesses that went to [`crate::Mmio`].
    pub mmio: u64,
    /// Accesses that went to [`crate::PortIo`].
    pub ports: u64,
    /// Blocks decoded.
    pub blocks_decoded: u64,
    /// Writes to code pages. Each such write is checked for overlap with decoded code.
    pub traced_writes: u64,
    /// Blocks dropped because their bytes were written.
    pub blocks_invalidated: u64,
}

impl AddAssign for Counters {
    /// Adds the counters of another vCPU.
    fn add_assign(&mut self, other: Self) {
        self.interrupts += other.interrupts;
        for (sum, count) in self.exceptions.iter_mut().zip(other.exceptions) {
            *sum += count;
        }
        self.mmio += other.mmio;
        self.ports += other.ports;
        self.blocks_decoded += other.blocks_decoded;
        self.traced_writes += other.traced_writes;
        self.blocks_invalidated += other.blocks_invalidated;
    }
}

impl Vmm {
    /// Sets whether a [run](crate::Cpu::resume) ends with [`Pause`](crate::ExitReason::Pause) after
    /// each PAUSE instruction. This lets a scheduler preempt a vCPU that spins while waiting for
    /// another vCPU. The default is `false`.
    ///
    /// Enabling this for the first time flushes translated code to add the checks. Later calls are
    /// cheap.
    pub fn set_pause_exit(&mut self, ends_run: bool) {
        self.0.run.pause_ends_run = ends_run;
        if ends_run {
            self.0.enable_pause_checks();
        }
    }
}

impl Profiler {
    /// Returns the number of SYSCALL, SYSENTER and INT n instructions executed so far.
    #[must_use]
    pub fn system_calls(&self) -> u64 {
        self.0.run.system_calls
    }
}

impl Mmu {
    /// Returns the counters of the software TLB.
    #[must_use]
    pub fn tlb_counters(&self) -> crate::memory::tlb::TlbCounters {
        self.0.tlb.stats
    }

    /// Opens or closes the A20 gate. While the gate is closed, bit 20 of every physical address is
    /// forced to zero.
    pub fn set_a20(&mut self, open: bool) {
        self.0.system.a20_mask = if open { u64::MAX } else { !(1 << 20) };
        self.0.tlb.flush();
        self.0.tlb.flush_all_asids();
    }

    /// Flushes the TLB including global pages, as if the guest had toggled CR4.PGE. The next access
    /// to each page walks the page tables again.
    pub fn flush_tlb(&mut self) {
        self.0.invalidate_composed();
        self.0.tlb.flush();
        self.0.reset_shadow();
    }
}

impl Cpu {
    /// Creates a vCPU in its reset state. Does not install the callbacks that translated code
    /// needs.
    pub(crate) fn interpreter(cpuid: Cpuid, ram: Ram, frame: Frame) -> std::io::Result<Self> {
        let tlb = Tlb::new(frame);
        let mut cpu = Self {
            regs: [0; 32],
            rip: 0xfff0,
            flags: flags::FIXED,
            cpl: 0,
            events: EVENT_POLL,
            ticks: 0,
            halted: false,
            nmi_blocked: false,
            has_legacy_invlpg: false,
            shadow_paging: None,
            has_speculative_walks: false,
            faulted: (0, 0),
            fx: FxState::power_on(),
            system: SystemRegisters::reset(),
            derived: DerivedState::new(&cpuid),
            run: RunState::default(),
            instruction: InstructionState::default(),
            observers: Observers::default(),
            blocks: BlockCache::new(ram.holder(tlb.frame.kicker())),
            translator: Translator::new(&ram)?,
            cpuid,
            ram,
            written: Vec::new(),
            tlb,
            devices: DevicePages::default(),
            working_sets: WorkingSets::default(),
            native: NativeUnit::new()?,
            svm: Box::default(),
            vmx: Box::default(),
            user: NativeTracking::default(),
            stats: Counters::default(),
            origin: None,
        };

        cpu.regs[2] = u64::from(cpu.cpuid.signature());
        cpu.translator.is_amd = cpu.cpuid.vendor() == Vendor::Amd;
        if cpu.cpuid.has_v3() {
            cpu.native.offer_vex();
            cpu.translator.has_vex = true;
        }
        cpu.mode_changed();
        Ok(cpu)
    }

    /// Recomputes all state that depends on CR0, CR4, EFER, CS, SS, CPL and EFLAGS.VM/AC.
    pub(crate) fn mode_changed(&mut self) {
        let (cs, ss) = (
            self.system.seg[usize::from(CS)],
            self.system.seg[usize::from(SS)],
        );
        self.derived.mode = if self.system.cr0 & CR0_PE == 0 {
            Mode::Real
        } else if self.system.efer & EFER_LMA != 0 {
            if cs.has(LONG) {
                Mode::Long64
            } else {
                Mode::Compatibility
            }
        } else if self.flags & flags::VM != 0 {
            Mode::V86
        } else {
            Mode::Protected
        };
        self.derived.code_bits = match self.derived.mode {
            Mode::Long64 => 64,
            _ if cs.has(BIG) => 32,
            _ => 16,
        };
        let long = self.derived.mode == Mode::Long64;
        self.derived.ip_mask = if long { u64::MAX } else { 0xffff_ffff };
        self.derived.linear_mask = self.derived.ip_mask;
        self.derived.stack_mask = match () {
            () if long => u64::MAX,
            () if ss.has(BIG) => 0xffff_ffff,
            () => 0xffff,
        };
        self.segments_changed();
        self.access_changed();
    }

    /// Recomputes the segment bases and the set of segments that need no access checks.
    pub(crate) fn segments_changed(&mut self) {
        let long = self.derived.mode == Mode::Long64;
        self.derived.unchecked_segments = match self.observers.hooks.ignores_segment_limits {
            true => u8::MAX,
            false => 0,
        };
        for (index, segment) in self.system.seg.iter().enumerate() {
            // In 64-bit mode only FS and GS have a base, and no segment has a limit.
            let based = !long || index >= 4;
            self.derived.base[index] = if based { segment.base } else { 0 };
            let flat = segment.limit == u32::MAX
                && (self.derived.mode == Mode::Real
                    || segment.is_writable() && !segment.is_expand_down() && segment.has(PRESENT));
            self.derived.unchecked_segments |= u8::from(long || flat) << index;
        }
        self.derived.code_model = self.find_code_model();
        self.sync_header_segments();
    }

    /// Selects the TLB bank for data accesses.
    pub(crate) fn access_changed(&mut self) {
        let aligned = self.cpl == 3 && self.system.cr0 & CR0_AM != 0 && self.flags & flags::AC != 0;
        // Alignment checks and data breakpoints select the slow bank, where every lookup misses.
        // The fast path therefore does not have to test for them.
        self.derived.bank = if aligned || self.data_breakpoints() {
            Bank::Slow
        } else {
            self.data_bank()
        };
    }

    /// Returns the TLB bank for explicit data accesses at the current privilege level. Unlike
    /// `derived.bank`, this is never `Bank::Slow`.
    pub(crate) fn data_bank(&self) -> Bank {
        if self.cpl == 3 {
            Bank::User
        } else if self.flags & flags::AC != 0 && self.system.cr4 & CR4_SMAP != 0 {
            Bank::SupervisorAc
        } else {
            Bank::Supervisor
        }
    }

    pub(crate) fn is_long(&self) -> bool {
        self.system.efer & EFER_LMA != 0
    }

    /// Returns whether protected-mode segmentation applies, which excludes real and virtual-8086
    /// mode.
    pub(crate) fn is_protected(&self) -> bool {
        !matches!(self.derived.mode, Mode::Real | Mode::V86)
    }

    pub(crate) fn iopl(&self) -> u8 {
        ((self.flags & flags::IOPL) >> flags::IOPL_SHIFT) as u8
    }

    /// Returns the number of instructions retired since the vCPU was created.
    #[must_use]
    pub fn retired(&self) -> u64 {
        self.ticks - self.run.partial_reps
    }

    /// Returns the virtual time in ticks, the unit of run budgets. Each retired instruction takes
    /// one tick, and so does each interruption of a REP instruction.
    #[must_use]
    pub fn ticks(&self) -> u64 {
        self.ticks
    }

    /// Makes translated code check for events at each PAUSE from now on.
    pub(crate) fn enable_pause_checks(&mut self) {
        if !self.translator.has_pause_checks {
            self.translator.has_pause_checks = true;
            self.flush_code();
        }
    }

    /// Returns a handle with which other threads can interrupt this vCPU.
    #[must_use]
    pub fn kicker(&self) -> Kicker {
        self.tlb.frame.kicker().clone()
    }

    /// Returns this vCPU's memory.
    #[must_use]
    pub fn ram(&self) -> &Ram {
        &self.ram
    }

    /// Returns the event counts since the vCPU was created.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.stats
    }

    /// Replaces the vCPU's memory between two runs. Translated code is kept if `ram` was created
    /// with [`Ram::replacing`], and is discarded otherwise.
    ///
    /// # Panics
    ///
    /// Panics if [shadow paging](crate::internal::mmu::Mmu::set_shadow_paging) is enabled and `ram`
    /// is incompatible with it.
    pub fn set_ram(&mut self, ram: Ram) {
        self.assert_can_shadow(&ram);
        self.mark_written();
        if !ram.shares_code(&self.ram) || ram.is_parallel() != self.ram.is_parallel() {
            self.translator.is_parallel = ram.is_parallel();
            self.flush_code();
            self.blocks = BlockCache::new(ram.holder(self.tlb.frame.kicker()));
        } else if ram.is_code_compared() != self.ram.is_code_compared() {
            // Blocks have copies of their code only while it is compared.
            self.flush_code();
        }
        self.ram = ram;
        self.observers.first_writes = None;
        self.mmu_mut().flush_tlb();
        self.tlb.flush_all_asids();
        self.user.record_change(|changes| changes.everything = true);
        self.events |= EVENT_POLL;
    }

    /// Notifies the vCPU of an external write of `len` bytes at the guest-physical address `gpa`.
    /// Any code decoded from that range is invalidated.
    pub fn memory_written(&mut self, gpa: u64, len: u64) {
        let regions = self.ram.regions().clone();
        for (start, len) in regions.parts(gpa, len) {
            self.shadow_written_externally(start, len);
            self.ram_written(start, len);
        }
    }
}

impl fmt::Debug for Cpu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const NAMES: [&str; 16] = [
            "rax", "rcx", "rdx", "rbx", "rsp", "rbp", "rsi", "rdi", "r8", "r9", "r10", "r11",
            "r12", "r13", "r14", "r15",
        ];
        writeln!(
            f,
            "{:?} cpl={} rip={:#x} rflags={:#x} ticks={}",
            self.derived.mode, self.cpl, self.rip, self.flags, self.ticks
        )?;
        for (name, value) in NAMES.iter().zip(self.regs) {
            write!(f, "{name}={value:#x} ")?;
        }
        writeln!(
            f,
            "\ncr0={:#x} cr2={:#x} cr3={:#x} cr4={:#x} efer={:#x}",
            self.system.cr0, self.system.cr2, self.system.cr3, self.system.cr4, self.system.efer
        )?;
        for (name, segment) in ["es", "cs", "ss", "ds", "fs", "gs"]
            .iter()
            .zip(self.system.seg)
        {
            write!(
                f,
                "{name}={:#x}:{:#x}/{:#x}/{:#x} ",
                segment.selector, segment.base, segment.limit, segment.attributes
            )?;
        }
        Ok(())
    }
}
