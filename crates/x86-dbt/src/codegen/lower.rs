//! Lowers a block of guest instructions to host code.
//!
//! Between instructions, each guest register is in the host register of the same name, with two
//! exceptions. Guest RSP is in R13, and guest R13 to R15 are spilled to the frame header. [`Flags`]
//! tracks the status flags.
//!
//! An instruction changes no guest state until all its checks have passed. If a check fails, the
//! interpreter can therefore execute the instruction from the start.

use core::mem::offset_of;
use std::ops::Range;

use iced_x86::{Encoder, Instruction, InstructionInfoFactory, Mnemonic, Register};

use super::access::FirstWayMiss;
use super::classify::{Class, FENCE, Registers, classify, is_near};
use super::cold::{ColdPath, LoopIteration};
use super::emit::*;
use super::flags::Flags;
use super::guest_code::GuestCode;
use super::interpret::{effective_classes, interpreter_call_ends};
use super::lowered::{Link, ListingMark, LoweredBlock};
use super::pin::{HotPins, PinRefill};
use super::register_swap::explicit_registers;
use super::shared_check::{Leader, SharedChecks};
use super::system::System;
use super::treatment::Treatment;
use super::unit::{Mode, UnitId};
use super::{PerOp, ShortVec};
use crate::memory::layout::{EDGE_COUNTS, Header, coverage_id};

/// RIP and opcode of the latest x87 instruction of the unit.
pub(super) type LastX87Op = Option<(u64, u16)>;

pub(crate) struct Lowering<'a> {
    pub(super) guest: &'a GuestCode<'a>,
    /// How each instruction is translated.
    pub(super) classes: PerOp<Class>,
    pub(super) untranslated: PerOp<bool>,
    /// For each instruction, the exclusive end index of an interpreter call that starts there.
    pub(super) ends: PerOp<u8>,
    pub(super) mode: Mode,
    pub(super) unit: UnitId,
    pub(super) registers: Registers,
    /// The unit contains VEX-encoded vector instructions.
    uses_ymm: bool,
    pub(super) x87: LastX87Op,
    pub(super) code: Code,
    pub(super) encoder: Encoder,
    pub(super) flags: Flags,
    pub(super) factory: InstructionInfoFactory,
    /// Code offset of the loop head. At this point the budget has been charged and the flags are in
    /// the header.
    pub(super) top: usize,
    pub(super) back_edge: Option<LoopIteration>,
    pub(super) cold: Vec<ColdPath>,
    /// Byte ranges of the out-of-line code.
    pub(super) cold_ranges: ShortVec<Range<usize>>,
    pub(super) links: Vec<Link>,
    /// Checks of the current instruction that exit to the interpreter when they fail.
    pub(super) slow_path_jumps: ShortVec<Fixup>,
    /// The current instruction's branches for misses in the first way of the TLB or the jump cache.
    pub(super) misses: ShortVec<FirstWayMiss>,
    /// The slow paths for the current instruction's pin checks.
    pub(super) pin_refills: ShortVec<PinRefill>,
    pub(super) hot_pins: Option<HotPins>,
    /// The number of TLB checks so far that were eligible for a pin from `hot_pins`.
    pub(super) hot_sites: usize,
    /// Index of the current instruction.
    pub(super) op: usize,
    pub(super) shares: SharedChecks,
    /// The current instruction's TLB check, if later accesses share it.
    pub(super) leader_check: Option<Leader>,
    /// The shared-check slot whose guest-to-host address offset is left in S0 by the current
    /// instruction. `previous_slot_in_s0` is the same for the previous instruction.
    pub(super) slot_in_s0: Option<usize>,
    pub(super) previous_slot_in_s0: Option<usize>,
    /// The unit branches back to its own start.
    pub(super) is_loop: bool,
    /// The encoder cannot encode the current instruction with its operands remapped.
    pub(super) is_unencodable: bool,
    /// Whether the unit counts coverage edges. If such a unit exits midway, the interpreter must
    /// finish the block.
    pub(super) counts_edges: bool,
    /// Whether other vCPUs may change memory between two host instructions.
    pub(super) is_parallel: bool,
    /// Maps host code to guest instructions. Only recorded for listings.
    marks: Option<Vec<ListingMark>>,
}

/// Translation settings for a unit. All but the last two are configured by the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Policy {
    /// PAUSE may end a run, or be intercepted.
    pub(crate) has_pause_checks: bool,
    /// Units count coverage edges.
    pub(crate) counts_edges: bool,
    /// Other vCPUs run concurrently.
    pub(crate) is_parallel: bool,
    /// Every memory access has its own TLB check.
    pub(crate) is_unshared: bool,
    /// Set when a hot unit is retranslated by the second tier.
    pub(crate) hot_pins: Option<HotPins>,
}

impl<'a> Lowering<'a> {
    pub(crate) fn new(guest: &'a GuestCode<'a>, mode: Mode, unit: UnitId, policy: Policy) -> Self {
        let instructions = &guest.instructions[..];
        let pairs = instructions.iter().zip(&guest.details);
        let mut classes: PerOp<_> = pairs
            .map(|(i, detail)| match i.mnemonic() {
                Mnemonic::Pause if policy.has_pause_checks && !detail.is_exchange => {
                    Class::System(System::Pause)
                }
                Mnemonic::Mfence | Mnemonic::Sfence if policy.is_parallel => FENCE,
                _ => classify(i, detail, mode),
            })
            .collect();
        let is_interpreted = |class: &Class| *class == Class::Interpret;
        let untranslated = classes.iter().map(is_interpreted).collect();
        for (class, detail) in classes.iter_mut().zip(&guest.details) {
            // A jump whose target continues the block must never be interpreted. The unit would
            // resume at the target even if the jump was not taken.
            if detail.is_followed_jump {
                if *class == Class::Jump {
                    *class = Class::Nop;
                }
            } else if detail.is_trapping {
                *class = Class::Interpret;
            }
        }
        let interpreted = classes.iter().map(is_interpreted).collect::<PerOp<_>>();
        let ends = interpreter_call_ends(&interpreted, guest);
        let mut factory = InstructionInfoFactory::new();
        // A failed shared check continues in another unit, which coverage would count as a second
        // block, and which would repeat the instruction's hooks.
        let is_observed = policy.counts_edges || !guest.hooks.is_empty();
        let shares = if policy.is_unshared || mode.is_16_or_32_bit() || is_observed {
            SharedChecks::default()
        } else {
            SharedChecks::of(
                guest.translated(),
                &effective_classes(&classes, &ends),
                &mut factory,
            )
        };
        let registers = classes.iter().map(|class| match class {
            Class::Passthrough(passthrough) => passthrough.registers,
            _ => Registers::General,
        });
        let is_on_ymm = |class: &Class| matches!(class, Class::Passthrough(it) if it.registers == Registers::Ymm);
        Self {
            uses_ymm: classes.iter().any(is_on_ymm),
            guest,
            mode,
            unit,
            registers: registers.max().unwrap_or(Registers::General),
            classes,
            untranslated,
            ends,
            x87: None,
            code: Code::with_capacity(1000),
            encoder: Encoder::new(64),
            flags: Flags::ENTRY,
            factory,
            top: 0,
            back_edge: None,
            cold: Vec::with_capacity(instructions.len() + 2),
            cold_ranges: ShortVec::new(),
            links: Vec::new(),
            slow_path_jumps: ShortVec::new(),
            misses: ShortVec::new(),
            pin_refills: ShortVec::new(),
            hot_pins: policy.hot_pins,
            hot_sites: 0,
            op: 0,
            shares,
            leader_check: None,
            slot_in_s0: None,
            previous_slot_in_s0: None,
            is_loop: instructions.iter().any(|i| is_branch_to(i, guest.rip)),
            is_unencodable: false,
            counts_edges: policy.counts_edges,
            is_parallel: policy.is_parallel,
            marks: None,
        }
    }

    /// Generates the host code, and also returns the purpose of each code range and how each
    /// instruction is translated.
    pub(crate) fn lower_for_listing(mut self) -> (LoweredBlock, Vec<ListingMark>, Vec<Treatment>) {
        self.marks = Some(Vec::new());
        let ops = self.classes.iter().zip(&self.untranslated);
        let treatments = ops.enumerate().map(|(op, (class, untranslated))| {
            Treatment::of(*class, *untranslated, self.guest, op)
        });
        let treatments = treatments.collect();
        self.lower();
        let mut marks = self.marks.take().unwrap_or_default();
        if let Some(start) = self
            .back_edge
            .as_ref()
            .and_then(|back_edge| back_edge.start)
        {
            marks
                .iter_mut()
                .for_each(|mark| mark.is_later_iteration = mark.at >= start);
        }
        (self.lowered(), marks, treatments)
    }

    pub(crate) fn run(mut self) -> LoweredBlock {
        self.lower();
        self.lowered()
    }

    fn lower(&mut self) {
        self.mark(None);
        self.check_budget();
        if self.guest.hooks.is_empty() {
            self.load_registers();
            self.swap_registers();
            self.top = self.code.position();
            self.count_edge();
        } else {
            self.hooked_top();
        }
        self.body();
        self.out_of_line();
        // Emit a loop's body a second time, entered with lazy flags, so that the back edge need not
        // save them.
        if let Some(back_edge) = &mut self.back_edge {
            back_edge.start = Some(self.code.position());
            self.flags = back_edge.flags;
            for fixup in std::mem::take(&mut back_edge.from) {
                let position = self.code.position();
                self.code.bind(fixup, position);
            }
            self.x87 = None;
            self.count_edge();
            self.body();
            self.out_of_line();
        }
    }

    fn lowered(self) -> LoweredBlock {
        LoweredBlock {
            untranslated: self.untranslated.iter().filter(|&&none| none).count(),
            code: self.code,
            cold: self.cold_ranges,
            links: self.links,
        }
    }

    /// Attributes the following host code to instruction `op` in listings.
    pub(super) fn mark(&mut self, op: Option<usize>) {
        let at = self.code.position();
        if let Some(marks) = &mut self.marks {
            marks.push(ListingMark {
                at,
                op,
                is_later_iteration: false,
            });
        }
    }

    /// Counts the coverage edge from the previous block to this block, as the interpreter does.
    /// Clobbers S0 and the host's flags, which are not in use yet.
    pub(super) fn count_edge(&mut self) {
        if self.counts_edges && !self.guest.omits_edge_counter {
            let id = coverage_id(self.guest.linear);
            self.code.load(S0, offset_of!(Header, edge));
            self.code.alu_imm(Alu::Xor, false, S0, id.cast_signed());
            self.code.count_byte(S0, EDGE_COUNTS);
            self.code.store_imm(offset_of!(Header, edge), id >> 1);
        }
    }

    /// Emits all instructions, starting from the current state of the flags.
    pub(super) fn body(&mut self) {
        self.slot_in_s0 = None;
        let mut op = 0;
        let instructions = &self.guest.instructions[..];
        while let Some(i) = instructions.get(op) {
            if op >= self.guest.translated().len() {
                self.mark(None);
                return self.exit(op, i.ip());
            }
            self.call_instruction_hook(op);
            self.instruction(op, i, self.classes[op]);
            op = usize::from(self.ends[op]);
        }
        if self.guest.falls_through && !self.ends_in_jump(instructions.len() - 1) {
            let last = instructions.last().expect("a block is not empty");
            self.mark(None);
            self.exit(instructions.len(), self.address_after(last));
        }
    }

    /// Charges the whole unit to the budget, and exits if the budget is too small.
    pub(super) fn check_budget(&mut self) {
        self.change_budget(Alu::Sub, self.guest.instructions.len());
        let from = self.code.jcc(LESS);
        self.cold.push(ColdPath::Budget { from });
    }

    /// Refunds the budget for the instructions that an early exit skips. Clobbers the flags.
    pub(super) fn refund_budget(&mut self, executed: usize) {
        let left = self.guest.instructions.len() - executed;
        if left > 0 {
            self.change_budget(Alu::Add, left);
        }
    }

    pub(super) fn change_budget(&mut self, operation: Alu, instructions: usize) {
        self.code
            .alu_frame_imm(operation, offset_of!(Header, budget), count(instructions));
    }

    /// Loads the guest's YMM, XMM or x87 registers, if the unit needs them and they are not loaded
    /// yet.
    pub(super) fn load_registers(&mut self) {
        if self.uses_ymm {
            self.load_unless_live(offset_of!(Header, ymm_live), offset_of!(Header, load_ymm));
        }
        let (live, load) = match self.registers {
            Registers::General | Registers::Ymm => return,
            Registers::Xmm => (offset_of!(Header, xmm_live), offset_of!(Header, load_xmm)),
            Registers::Mmx | Registers::X87 => {
                (offset_of!(Header, x87_live), offset_of!(Header, load_x87))
            }
        };
        self.load_unless_live(live, load);
    }

    fn load_unless_live(&mut self, live: usize, load: usize) {
        self.code.alu_frame_imm(Alu::Cmp, live, 0);
        let ready = self.code.jcc(NOT_EQUAL);
        self.code.call_frame(load);
        let position = self.code.position();
        self.code.bind(ready, position);
    }

    /// Stores the address and opcode of the `latest` x87 instruction in the header. Call this
    /// before leaving translated code.
    pub(super) fn store_x87_pointers(&mut self, latest: LastX87Op) {
        let Some((rip, opcode)) = latest else {
            return;
        };
        self.previous_slot_in_s0 = None;
        self.code.mov_address(S0, rip);
        if self.mode.is_16_or_32_bit() {
            self.load_selector(S1, Register::CS);
            self.code.store(S0, offset_of!(Header, fip));
            self.code.store32(S1, offset_of!(Header, fip) + 4);
        } else {
            self.code.store(S0, offset_of!(Header, fip));
        }
        self.code
            .store_imm(offset_of!(Header, fop), u32::from(opcode));
    }

    pub(super) fn instruction(&mut self, op: usize, i: &Instruction, class: Class) {
        self.mark(Some(op));
        self.op = op;
        // Each iteration of a loop uses the same pins.
        if i.ip() == self.guest.rip {
            self.hot_sites = 0;
        }
        let flags_become_dead = self.preserve_lazy_flags(op);
        let (start, flags, cold) = (self.code.position(), self.flags, self.cold.len());
        let x87 = self.x87;
        self.previous_slot_in_s0 = self.slot_in_s0.take();
        self.template(op, i, class);
        if self.preserves_s0(i, class) {
            self.slot_in_s0 = self.previous_slot_in_s0;
        }
        // Discard the partly emitted code, and call the interpreter instead.
        if std::mem::take(&mut self.is_unencodable) {
            self.slot_in_s0 = None;
            self.code.truncate(start);
            self.flags = flags;
            self.cold.truncate(cold);
            self.slow_path_jumps.clear();
            self.misses.clear();
            self.pin_refills.clear();
            self.interpret_unencodable(op);
        } else if flags_become_dead {
            self.drop_flags();
        }
        if let Some(leader_check) = self.leader_check.take() {
            self.cold.push(ColdPath::Leader {
                leader_check,
                op,
                resume: self.code.position(),
                before: flags,
                flags: self.flags,
                x87,
            });
        }
        if !(self.slow_path_jumps.is_empty()
            && self.misses.is_empty()
            && self.pin_refills.is_empty())
        {
            let from = std::mem::take(&mut self.slow_path_jumps);
            let misses = std::mem::take(&mut self.misses);
            let pin_refills = std::mem::take(&mut self.pin_refills);
            self.cold.push(ColdPath::Interpret {
                from,
                misses,
                pin_refills,
                op,
                resume: self.code.position(),
                before: flags,
                flags: self.flags,
                x87,
            });
        }
        match class {
            Class::Passthrough(passthrough) if passthrough.registers == Registers::X87 => {
                self.x87 = Some((i.ip(), self.guest.details[op].x87_opcode));
            }
            // The interpreter has updated the x87 pointers.
            Class::Interpret => self.x87 = None,
            _ => {}
        }
    }

    /// Returns whether S0 survives the code for `i`. That requires that the code uses only S1 as
    /// scratch, and that no slow path rejoins it.
    ///
    /// The next access then uses S0 as its addend without reloading it, so a wrong `true` lets the
    /// guest choose a host address (invariant 8).
    fn preserves_s0(&self, i: &Instruction, class: Class) -> bool {
        let spilled = || {
            explicit_registers(i)
                .filter(|&number| is_spilled(number))
                .count()
        };
        match class {
            Class::Nop | Class::Branch => true,
            Class::Passthrough(passthrough) => {
                passthrough.span == 0 && self.is_wide() && spilled() < 2
            }
            Class::Lea => self.is_wide() && spilled() == 0,
            _ => false,
        }
    }

    pub(super) fn template(&mut self, op: usize, i: &Instruction, class: Class) {
        match class {
            Class::Nop => {}
            Class::Passthrough(passthrough) => {
                if passthrough.span == 0 {
                    self.passthrough_registers(op, i);
                } else {
                    self.passthrough_memory(op, i, passthrough);
                }
            }
            Class::Lea => self.lea(op, i),
            Class::RepString(rep_string) => self.rep_string(rep_string),
            Class::BitString => self.bit_string(op, i),
            Class::Clock { aux } => self.read_clock(op, aux),
            Class::Selector => self.move_selector(i),
            Class::Divide { signed } => self.divide(op, i, signed),
            Class::Push => self.push(op, i),
            Class::Pop => self.pop(op, i),
            Class::Leave => self.leave(op, i),
            Class::Jump => self.exit(op + 1, i.near_branch_target()),
            Class::Branch => self.branch(op, i),
            Class::CounterBranch(counter_branch) => self.counter_branch(op, i, counter_branch),
            Class::Call if self.guest.details[op].is_followed_jump => {
                _ = self.push_return(op, 8, i.next_ip());
            }
            Class::Return if self.guest.details[op].is_followed_jump => self.inline_return(op),
            Class::Call => self.call(op, i),
            Class::Return => self.ret(op, i),
            Class::JumpIndirect => self.jump_indirect(op, i),
            Class::CallIndirect => self.call_indirect(op, i),
            Class::Interpret => self.interpret(op),
            Class::System(system) => self.system(op, i, system),
        }
    }

    /// Swaps a loop's [register pairs](super::register_swap), or swaps them back. Clobbers S0.
    pub(super) fn swap_registers(&mut self) {
        self.code.swap_registers(&self.guest.swaps);
    }
}

pub(super) fn is_branch_to(i: &Instruction, target: u64) -> bool {
    is_near(i) && !i.is_call_near() && i.near_branch_target() == target
}

pub(super) fn count(instructions: usize) -> i32 {
    i32::try_from(instructions).expect("a block is short")
}
