//! Tracks the values of registers relative to earlier values, to find accesses near each other.

use iced_x86::{Instruction, InstructionInfoFactory, Mnemonic, OpKind, Register};

use super::classify::{Class, Passthrough, Registers};
use super::share::Operand;
use super::system::System;
use super::written::Written;

/// An address as the earlier value of a register plus a displacement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) value: usize,
    pub(super) offset: u64,
}

/// The values of the general registers, as far as they are known relative to earlier values.
pub(super) struct Values {
    registers: [Place; 16],
    next: usize,
}

/// The base of all constant addresses.
const CONSTANT: usize = 0;
const RSP: usize = 4;
const RBP: usize = 5;

impl Values {
    pub(super) fn new() -> Self {
        let place = |n| Place {
            value: n + 1,
            offset: 0,
        };
        Self {
            registers: std::array::from_fn(place),
            next: 17,
        }
    }

    /// The accesses of `i` in the order of its checks: the address, the number of bytes, and
    /// whether it writes.
    pub(super) fn accesses(
        &self,
        i: &Instruction,
        class: Class,
    ) -> impl Iterator<Item = (Operand, Place, u16, bool)> {
        let memory = |span, write| self.memory(i).map(|at| (Operand::Memory, at, span, write));
        let read = || memory(8, false).filter(|_| i.op_kind(0) == OpKind::Memory);
        let stack = |at: Place, write| Some((Operand::Stack, at, 8, write));
        let (top, below) = (
            self.registers[RSP],
            self.registers[RSP].moved(8u64.wrapping_neg()),
        );
        match class {
            Class::Passthrough(passthrough) if may_share(passthrough) => {
                [memory(passthrough.span, passthrough.writes_memory), None]
            }
            Class::Push | Class::CallIndirect => [read(), stack(below, true)],
            Class::Call | Class::System(System::PushFlags) => [None, stack(below, true)],
            Class::JumpIndirect => [read(), None],
            Class::Pop | Class::Return => [None, stack(top, false)],
            Class::Leave => [None, stack(self.registers[RBP], false)],
            _ => [None, None],
        }
        .into_iter()
        .flatten()
    }

    /// The address of the memory operand, if it has neither a segment base nor an index.
    fn memory(&self, i: &Instruction) -> Option<Place> {
        if matches!(i.memory_segment(), Register::FS | Register::GS)
            || i.memory_index() != Register::None
        {
            return None;
        }
        if i.memory_base() == Register::RIP {
            return Some(Place {
                value: CONSTANT,
                offset: i.ip_rel_memory_address(),
            });
        }
        let (base, displacement) = (i.memory_base(), i.memory_displacement64());
        // The start of a checked range is also encoded in 32 bits.
        let is_near = displacement.cast_signed().unsigned_abs() < 1 << 30;
        (base.is_gpr64() && is_near).then(|| self.registers[base.number()].moved(displacement))
    }

    /// Updates the tracked register values for `i`.
    ///
    /// Followers have no check of their own. Every register that `i` may change by an unknown
    /// amount must be forgotten, or a follower could leave the checked range (invariant 8).
    pub(super) fn step(
        &mut self,
        i: &Instruction,
        class: Class,
        factory: &mut InstructionInfoFactory,
    ) {
        match class {
            Class::Return => self.registers[RSP] = self.registers[RSP].moved(8),
            Class::Push | Class::Call | Class::System(System::PushFlags) => {
                self.registers[RSP] = self.registers[RSP].moved(8u64.wrapping_neg());
            }
            Class::Pop => {
                self.registers[RSP] = self.registers[RSP].moved(8);
                self.forget(i.op_register(0));
            }
            Class::System(System::ReadBase(_)) => self.forget(i.op_register(0)),
            Class::Leave => {
                self.registers[RSP] = self.registers[RBP].moved(8);
                self.forget(Register::RBP);
            }
            Class::Lea | Class::Passthrough(_) => {
                if let Some(place) = self.result(i) {
                    self.registers[i.op_register(0).number()] = place;
                } else {
                    let written = Written::by(i, factory).numbers();
                    written.for_each(|n| self.forget_number(n));
                }
            }
            Class::Nothing | Class::Branch | Class::BitString | Class::System(_) => {}
            // The interpreter may change any register; the other classes end the unit, or are rare.
            _ => self.forget_all(),
        }
    }

    /// The value that `i` writes to its first operand, a 64-bit register, if that is known relative
    /// to an earlier value.
    fn result(&self, i: &Instruction) -> Option<Place> {
        if i.op_kind(0) != OpKind::Register || !i.op_register(0).is_gpr64() {
            return None;
        }
        let old = self.registers[i.op_register(0).number()];
        let by = is_immediate(i.op_kind(1)).then(|| i.immediate(1));
        match i.mnemonic() {
            Mnemonic::Lea => self.memory(i),
            Mnemonic::Mov if i.op_kind(1) == OpKind::Register => {
                let from = i.op_register(1);
                from.is_gpr64().then(|| self.registers[from.number()])
            }
            Mnemonic::Add => by.map(|by| old.moved(by)),
            Mnemonic::Sub => by.map(|by| old.moved(by.wrapping_neg())),
            Mnemonic::Inc => Some(old.moved(1)),
            Mnemonic::Dec => Some(old.moved(u64::MAX)),
            _ => None,
        }
    }

    pub(super) fn forget_all(&mut self) {
        (0..16).for_each(|n| self.forget_number(n));
    }

    fn forget(&mut self, register: Register) {
        let register = register.full_register();
        if register.is_gpr64() {
            self.forget_number(register.number());
        }
    }

    fn forget_number(&mut self, number: usize) {
        self.registers[number] = Place {
            value: self.next,
            offset: 0,
        };
        self.next += 1;
    }
}

impl Place {
    fn moved(self, by: u64) -> Self {
        Self {
            offset: self.offset.wrapping_add(by),
            ..self
        }
    }
}

/// An x87 instruction records its address, and alignment is checked together with the page.
fn may_share(passthrough: Passthrough) -> bool {
    passthrough.span > 0 && !passthrough.aligned && passthrough.registers != Registers::X87
}

fn is_immediate(kind: OpKind) -> bool {
    matches!(
        kind,
        OpKind::Immediate8to64 | OpKind::Immediate32to64 | OpKind::Immediate64
    )
}
