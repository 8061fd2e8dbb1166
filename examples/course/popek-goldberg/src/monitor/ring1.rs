//! A hypervisor that runs the kernel in ring 1, and emulates the instructions that trap.

use anyhow::{Context, Result, bail};
use popek_goldberg::iced_x86::{Decoder, DecoderOptions, Mnemonic};
use popek_goldberg::{Environment, scan};
use x86_dbt::debug::StopReason;
use x86_dbt::{ExitReason, Isolated, Vector};

use super::kernel::{self, CODE, Kernel};
use super::machine::{Machine, PERIOD};
use super::{Outcome, Technique};

const IF: u64 = 1 << 9;
/// If the kernel ignores this many ticks, it has come to a standstill.
const TIMEOUT: u64 = 20;

/// The processor state that the kernel expects.
#[derive(Debug, Default)]
struct VirtualState {
    takes_interrupts: bool,
    idt: u32,
}

struct Monitor<'k> {
    machine: Machine,
    kernel: &'k Kernel,
    way: Technique,
    believed: VirtualState,
    traps: u64,
    /// The instructions that behaved differently than in ring 0, and how: each kind once.
    broken: Vec<(Mnemonic, String)>,
    /// Number of ticks that the kernel had handled when it came to a standstill and was helped.
    stood_still: Option<u32>,
}

/// Runs the kernel to its end, or until it cannot continue.
pub(super) fn run(way: Technique) -> Result<Outcome> {
    let kernel = Kernel::new(way == Technique::Changed)?;
    let mut monitor = Monitor {
        machine: Machine::new(&kernel, 1)?,
        kernel: &kernel,
        way,
        believed: VirtualState::default(),
        traps: 0,
        broken: Vec::new(),
        stood_still: None,
    };
    monitor.run()
}

impl Monitor<'_> {
    fn run(&mut self) -> Result<Outcome> {
        let cpu = &mut self.machine.cpu;
        cpu.debug_mut()
            .catch_exceptions(1 << Vector::GeneralProtection as u32);
        cpu.debug_mut().catch_system_calls(true);
        // The processor's own interrupts stay enabled regardless of the kernel, because the
        // hypervisor needs the clock.
        let mut registers = cpu.registers();
        registers.rflags |= IF;
        cpu.set_registers(&registers);
        let silent = scan(&self.kernel.code, CODE.into(), 32)
            .filter(|found| found.entry.violates_in(Environment::DEPRIVILEGED));
        let silent: Vec<_> = silent.map(|found| found.address).collect();
        self.machine.cpu.debug_mut().set_breakpoints(&silent);

        let (mut ticks, mut unheard) = (0, 0);
        loop {
            let next = (ticks + 1) * PERIOD;
            let now = self.machine.cpu.ticks();
            if now >= next {
                ticks += 1;
                unheard += 1;
                if unheard > TIMEOUT {
                    if self.stood_still.is_some() {
                        return self.outcome();
                    }
                    // This run has failed. It continues as if all ticks had arrived, to show what
                    // else does not work.
                    self.stood_still = Some(self.machine.read(kernel::TICKS)?);
                    let all = kernel::WANTED.to_le_bytes();
                    self.machine.write(kernel::TICKS, &all)?;
                    unheard = 0;
                }
            }
            if unheard > 0 && self.accepts()? {
                self.deliver()?;
                unheard = 0;
            }
            let budget = ((ticks + 1) * PERIOD).saturating_sub(self.machine.cpu.ticks());
            let exit = self.machine.cpu.resume(&mut Isolated, budget);
            let has_ended = match exit {
                ExitReason::Shutdown => bail!("the kernel has ended in a triple fault"),
                ExitReason::Deadline | ExitReason::Halt => false,
                ExitReason::Debug(StopReason::Exception { .. }) => self.emulate()?,
                ExitReason::Debug(StopReason::Address(_)) => self.meet_silent().map(|()| false)?,
                ExitReason::Debug(StopReason::SystemCall { .. }) => self.answer()?,
                other => bail!("the processor stopped for {other:?}"),
            };
            if has_ended {
                return self.outcome();
            }
        }
    }

    fn outcome(&self) -> Result<Outcome> {
        let broken = self.broken.iter().map(|(_, what)| what.clone()).collect();
        let outcome = Outcome::of(&self.machine, self.kernel, self.traps, broken)?;
        Ok(Outcome {
            ticks: self.stood_still.unwrap_or(outcome.ticks),
            ..outcome
        })
    }

    /// Returns whether the kernel accepts an interrupt now.
    fn accepts(&self) -> Result<bool> {
        if self.way != Technique::Changed {
            return Ok(self.believed.takes_interrupts);
        }
        let is_masked = self.machine.read(kernel::MASKED)? != 0;
        if is_masked {
            self.machine.write(kernel::PENDING, &1u32.to_le_bytes())?;
        }
        Ok(!is_masked && self.believed.idt != 0)
    }

    /// Delivers the interrupt of the clock as ring 0 would.
    fn deliver(&mut self) -> Result<()> {
        self.traps += 1;
        let gate = self.believed.idt + 8 * u32::from(kernel::CLOCK);
        let (low, high) = (self.machine.read(gate)?, self.machine.read(gate + 4)?);
        let handler = low & 0xffff | high & 0xffff_0000;
        let cs = self.machine.cpu.state().segments[1].selector;
        let flags = self.seen_flags();
        let mut registers = self.machine.cpu.registers();
        for word in [flags, u64::from(cs), registers.rip] {
            registers.gpr[4] -= 4;
            let word = u32::try_from(word)?.to_le_bytes();
            self.machine
                .write(u32::try_from(registers.gpr[4])?, &word)?;
        }
        registers.rip = handler.into();
        self.machine.cpu.set_registers(&registers);
        self.believed.takes_interrupts = false;
        if self.way == Technique::Changed {
            self.machine.write(kernel::MASKED, &1u32.to_le_bytes())?;
            self.machine.write(kernel::PENDING, &0u32.to_le_bytes())?;
        }
        Ok(())
    }

    /// RFLAGS as the kernel should see it.
    fn seen_flags(&self) -> u64 {
        let flags = self.machine.cpu.registers().rflags & !IF;
        flags
            | if self.believed.takes_interrupts {
                IF
            } else {
                0
            }
    }

    /// The instruction at which the processor has stopped, and the address after it.
    fn instruction(&self) -> Result<(Mnemonic, u64)> {
        let rip = self.machine.cpu.registers().rip;
        let start = usize::try_from(rip - u64::from(CODE))?;
        let bytes = self
            .kernel
            .code
            .get(start..)
            .context("outside the kernel")?;
        let found = Decoder::with_ip(32, bytes, rip, DecoderOptions::NONE).decode();
        Ok((found.mnemonic(), found.next_ip()))
    }

    fn go_on_at(&mut self, rip: u64) {
        let mut registers = self.machine.cpu.registers();
        registers.rip = rip;
        self.machine.cpu.set_registers(&registers);
    }

    /// Emulates the instruction that trapped. Returns whether this ends the kernel.
    fn emulate(&mut self) -> Result<bool> {
        let (mnemonic, next) = self.instruction()?;
        if mnemonic == Mnemonic::Int {
            // Ring 0 has no gate for this interrupt, so a call to the hypervisor may also arrive as
            // this exception.
            return self.answer();
        }
        self.traps += 1;
        match mnemonic {
            Mnemonic::Cli => self.believed.takes_interrupts = false,
            Mnemonic::Sti => self.believed.takes_interrupts = true,
            Mnemonic::Lidt => self.believed.idt = kernel::IDT,
            Mnemonic::Hlt => return Ok(true),
            other => bail!("{other:?} has trapped, which this hypervisor does not support"),
        }
        self.go_on_at(next);
        Ok(false)
    }

    /// Handles an instruction that should trap but does not. With binary translation, a call to the
    /// hypervisor replaces it; otherwise the processor executes it.
    fn meet_silent(&mut self) -> Result<()> {
        let (mnemonic, next) = self.instruction()?;
        if self.way == Technique::Translated {
            self.traps += 1;
            return self.emulate_silent(mnemonic, next);
        }
        if self.broken.iter().all(|&(known, _)| known != mnemonic)
            && let Some(what) = self.difference(mnemonic)?
        {
            let place = self.machine.cpu.registers().rip;
            let name = format!("{mnemonic:?}").to_uppercase();
            let what = format!("{name} at {place:#x} {what}");
            self.broken.push((mnemonic, what));
        }
        self.machine.cpu.debug_mut().step(&mut Isolated);
        Ok(())
    }

    /// Describes how `mnemonic`, the next instruction, differs from what the kernel expects.
    fn difference(&self, mnemonic: Mnemonic) -> Result<Option<String>> {
        let state = self.machine.cpu.state();
        let believed = self.seen_flags() & IF;
        let of_flags = |wanted: u64| {
            let word = if wanted & IF == 0 { "off" } else { "on" };
            let what = format!("should turn interrupts {word}, and leaves them as they are");
            ((wanted ^ believed) & IF != 0).then_some(what)
        };
        let gdt = state.gdtr.base;
        Ok(match mnemonic {
            Mnemonic::Popfd => of_flags(self.popped(0)?),
            Mnemonic::Iretd => of_flags(self.popped(8)?),
            Mnemonic::Pushfd if state.registers.rflags & IF != believed => Some(
                "stores that interrupts are on, as the monitor has them: the kernel has them off"
                    .to_owned(),
            ),
            Mnemonic::Sgdt if gdt != u64::from(kernel::GDT) => Some(format!(
                "stores where the monitor's descriptors are, {gdt:#x}, not the kernel's, {:#x}",
                kernel::GDT
            )),
            _ => None,
        })
    }

    /// The word at the stack pointer plus `offset`.
    fn popped(&self, offset: u64) -> Result<u64> {
        let at = self.machine.cpu.registers().gpr[4] + offset;
        Ok(self.machine.read(u32::try_from(at)?)?.into())
    }

    fn emulate_silent(&mut self, mnemonic: Mnemonic, next: u64) -> Result<()> {
        let mut registers = self.machine.cpu.registers();
        registers.rip = next;
        match mnemonic {
            Mnemonic::Pushfd => {
                registers.gpr[4] -= 4;
                let flags = u32::try_from(self.seen_flags())?.to_le_bytes();
                self.machine
                    .write(u32::try_from(registers.gpr[4])?, &flags)?;
            }
            Mnemonic::Popfd => {
                let flags = self.popped(0)?;
                registers.gpr[4] += 4;
                registers.rflags = flags | IF;
                self.believed.takes_interrupts = flags & IF != 0;
            }
            Mnemonic::Iretd => {
                let flags = self.popped(8)?;
                registers.rip = self.popped(0)?;
                registers.gpr[4] += 12;
                registers.rflags = flags | IF;
                self.believed.takes_interrupts = flags & IF != 0;
            }
            Mnemonic::Sgdt => self.store_gdt()?,
            other => bail!("{other:?} is not translated here"),
        }
        self.machine.cpu.set_registers(&registers);
        Ok(())
    }

    /// The address at which the kernel expects its GDT.
    fn store_gdt(&self) -> Result<()> {
        self.machine
            .write(kernel::SEEN + 2, &kernel::GDT.to_le_bytes())
    }

    /// Handles a call by the modified kernel. Returns whether this ends the kernel.
    fn answer(&mut self) -> Result<bool> {
        self.traps += 1;
        let mut registers = self.machine.cpu.registers();
        let length = self.machine.cpu.instruction_length();
        registers.rip += length.context("cannot read the kernel's call")?;
        match u32::try_from(registers.gpr[0])? {
            kernel::SET_IDT => self.believed.idt = kernel::IDT,
            kernel::DELIVER => {
                self.machine.cpu.set_registers(&registers);
                return self.deliver().map(|()| false);
            }
            kernel::RETURN => {
                // The kernel has saved EAX on its stack, because the call itself uses it.
                registers.gpr[0] = self.popped(0)?;
                registers.rip = self.popped(4)?;
                registers.rflags = self.popped(12)? | IF;
                registers.gpr[4] += 16;
                self.machine.write(kernel::MASKED, &0u32.to_le_bytes())?;
            }
            kernel::FIND_GDT => self.store_gdt()?,
            kernel::END => return Ok(true),
            other => bail!("the kernel makes the unknown call {other}"),
        }
        self.machine.cpu.set_registers(&registers);
        Ok(false)
    }
}
