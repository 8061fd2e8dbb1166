//! Shared TLB checks: nearby accesses through the same base register use a single TLB lookup.
//!
//! The first access, called the leader, checks the whole range and saves the addend (host minus
//! guest address) in a slot of the frame header. The later accesses, called followers, add the
//! addend to their own guest addresses.
//!
//! If the range crosses a page boundary, execution continues in a variant of the unit that checks
//! each access separately. If the page is not in the TLB, the interpreter executes the leader and
//! the check is retried.

use core::mem::offset_of;

use iced_x86::{Instruction, InstructionInfoFactory, OpKind, Register};

use super::PerOp;
use super::access::{Access, FirstWayMiss};
use super::classify::Class;
use super::cold::ColdPath;
use super::emit::*;
use super::forms::gpr_number;
use super::lower::Lowering;
use super::lowered::LinkKind;
use super::values::{RegisterValues, SymbolicAddress};
use crate::memory::layout::{Entry, Header, SHARED_CHECKS_MAX, SPAN_MAX};

/// Selects one of an instruction's memory accesses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operand {
    Memory,
    Stack,
}

/// The role of an access in a shared TLB check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ShareRole {
    Leader(CheckedRange),
    /// Adds the guest-to-host address offset that the leader saved in this slot.
    Follower(usize),
}

/// The address range that a leader checks for itself and its followers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CheckedRange {
    pub(super) slot: usize,
    /// Distance from the start of the checked range to the leader's own address.
    pub(super) below: u64,
    pub(super) length: u16,
    pub(super) write: bool,
}

/// The accesses of a unit that share a TLB check.
#[derive(Default)]
pub(super) struct SharedChecks(PerOp<(usize, Operand, ShareRole)>);

/// An access whose address is known relative to a register.
#[derive(Clone, Copy, Debug)]
struct RelativeAccess {
    op: usize,
    operand: Operand,
    address: SymbolicAddress,
    span: u16,
    write: bool,
    /// Number of branches that precede the access in the unit.
    branches: usize,
    /// Whether this is the instruction's first check. A later check cannot be a leader. If the
    /// first check failed, the interpreter would execute the whole instruction, and the unit would
    /// resume without a saved addend.
    can_be_leader: bool,
}

/// A TLB check whose result later accesses reuse.
#[derive(Clone, Copy, Debug)]
pub(super) struct Leader {
    miss: FirstWayMiss,
    range: CheckedRange,
}

impl SharedChecks {
    /// Determines which accesses in `instructions` can share a TLB check.
    pub(super) fn of(
        instructions: &[Instruction],
        classes: &[Class],
        factory: &mut InstructionInfoFactory,
    ) -> Self {
        let mut accesses = PerOp::new();
        let mut registers = RegisterValues::new();
        let mut branches = 0;
        for (op, (i, &class)) in instructions.iter().zip(classes).enumerate() {
            // Do not share across unrolled iterations: a strided loop would fail the check at every
            // page boundary.
            if op > 0 && i.ip() == instructions[0].ip() {
                registers.invalidate_all();
            }
            for (operand, address, span, write) in registers.accesses(i, class) {
                accesses.push(RelativeAccess {
                    op,
                    operand,
                    address,
                    span,
                    write,
                    branches,
                    can_be_leader: operand == Operand::Memory || i.op0_kind() != OpKind::Memory,
                });
            }
            branches += usize::from(class == Class::Branch);
            registers.step(i, class, factory);
        }
        Self(assign_share_roles(&accesses))
    }

    pub(super) fn get(&self, op: usize, operand: Operand) -> Option<ShareRole> {
        let same = |entry: &&(usize, Operand, ShareRole)| entry.0 == op && entry.1 == operand;
        self.0.iter().find(same).map(|entry| entry.2)
    }
}

impl Lowering<'_> {
    /// Loads the host address into S0 if the access has a shared TLB check. Otherwise emits
    /// nothing and returns `false`.
    ///
    /// Clobbers S1. Also clobbers the flags, unless the access reuses an earlier check.
    pub(super) fn host_address_shared(
        &mut self,
        op: usize,
        operand: Operand,
        access: Access,
    ) -> bool {
        // The code already emitted for this instruction may have clobbered S0.
        self.previous_slot_in_s0 = None;
        let is_shared = self.load_addend(op, operand, access);
        if is_shared {
            self.linear_address(access, 0, true);
            self.slot_in_s0 = None;
        }
        is_shared
    }

    /// Loads the addend (host minus guest address) into S0, and returns the base and displacement
    /// for the host operand `[base + S0 + displacement]`.
    ///
    /// Emits nothing and returns `None` if the access has no shared check, or if its base is not in
    /// a host register.
    pub(super) fn addend_operand(
        &mut self,
        op: usize,
        operand: Operand,
        access: Access,
    ) -> Option<(Reg, i32)> {
        let displacement = i32::try_from(access.displacement.cast_signed()).ok()?;
        if access.base == Register::RIP || !access.base.is_gpr64() {
            return None;
        }
        let base = match gpr_number(access.base) {
            4 => STACK,
            number if is_spilled(number) => return None,
            number => number,
        };
        self.load_addend(op, operand, access)
            .then_some((base, displacement))
    }

    /// Loads the addend (host minus guest address) into S0 if the access has a shared TLB check.
    /// Otherwise emits nothing and returns `false`.
    fn load_addend(&mut self, op: usize, operand: Operand, access: Access) -> bool {
        match self.shares.get(op, operand) {
            None => return false,
            Some(ShareRole::Follower(slot)) => {
                if self.previous_slot_in_s0 != Some(slot) {
                    self.code.load(S0, addend_slot(slot));
                }
                self.slot_in_s0 = Some(slot);
            }
            Some(ShareRole::Leader(range)) => {
                self.linear_address(access, range.below, false);
                self.release_flags();
                let miss = self.fill_slot(range);
                // The slow path also returns with the guest-to-host offset in S0.
                self.slot_in_s0 = Some(range.slot);
                self.leader_check = Some(Leader { miss, range });
            }
        }
        true
    }

    /// Loads the linear address of `access` minus `below` into S0, or adds it to S0 if `add` is
    /// set. Clobbers S1.
    ///
    /// The access must have no index register. [`RegisterValues`] guarantees that the resulting
    /// displacement fits in 32 bits.
    pub(super) fn linear_address(&mut self, access: Access, below: u64, add: bool) {
        let displacement = access.displacement.wrapping_sub(below);
        let (base, displacement) = if access.base == Register::RIP {
            self.code.mov_address(S1, displacement);
            (S1, 0)
        } else {
            let displacement = displacement as i32;
            match gpr_number(access.base) {
                4 => (STACK, displacement),
                number if is_spilled(number) && !add && displacement == 0 => {
                    return self.code.load(S0, spill_slot(number));
                }
                number if is_spilled(number) => {
                    self.code.load(S1, spill_slot(number));
                    (S1, displacement)
                }
                number => (number, displacement),
            }
        };
        if add {
            self.code.lea_indexed(S0, base, S0, displacement);
        } else {
            self.code.lea_sized(self.is_wide(), S0, base, displacement);
        }
    }

    /// Looks up the page of the range that starts at the address in S0, and saves the guest-to-host
    /// offset in the range's slot. The offset also stays in S0.
    fn fill_slot(&mut self, range: CheckedRange) -> FirstWayMiss {
        let access = range.access();
        let miss = self.look_up_page(access);
        let (host, tag) = (offset_of!(Entry, host), access.tag());
        self.code.load_indexed(S0, S1, self.tlb_offset() + host);
        self.code
            .alu_indexed(Alu::Sub, S0, S1, self.tlb_offset() + tag);
        self.code.store(S0, addend_slot(range.slot));
        miss
    }

    /// Emits the slow path for a failed shared check. It interprets the leader `op`, then retries
    /// the lookup to save the addend for the followers. The guest's flags must be in the header,
    /// because the host's flags are clobbered.
    pub(super) fn interpret_leader(&mut self, op: usize, leader_check: Leader) {
        self.call_interpreter(op);
        self.code.load(S0, offset_of!(Header, missed_address));
        let miss = self.fill_slot(leader_check.range);
        self.cold.push(ColdPath::Unshare { miss, op });
    }

    /// Lets the interpreter execute `op`, which the encoder has rejected.
    pub(super) fn interpret_unencodable(&mut self, op: usize) {
        self.leader_check = None;
        self.interpret(op);
        // Later shared checks rely on how `op` changes the registers. The checker cannot see that
        // through an interpreter call, so continue in a unit without shared checks.
        if !self.shares.0.is_empty() && op + 1 < self.guest.instructions.len() {
            self.exit_to_unshared(op + 1);
        }
    }

    /// Emits the miss handler for a leader's check, and returns the jump that is taken if the range
    /// crosses a page boundary. On a TLB miss, the code falls through with the start of the range
    /// in `Header::missed_address`.
    pub(super) fn handle_leader_miss(&mut self, leader_check: Leader) -> Fixup {
        self.handle_miss(leader_check.miss);
        // S0 is a page offset, or all ones after a miss.
        self.code.test(S0, 8);
        self.code.jcc(GREATER_EQUAL)
    }

    /// Emits an exit after `executed` instructions that continues in a unit without shared checks.
    /// The flags must be in the header.
    pub(super) fn exit_to_unshared(&mut self, executed: usize) {
        self.refund_budget(executed);
        self.swap_registers();
        let next = self.guest.instructions[executed].ip();
        self.link_as(next, LinkKind::Unshared);
    }
}

impl CheckedRange {
    /// Returns the whole checked range as one access.
    fn access(self) -> Access {
        Access {
            span: self.length,
            write: self.write,
            ..Access::pop(8)
        }
    }
}

/// Returns the offset of a slot in the frame.
fn addend_slot(slot: usize) -> usize {
    offset_of!(Header, shares) + slot * size_of::<u64>()
}

/// Assigns each access, where possible, to an earlier one whose TLB check it can share.
fn assign_share_roles(accesses: &[RelativeAccess]) -> PerOp<(usize, Operand, ShareRole)> {
    let mut shares: PerOp<(usize, Operand, ShareRole)> = PerOp::new();
    let mut assigned = PerOp::from_elem(false, accesses.len());
    let mut slot = 0;
    for at in 0..accesses.len() {
        if slot == SHARED_CHECKS_MAX || assigned[at] || !accesses[at].can_be_leader {
            continue;
        }
        let leader = &accesses[at];
        let followers = followers(accesses, &assigned, at);
        if followers.members.is_empty() {
            continue;
        }
        let leader_check = ShareRole::Leader(CheckedRange {
            slot,
            below: u64::try_from(-followers.low).expect("within reach"),
            length: u16::try_from(followers.high - followers.low).expect("within reach"),
            write: followers.write,
        });
        shares.push((leader.op, leader.operand, leader_check));
        for follower in followers.members {
            assigned[follower] = true;
            let RelativeAccess { op, operand, .. } = accesses[follower];
            shares.push((op, operand, ShareRole::Follower(slot)));
        }
        slot += 1;
    }
    shares
}

struct Followers {
    members: PerOp<usize>,
    /// Start and end of the checked range, relative to the leader's address.
    low: i64,
    high: i64,
    write: bool,
}

/// Finds the later accesses that can share the TLB check of access `at`.
///
/// A read check is upgraded to a write check only if a write follows with no branch in between.
/// Otherwise it could demand write permission for a page that is never written.
fn followers(accesses: &[RelativeAccess], assigned: &[bool], at: usize) -> Followers {
    let leader = &accesses[at];
    let distance = |other: &RelativeAccess| {
        let distance = other.address.offset.wrapping_sub(leader.address.offset);
        let near = other.address.value == leader.address.value && other.op != leader.op;
        near.then_some(distance.cast_signed())
            .filter(|distance| distance.unsigned_abs() < SPAN_MAX)
    };
    let is_written = |other: &RelativeAccess| {
        other.write && other.branches == leader.branches && distance(other).is_some()
    };
    let mut found = Followers {
        members: PerOp::new(),
        low: 0,
        high: leader.span.into(),
        write: leader.write || accesses[at..].iter().any(is_written),
    };
    for (number, other) in accesses.iter().enumerate().skip(at + 1) {
        let Some(distance) = distance(other).filter(|_| !assigned[number]) else {
            continue;
        };
        let (low, high) = (
            found.low.min(distance),
            found.high.max(distance + i64::from(other.span)),
        );
        if high - low <= SPAN_MAX.cast_signed() && (found.write || !other.write) {
            found.members.push(number);
            (found.low, found.high) = (low, high);
        }
    }
    found
}
