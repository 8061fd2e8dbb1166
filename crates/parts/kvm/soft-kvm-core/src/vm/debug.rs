//! `KVM_SET_GUEST_DEBUG`: breakpoints and single steps of a VMM's debugger.

use kvm_bindings::*;
use x86_dbt::debug::{StopReason, WatchKind, WatchedAddress, Watchpoint};
use x86_dbt::{Cpu, State, Vector};

use crate::vm::context::InjectedException;
use crate::vm::vcpu::Vcpu;
use crate::{IoctlResult, require};

/// The settings from `KVM_SET_GUEST_DEBUG`.
#[derive(Clone, Debug, Default)]
pub(crate) struct GuestDebug {
    /// Whether to single-step: exit after each instruction.
    pub(crate) steps: bool,
    /// Exit on INT3.
    has_software_breakpoints: bool,
    /// DR0 to DR3, as the VMM has set them. `control` is the VMM's DR7.
    registers: [u64; 4],
    control: u64,
    /// The guest's DR7, saved while the debugger overrides DR7.GD.
    own_control: Option<u64>,
}

/// The payload of `KVM_EXIT_DEBUG`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DebugExit {
    pub(crate) exception: u32,
    pub(crate) dr6: u64,
    pub(crate) dr7: u64,
    /// The linear address of the next instruction.
    pub(crate) pc: u64,
}

/// The supported flags of `KVM_SET_GUEST_DEBUG`, as `KVM_CAP_SET_GUEST_DEBUG2` reports them.
pub(crate) const DEBUG_FLAGS: u32 = KVM_GUESTDBG_ENABLE
    | KVM_GUESTDBG_SINGLESTEP
    | KVM_GUESTDBG_USE_SW_BP
    | KVM_GUESTDBG_USE_HW_BP
    | KVM_GUESTDBG_INJECT_DB
    | KVM_GUESTDBG_INJECT_BP
    | KVM_GUESTDBG_BLOCKIRQ;
/// The index of CS in `State::segments`.
const CS: usize = 1;
const DR6_FIXED: u64 = 0xffff_0ff0;
const DR6_STEP: u64 = 1 << 14;
const DR6_DETECTED: u64 = 1 << 13;
const DR7_DETECT: u64 = 1 << 13;
/// The index of DR7 in `State::debug`.
const DR7: usize = 7;

/// The condition of a hardware breakpoint: its R/W field in DR7.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Watched {
    Instruction,
    Write,
    Access,
}

impl GuestDebug {
    /// Returns the number, address, length and access type of each enabled hardware breakpoint.
    /// Intel SDM volume 3, 18.2.4.
    fn enabled_breakpoints(&self) -> impl Iterator<Item = (usize, u64, u64, Watched)> {
        let all = self.registers.into_iter().enumerate();
        let enabled = all.filter(|(n, _)| self.control >> (2 * n) & 3 != 0);
        enabled.filter_map(|(n, address)| {
            let field = self.control >> (16 + 4 * n);
            let length = [1, 2, 8, 4][(field >> 2 & 3) as usize];
            let watched = match field & 3 {
                0 => Watched::Instruction,
                1 => Watched::Write,
                3 => Watched::Access,
                // I/O breakpoints never trigger.
                _ => return None,
            };
            Some((n, address & !(length - 1), length, watched))
        })
    }

    fn make_debug_exit(&self, cpu: &Cpu, exception: Vector, dr6: u64) -> DebugExit {
        DebugExit {
            exception: exception as u32,
            dr6: DR6_FIXED | dr6,
            dr7: self.control | 1 << 10,
            pc: next_address(&cpu.state()),
        }
    }

    /// The exit for a hardware breakpoint on the next instruction. As on hardware, it triggers on
    /// every entry at that address.
    pub(crate) fn at_breakpoint(&self, cpu: &Cpu) -> Option<DebugExit> {
        if self.control == 0 {
            return None;
        }
        let mut enabled = self.enabled_breakpoints();
        let here = |&(_, address, _, watched): &(_, u64, _, _)| {
            watched == Watched::Instruction && address == next_address(&cpu.state())
        };
        let (number, ..) = enabled.find(here)?;
        Some(self.make_debug_exit(cpu, Vector::Debug, 1 << number))
    }

    /// The exit to the VMM for a debug event, if it asked for one.
    pub(crate) fn exit_for(&self, cpu: &Cpu, reason: StopReason) -> Option<DebugExit> {
        let (vector, dr6) = match reason {
            StopReason::Exception {
                vector: Vector::Debug,
                ..
            } => (Vector::Debug, DR6_DETECTED),
            StopReason::Exception { vector, .. } => (vector, 0),
            StopReason::Watch { linear, length, .. } => {
                let touches = |&(_, address, size, watched): &(_, u64, u64, _)| {
                    let overlaps = address < linear + length && linear < address + size;
                    watched != Watched::Instruction && overlaps
                };
                let numbers = self
                    .enabled_breakpoints()
                    .filter(touches)
                    .map(|(n, ..)| 1 << n);
                (Vector::Debug, numbers.sum())
            }
            _ => return self.at_breakpoint(cpu),
        };
        Some(self.make_debug_exit(cpu, vector, dr6))
    }

    /// Installs the debugger's breakpoints, watchpoints and exception stops in `cpu`.
    pub(crate) fn arm(&self, cpu: &mut Cpu) {
        let breakpoints = u32::from(self.has_software_breakpoints) << Vector::Breakpoint as u32;
        let detection = u32::from(self.control & DR7_DETECT != 0) << Vector::Debug as u32;
        cpu.debug_mut().catch_exceptions(breakpoints | detection);
        let (code, data): (Vec<_>, Vec<_>) = self
            .enabled_breakpoints()
            .partition(|(.., watched)| *watched == Watched::Instruction);
        let code: Vec<_> = code.into_iter().map(|(_, address, ..)| address).collect();
        cpu.debug_mut().set_breakpoints(&code);
        let data = data
            .into_iter()
            .map(|(_, address, length, watched)| Watchpoint {
                start: WatchedAddress::Linear(address),
                length,
                kind: match watched {
                    Watched::Write => WatchKind::Write,
                    _ => WatchKind::ReadWrite,
                },
            });
        cpu.debug_mut().set_watchpoints(&data.collect::<Vec<_>>());
    }

    /// The exit for a completed single step.
    pub(crate) fn single_step_exit(&self, cpu: &Cpu) -> DebugExit {
        self.make_debug_exit(cpu, Vector::Debug, DR6_STEP)
    }
}

/// The linear address of the next instruction.
pub(crate) fn next_address(state: &State) -> u64 {
    state.segments[CS].base.wrapping_add(state.registers.rip)
}

/// `KVM_SET_GUEST_DEBUG`, which replaces all earlier settings.
pub(crate) fn set(vcpu: &mut Vcpu, wanted: &kvm_guest_debug) -> IoctlResult {
    let has = |flag: u32| wanted.control & KVM_GUESTDBG_ENABLE != 0 && wanted.control & flag != 0;
    require(wanted.control & !DEBUG_FLAGS == 0)?;
    let injects_debug = wanted.control & KVM_GUESTDBG_INJECT_DB != 0;
    if injects_debug || wanted.control & KVM_GUESTDBG_INJECT_BP != 0 {
        if vcpu.context.exception.is_some() {
            return Err(libc::EBUSY);
        }
        let vector = if injects_debug {
            Vector::Debug
        } else {
            Vector::Breakpoint
        };
        vcpu.context.exception = Some(InjectedException {
            vector: vector as u8,
            error: None,
        });
    }
    let arch = &wanted.arch.debugreg;
    let has_registers = has(KVM_GUESTDBG_USE_HW_BP);
    let own_control = vcpu.debug.own_control.take();
    vcpu.debug = GuestDebug {
        steps: has(KVM_GUESTDBG_SINGLESTEP),
        has_software_breakpoints: has(KVM_GUESTDBG_USE_SW_BP),
        registers: [arch[0], arch[1], arch[2], arch[3]],
        control: if has_registers { arch[7] } else { 0 },
        own_control: None,
    };
    vcpu.context.blocks_interrupts = has(KVM_GUESTDBG_BLOCKIRQ);
    let detects = vcpu.debug.control & DR7_DETECT != 0;
    if detects || own_control.is_some() {
        let own = own_control.unwrap_or_else(|| vcpu.cpu.state().debug[DR7]);
        vcpu.change_state(|state| state.debug[DR7] = own | if detects { DR7_DETECT } else { 0 });
        vcpu.debug.own_control = detects.then_some(own);
    }
    vcpu.debug.arm(&mut vcpu.cpu);
    // Revalidate translated code, because the debugger may have inserted or removed an INT3.
    vcpu.cpu.mmu_mut().revalidate_all_code();
    Ok(0)
}
