//! Segments, descriptor tables, control registers and MSRs.

use super::platform::EmptyPlatform;
use super::traps::FAULTS_PER_INSTRUCTION_MAX;
use super::{AccessKind, Emulator, Error, Guest, Register};
use crate::cpu::control::{CR0_PG, CR4_PAE, EFER_LMA};
use crate::cpu::exception::{self, Origin, Vector, gp, np};
use crate::cpu::segment::{CS, SS};
use crate::cpu::state::{Msr, Registers, State};
use crate::exec::Cpu;
use crate::exec::hooks::{ExitDetail, Refusal};
use crate::exec::ops::interrupt::Event;
use crate::exec::ops::selector::{is_null, rpl, selector_error_code};

/// A segment register. Cast it to `usize` to index [`State::segments`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[expect(missing_docs, reason = "the names are the manual's")]
pub enum SegmentRegister {
    Es,
    Cs,
    Ss,
    Ds,
    Fs,
    Gs,
}

impl Guest {
    /// Returns the architectural state, with segments, descriptor tables and control registers.
    /// The upper halves of the YMM registers are only in [`fpu`](Self::fpu).
    // Inlining lets a caller that needs few registers skip copying the others.
    #[inline(always)]
    #[must_use]
    pub fn state(&self) -> State {
        let mut state = self.cpu.state();
        if self.cpu.is_in_frame() {
            state.registers = self.registers_in_frame();
            state.segments[State::FS].base = self.register(Register::FsBase);
            state.segments[State::GS].base = self.register(Register::GsBase);
            state[Msr::KernelGsBase] = self.cpu.tlb.frame.shared_header().kernel_gs_base;
        }
        state
    }

    fn registers_in_frame(&self) -> Registers {
        Registers {
            gpr: std::array::from_fn(|number| self.cpu.register_in_frame(number)),
            rip: self.register(Register::Rip),
            rflags: self.register(Register::Rflags),
        }
    }

    /// Replaces the architectural state, which may switch modes. Between runs, this starts the
    /// instruction afresh. Reserved bits get their fixed values, and `halted` is not used.
    ///
    /// Long mode is active if EFER.LME is set together with CR0.PG or EFER.LMA.
    ///
    /// # Errors
    ///
    /// [`Error::UserMode`] for a change of the privilege level, a control register or a descriptor
    /// table in the user modes. [`Error::Exception`] for bits in CR4 or EFER that the processor
    /// lacks, and for invalid PDPTEs.
    pub fn set_state(&mut self, state: &State) -> Result<(), Error> {
        let cpu = &mut *self.cpu;
        if state.cr4 & !cpu.cpuid.cr4_mask() != 0 || state.efer & !cpu.valid_efer_bits() != 0 {
            return Err(Error::Exception(Vector::GeneralProtection));
        }
        let (old, new) = (cpu.state(), sanitize(cpu, state));
        let paging = |it: &State| (it.cr0, it.cr3, it.cr4, it.efer, it.pkru, it.pkrs);
        let protection = |it: &State| (it.cpl, it.gdtr, it.idtr, it.ldtr, it.tr);
        let has_new_paging = paging(&old) != paging(&new);
        if self.mode.is_user() && (has_new_paging || protection(&old) != protection(&new)) {
            return Err(Error::UserMode);
        }
        let is_pae = new.cr0 & CR0_PG != 0 && new.cr4 & CR4_PAE != 0 && new.efer & EFER_LMA == 0;
        let pdptes = match is_pae && has_new_paging {
            true => Some(self.execute(|cpu, _| cpu.load_pdptes(new.cr3))?),
            false => cpu.system.pdptes.filter(|_| is_pae),
        };
        self.cpu.replace_state(&new, pdptes, has_new_paging);
        self.restart_instruction();
        Ok(())
    }

    /// Like [`Emulator::load_segment`], without the translation hooks.
    pub(crate) fn load_segment(
        &mut self,
        register: SegmentRegister,
        selector: u16,
    ) -> Result<(), Error> {
        self.execute(|cpu, platform| match register {
            SegmentRegister::Cs if cpu.is_protected() => load_code_segment(cpu, platform, selector),
            _ => cpu.load_segment(platform, register as u8, selector),
        })?;
        if register == SegmentRegister::Cs {
            self.cpu.rip &= self.cpu.derived.ip_mask;
            self.restart_instruction();
        }
        Ok(())
    }

    /// Sets whether data accesses are checked against the limit and type of their segment, which is
    /// the default. QEMU and Unicorn make no such checks, and so tools that were written for them
    /// often load descriptors that a processor could not use.
    pub fn set_segment_checks(&mut self, is_enabled: bool) {
        self.cpu.observers.hooks.ignores_segment_limits = !is_enabled;
        self.cpu.segments_changed();
    }

    /// Sets whether the ranges and events of memory hooks have physical addresses, as in Unicorn.
    /// By default they have linear ones. An operand counts as contiguous from its first byte.
    pub fn set_physical_memory_hooks(&mut self, is_enabled: bool) {
        self.cpu.observers.hooks.uses_physical_addresses = is_enabled;
        self.flush_tlb();
    }

    /// Makes basic blocks also end after the instructions that `ends_block` selects, for tools that
    /// expect another emulator's blocks. It gets an instruction's bytes, and the code size in bits.
    pub fn set_block_ends(&mut self, ends_block: fn(&[u8], u32) -> bool) {
        self.cpu.observers.hooks.ends_block = Some(ends_block);
        self.cpu.flush_code();
    }

    /// Reads a model-specific register, as RDMSR does.
    ///
    /// # Errors
    ///
    /// [`Error::Exception`] if the processor has no such register.
    pub fn msr(&mut self, index: u32) -> Result<u64, Error> {
        self.execute(|cpu, platform| cpu.read_msr(platform, index))
    }

    /// Writes a model-specific register, as WRMSR does.
    ///
    /// # Errors
    ///
    /// [`Error::Exception`] if the processor has no such register, or refuses the value.
    pub fn set_msr(&mut self, index: u32, value: u64) -> Result<(), Error> {
        self.execute(|cpu, platform| cpu.write_msr(platform, index, value))
    }

    /// Enters the guest's handler for `vector`, through its IDT or its real-mode vector table. The
    /// handler returns to the current RIP. Neither the interrupt flag nor the gate's DPL is
    /// checked, and no hook is called.
    ///
    /// # Errors
    ///
    /// [`Error::Exception`] if the gate is invalid, [`Error::Fault`] if a table or the stack is not
    /// accessible, or [`Error::UserMode`].
    pub fn deliver_interrupt(&mut self, vector: u8, error_code: Option<u16>) -> Result<(), Error> {
        if self.mode.is_user() {
            return Err(Error::UserMode);
        }
        let event = Event {
            vector,
            error: error_code,
            origin: Origin::External,
            rip: self.register(Register::Rip),
        };
        self.execute(|cpu, platform| cpu.deliver(platform, event))?;
        self.record_jump();
        Ok(())
    }

    /// Translates a linear address for an access at the current privilege level. Without paging,
    /// the result is the same address. Translation hooks are not called, but their cached answers
    /// are used.
    ///
    /// # Errors
    ///
    /// [`Error::Exception`] if the access would raise #PF.
    pub fn physical_address(&self, linear: u64, kind: AccessKind) -> Result<u64, Error> {
        let address = self.cpu.probe_first_stage(linear, kind);
        address.ok_or(Error::Exception(Vector::PageFault))
    }

    /// Returns the linear address of an offset in the stack segment.
    pub(super) fn stack_address(&self, offset: u64) -> u64 {
        let derived = &self.cpu.derived;
        derived.base[usize::from(SS)].wrapping_add(offset & derived.stack_mask)
            & derived.linear_mask
    }

    /// Lets the processor do a part of an instruction for the host.
    fn execute<T>(
        &mut self,
        action: impl FnOnce(&mut Cpu, &mut EmptyPlatform) -> exception::Result<T>,
    ) -> Result<T, Error> {
        let result = (self.cpu).without_hooks(|cpu| action(cpu, &mut EmptyPlatform::default()));
        let detail = self.cpu.observers.hooks.exit_detail.take();
        let vector = result.as_ref().err().map(|exception| exception.vector);
        self.latest_refusal = match (vector, detail) {
            (Some(Vector::PageFault), Some(ExitDetail::Refusal(refusal))) => Some(refusal),
            _ => None,
        };
        result.map_err(|exception| match self.latest_refusal {
            Some(Refusal::Fault(fault)) => Error::Fault(fault),
            _ => Error::Exception(exception.vector),
        })
    }
}

impl Emulator<'_> {
    /// Loads a segment register from its descriptor, as MOV does. CS accepts any code segment, and
    /// the selector's RPL becomes the privilege level. Translation hooks are called for the table.
    ///
    /// # Errors
    ///
    /// [`Error::Exception`] if the processor refuses the selector, or [`Error::Fault`] if the
    /// descriptor table is not accessible.
    pub fn load_segment(&mut self, register: SegmentRegister, selector: u16) -> Result<(), Error> {
        self.with_translation_hooks(|guest| guest.load_segment(register, selector))
    }

    /// Like [`Guest::deliver_interrupt`], but calls translation hooks for the tables and the stack.
    ///
    /// # Errors
    ///
    /// As for that method.
    pub fn deliver_interrupt(&mut self, vector: u8, error_code: Option<u16>) -> Result<(), Error> {
        self.with_translation_hooks(|guest| guest.deliver_interrupt(vector, error_code))
    }

    /// Repeats `request` while it fails for a translation that a hook then supplies. A failed
    /// request has called no hook, and has changed no register.
    fn with_translation_hooks(
        &mut self,
        request: impl Fn(&mut Guest) -> Result<(), Error>,
    ) -> Result<(), Error> {
        for _ in 0..FAULTS_PER_INSTRUCTION_MAX {
            let result = request(&mut self.guest);
            let Some(Refusal::Translation(linear, kind)) = self.guest.latest_refusal.take() else {
                return result;
            };
            let (answer, _) = self.ask_for_translation(linear, kind, Self::dispatch_for_host);
            if !answer.is_some_and(|protection| protection.permits(kind)) {
                break;
            }
        }
        Err(Error::Exception(Vector::PageFault))
    }
}

/// Like `Cpu::sanitize`, but keeps long mode without paging.
pub(super) fn sanitize(cpu: &Cpu, state: &State) -> State {
    let implied_paging = match state.efer & EFER_LMA {
        0 => 0,
        _ => CR0_PG & !state.cr0,
    };
    let mut state = state.clone();
    state.cr0 |= implied_paging;
    state = cpu.sanitize(&state, false);
    state.cr0 &= !implied_paging;
    state.halted = false;
    state
}

fn load_code_segment(
    cpu: &mut Cpu,
    platform: &mut EmptyPlatform,
    selector: u16,
) -> exception::Result {
    let descriptor = cpu.descriptor(platform, selector, gp)?;
    let (segment, code) = (descriptor.segment(selector), selector_error_code(selector));
    let leaves_user_mode = cpu.observers.hooks.is_user_mode && rpl(selector) != 3;
    if is_null(selector) || !segment.is_code() || leaves_user_mode {
        return Err(gp(code));
    }
    if !descriptor.is_present() {
        return Err(np(code));
    }
    cpu.cpl = rpl(selector);
    cpu.set_segment(CS, segment);
    Ok(())
}
