//! Support for native execution. A VMM can run the guest's 64-bit programs directly on the host
//! CPU, and use this crate only for the guest kernel.
//!
//! The VMM asks for a run to end when the kernel returns to such a program. It then reads the
//! registers and runs the program natively. When an instruction needs the kernel, the VMM writes
//! the registers back. The emulator executes that instruction, so that its exceptions are precise.
//!
//! The VMM's mappings for the program act as a TLB, and this module reports every invalidation that
//! they need.

use std::sync::atomic::Ordering;

use guest_paging::x86::AccessKind;
use guest_paging::x86::spec::{
    ACCESSED, ADDRESS, DIRTY, NO_EXECUTE, PAGE_SIZE, PRESENT, USER, WRITE,
};
use iced_x86::{Decoder, DecoderOptions};

use super::ops::selector::is_null;
use super::user_changes::{UserChanges, UserStops};
use super::walk::access;
use crate::codegen::undefined::changed_and_undefined_flags;
use crate::cpu::Mode;
use crate::cpu::control::{
    CR0_EM, CR0_TS, CR4_LA57, CR4_OSXSAVE, CR4_PKE, CR4_TSD, DR6_SINGLE_STEP,
};
use crate::cpu::segment::{CS, Descriptor, FS, GS, Segment};
use crate::cpu::state::Registers;
use crate::exec::Cpu;
use crate::exec::events::{EVENT_BREAK, EVENT_POLL, EVENT_TRAP};
use crate::exec::views::{Mmu, Native};
use crate::host::flags::TF;
use crate::memory::layout::Bank;
use crate::memory::pages::PAGE;
use crate::platform::Platform;

/// The registers of user code.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UserContext {
    /// General registers, RIP, RFLAGS.
    pub registers: Registers,
    /// The base of FS.
    pub fs_base: u64,
    /// The base of GS.
    pub gs_base: u64,
    /// The x87, MMX and SSE state as FXSAVE64 stores it.
    pub fx: [u8; 512],
    /// Bits 128 to 255 of YMM0 to YMM15, low word first. All zero if the vCPU does not support
    /// x86-64-v3.
    pub ymm_upper: [[u64; 2]; 16],
    /// Selectors of ES, CS, SS, DS, FS and GS.
    pub selectors: [u16; 6],
}

/// The reason why user code cannot currently run natively.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[non_exhaustive]
pub enum UserUnfit {
    /// The vCPU is in kernel mode, or a pending event must be handled first.
    #[error("the kernel must run first")]
    Busy,
    /// The program runs 16- or 32-bit code, or uses custom segment descriptors.
    #[error("code or segments other than 64-bit Linux's")]
    Segments,
    /// Single-stepping, a breakpoint, a watchpoint or a paging observer is active.
    #[error("single-stepping or breakpoints")]
    Debugging,
    /// Five-level paging, protection keys or shadow paging is enabled, or a nested guest is
    /// running.
    #[error("five-level paging, protection keys, shadow paging or a nested guest")]
    Paging,
    /// The kernel has not loaded the vector registers yet.
    #[error("vector registers that the kernel loads on demand")]
    Vectors,
}

/// The ES, CS, SS, DS, FS and GS selectors of a 64-bit Linux process.
const USER_SELECTORS: [u16; 6] = [0, 0x33, 0x2b, 0, 0, 0];
/// The end of the user half of the address space.
const USER_END: u64 = 1 << 47;

impl Native {
    /// Selects the address spaces that run natively. A run ends with
    /// [`UserMode`](crate::ExitReason::UserMode) when the kernel returns to 64-bit user code in one
    /// of them. A run that starts in user mode emulates the user code instead of ending
    /// immediately.
    pub fn set_address_spaces(&mut self, stops: UserStops) {
        if stops == UserStops::Never {
            self.0.user.changes = UserChanges::default();
        }
        self.0.user.stops = stops;
    }

    /// Returns how many instructions the last run executed before it first entered the kernel, and
    /// whether it entered the kernel at all. Kernel entry is only detected in address spaces that
    /// run natively.
    #[must_use]
    pub fn initial_user_instructions(&self) -> (u64, bool) {
        let end = self.0.user.kernel_entry_tick.unwrap_or(self.0.ticks);
        (
            end - self.0.user.start_tick,
            self.0.user.kernel_entry_tick.is_some(),
        )
    }

    /// Returns the invalidations since the last call. They are recorded only while native execution
    /// is [enabled](Self::set_address_spaces).
    pub fn take_changes(&mut self) -> UserChanges {
        std::mem::take(&mut self.0.user.changes)
    }

    /// Returns the registers of user code, if it can run natively now.
    ///
    /// # Errors
    ///
    /// Returns the reason why the user code cannot run natively.
    pub fn context(&self) -> Result<UserContext, UserUnfit> {
        if self.0.cpl != 3 || self.0.events & !(EVENT_POLL | EVENT_BREAK) != 0 {
            return Err(UserUnfit::Busy);
        }
        let selectors = self.0.system.seg.map(|segment| segment.selector);
        if self.0.derived.mode != Mode::Long64
            || selectors != USER_SELECTORS
            || self.0.has_custom_descriptors()
        {
            return Err(UserUnfit::Segments);
        }
        let stops = &self.0.observers.stops;
        let has_stops =
            stops.has_breakpoints() || !stops.watchpoints.is_empty() || self.0.is_observed();
        if self.0.flags & TF != 0 || self.0.system.dr[7] & 0xff != 0 || has_stops {
            return Err(UserUnfit::Debugging);
        }
        if self.0.system.cr4 & (CR4_LA57 | CR4_PKE) != 0
            || self.0.has_nested_paging()
            || self.0.nested().is_in_guest()
            || self.0.shadow_paging.is_some()
        {
            return Err(UserUnfit::Paging);
        }
        let has_avx = self.0.system.cr4 & CR4_OSXSAVE != 0;
        if self.0.system.cr0 & (CR0_TS | CR0_EM) != 0 || self.0.cpuid.has_v3() && !has_avx {
            return Err(UserUnfit::Vectors);
        }
        let vectors = self.0.vector_state().unwrap_or_default();
        Ok(UserContext {
            registers: self.0.registers(),
            fs_base: self.0.system.seg[usize::from(FS)].base,
            gs_base: self.0.system.seg[usize::from(GS)].base,
            fx: *self.0.fx.image(),
            ymm_upper: vectors.ymm_upper,
            selectors,
        })
    }

    /// Writes the registers back after native execution. All other state, including the TLB, is
    /// preserved.
    pub fn set_context(&mut self, context: &UserContext) {
        for (number, &selector) in (0..).zip(&context.selectors) {
            if self.0.system.seg[usize::from(number)].selector != selector {
                self.0.set_user_segment(number, selector);
            }
        }
        self.0.fx.set_image(&context.fx);
        if self.0.cpuid.has_v3() {
            for (i, &[low, high]) in context.ymm_upper.iter().enumerate() {
                self.0
                    .fx
                    .set_ymm_upper(i, u128::from(high) << 64 | u128::from(low));
            }
        }
        self.0.system.seg[usize::from(FS)].base = context.fs_base;
        self.0.system.seg[usize::from(GS)].base = context.gs_base;
        // The program has run natively, so events reported at this RIP belong to an earlier
        // execution.
        self.0.observers.stops.clear_reported();
        self.0.set_registers(&context.registers);
    }

    /// Marks the vCPU as running until [`leave`](Self::leave) is called.
    ///
    /// With parallel vCPUs, call this before reading the [changes](Self::take_changes) and running
    /// user code natively. Another vCPU that modifies code will then [kick](crate::Kicker::listen)
    /// this vCPU and wait for it.
    pub fn enter(&mut self) {
        self.0.begin_run();
    }

    /// Marks the vCPU as no longer running. Call this after user code has run natively.
    pub fn leave(&mut self) {
        self.0.end_run();
    }

    /// Returns the time-stamp counter and `IA32_TSC_AUX` that user code would read now, or `None`
    /// if it may not read them.
    pub fn tsc(&mut self, p: &mut dyn Platform) -> Option<(u64, u32)> {
        (self.0.system.cr4 & CR4_TSD == 0)
            .then(|| (self.0.tsc(p), self.0.system.msr.tsc_aux as u32))
    }

    /// Makes a single-step #DB pending, after an instruction was executed natively with TF set.
    pub fn trap_after_step(&mut self) {
        self.0.record_debug_condition(DR6_SINGLE_STEP);
        self.0.events |= EVENT_TRAP;
    }

    /// Decodes the next instruction as 64-bit code, and returns two masks: the status flags that it
    /// modifies, and the subset that it leaves undefined. Undefined flags may differ between native
    /// and emulated execution.
    #[must_use]
    pub fn next_status_flags(&self) -> (u64, u64) {
        let mut code = [0; 15];
        let length = self.0.read_linear(self.0.rip, &mut code);
        let mut decoder = Decoder::new(64, &code[..length], DecoderOptions::NONE);
        changed_and_undefined_flags(&decoder.decode(), self.0.regs[1] as u8)
    }

    /// Walks the page tables for a user-mode access to `linear`, and sets accessed and dirty bits.
    /// Returns whether the access is permitted. Never raises an exception.
    #[must_use]
    pub fn touch_page(&mut self, linear: u64, write: bool, execute: bool) -> bool {
        let kind = match (write, execute) {
            (true, _) => AccessKind::Write,
            (_, true) => AccessKind::Fetch,
            _ => AccessKind::Read,
        };
        linear < USER_END
            && self
                .0
                .walk_single_stage(linear, access(kind, Bank::User), Bank::User)
                .is_ok()
    }

    /// Fills `entries` with the effective page table entries of the aligned 2 MiB region that
    /// contains `linear`.
    ///
    /// Each entry has the 64-bit paging format and combines the permissions of all levels. Large
    /// pages are split into 4 KiB entries. Pages that user code cannot access get an entry of 0.
    pub fn page_table_entries(&self, linear: u64, entries: &mut [u64; 512]) {
        entries.fill(0);
        if linear >= USER_END {
            return;
        }
        let (mut table, mut rights, mut no_execute) = (self.0.system.cr3 & ADDRESS, RIGHTS, 0);
        for level in [39, 30, 21] {
            let index = linear >> level & 511;
            let Some(entry) = self.0.ram.atomic_u64(table + index * 8) else {
                return;
            };
            let entry = entry.load(Ordering::Relaxed);
            if entry & PRESENT == 0 {
                return;
            }
            // Every level must grant write and user access, while any level can forbid execution.
            rights &= entry;
            no_execute |= entry & NO_EXECUTE;
            if level < 39 && entry & PAGE_SIZE != 0 {
                let size = 1 << level;
                let first =
                    entry & ADDRESS & !(size - 1) | linear & (size - 1) & !(REGION_BYTES - 1);
                let flags = rights | no_execute | PRESENT | entry & (ACCESSED | DIRTY);
                if rights & USER != 0 {
                    let pages = (first..).step_by(PAGE as usize);
                    let all = entries.iter_mut().zip(pages);
                    all.for_each(|(entry, page)| *entry = page | flags);
                }
                return;
            }
            table = entry & ADDRESS;
        }
        let Some(page) = self.0.ram.page(table) else {
            return;
        };
        for (at, entry) in (0..).step_by(8).zip(entries) {
            let found: u64 = page.load(at);
            if found & PRESENT != 0 && found & rights & USER != 0 {
                *entry = found & (ADDRESS | PRESENT | ACCESSED | DIRTY)
                    | found & rights
                    | found & NO_EXECUTE
                    | no_execute;
            }
        }
    }

    /// Returns whether code has been decoded from the page containing `gpa`. If so, call
    /// [`memory_written`](crate::Cpu::memory_written) before writing to the page.
    #[must_use]
    pub fn has_code(&self, gpa: u64) -> bool {
        self.0.blocks.has_code(gpa)
    }
}

impl Mmu {
    /// Returns the guest-physical address of the current top-level page table.
    #[must_use]
    pub fn page_table_root(&self) -> u64 {
        self.0.system.cr3 & ADDRESS
    }
}

impl Cpu {
    /// Returns whether the run must end because the kernel has returned to user code that runs
    /// natively. Also records entries into the kernel.
    #[inline(never)]
    pub(crate) fn exits_to_user(&mut self) -> bool {
        if self.cpl != 3 {
            self.user.was_in_kernel = true;
            self.user.kernel_entry_tick.get_or_insert(self.ticks);
            return false;
        }
        self.user.has_exited =
            std::mem::take(&mut self.user.was_in_kernel) && self.stops_for_user();
        self.user.has_exited
    }

    /// Returns whether translated code must exit, so that the run loop can stop before user code.
    #[inline(always)]
    pub(crate) fn may_exit_to_user(&mut self) -> bool {
        match self.cpl {
            _ if !self.user.is_native() => false,
            3 => self.stops_for_user(),
            _ => self.exits_to_user(),
        }
    }

    /// Returns whether a return to user code of the current address space ends the run.
    #[inline(always)]
    pub(crate) fn stops_for_user(&self) -> bool {
        match &self.user.stops {
            UserStops::Never => false,
            UserStops::In(roots) => roots.contains(&self.mmu().page_table_root()),
            UserStops::Always => true,
        }
    }

    /// Returns whether the program has an LDT or uses Linux's thread-local GDT entries. LAR and LSL
    /// would not find these descriptors during native execution.
    fn has_custom_descriptors(&self) -> bool {
        const FIRST_TLS_SELECTOR: u16 = 12 * 8;
        let mut entries = [0; 3 * 8];
        let local = self.descriptor_address(FIRST_TLS_SELECTOR, entries.len() as u64);
        let read = local.map_or(0, |at| self.read_linear(at, &mut entries));
        !is_null(self.system.ldtr.selector) || entries[..read].iter().any(|&byte| byte != 0)
    }

    /// Replays a segment load that user code performed during native execution. If the selector is
    /// not in the guest's descriptor tables, the segment becomes null.
    fn set_user_segment(&mut self, number: u8, selector: u16) {
        let mut entry = [0; 8];
        let found = self
            .descriptor_address(selector, 8)
            .filter(|&at| !is_null(selector) && self.read_linear(at, &mut entry) == entry.len());
        let segment = match found {
            Some(_) => Descriptor(u64::from_le_bytes(entry)).segment(selector),
            // Keep the old CS, because no code can run with a null CS.
            None if number == CS => return,
            None => Segment {
                selector: if is_null(selector) { selector } else { 0 },
                ..Segment::default()
            },
        };
        if segment.dpl() == 3 || found.is_none() {
            self.set_segment(number, segment);
        }
    }
}

/// The permission bits that must be set at every paging level to take effect.
const RIGHTS: u64 = WRITE | USER;
const REGION_BYTES: u64 = 2 << 20;
