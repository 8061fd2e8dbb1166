//! Emits calls to the interpreter, each for one instruction or a cluster of instructions.

use core::mem::offset_of;

use super::PerOp;
use super::classify::Class;
use super::cluster::{ClusterPolicy, clusters};
use super::flags::Flags;
use super::guest_code::GuestCode;
use super::lower::Lowering;
use super::site::Site;
use crate::memory::layout::Header;

impl Lowering<'_> {
    pub(super) fn interpret(&mut self, op: usize) {
        self.spill_flags();
        self.store_x87_pointers(self.x87);
        self.call_interpreter(op);
        self.flags = Flags::ENTRY;
    }

    pub(super) fn call_interpreter(&mut self, op: usize) {
        let end = usize::from(self.ends[op]);
        let site = Site::new(self.unit, op, end, self.untranslated[op]);
        self.swap_registers();
        self.code.store_site(site);
        self.code.call_frame(offset_of!(Header, interpret));
        // The call does not return after the unit's last instruction. Execution continues in
        // another unit.
        if end == self.guest.instructions.len() {
            return self.code.trap();
        }
        self.swap_registers();
        self.load_registers();
    }
}

/// Returns, for each instruction, the exclusive end index of an interpreter call that starts there.
/// A call covers one instruction or a whole cluster.
pub(super) fn interpreter_call_ends(interpreted: &[bool], guest: &GuestCode<'_>) -> PerOp<u8> {
    let after = |op: usize| u8::try_from(op + 1).expect("a block is short");
    let mut ends: PerOp<_> = (0..interpreted.len()).map(after).collect();
    let mut first = 0;
    // An interpreter call ends at a guest jump, and before a hook.
    let is_boundary = |&end: &usize| {
        end == interpreted.len()
            || guest.details[end - 1].is_followed_jump
            || guest.hooks.has_instruction(end)
    };
    for end in (1..=interpreted.len()).filter(is_boundary) {
        for cluster in clusters(&interpreted[first..end], CLUSTERS) {
            ends[first + cluster.start] = after(first + cluster.end - 1);
        }
        first = end;
    }
    ends
}

/// Returns `classes` with every instruction inside a cluster marked as interpreted.
pub(super) fn effective_classes(classes: &[Class], ends: &[u8]) -> PerOp<Class> {
    let mut executed = PerOp::from(classes);
    let mut op = 0;
    while let Some(&end) = ends.get(op) {
        let end = usize::from(end);
        if end > op + 1 {
            executed[op..end].fill(Class::Interpret);
        }
        op = end;
    }
    executed
}

/// Calling the interpreter and returning costs about as much as interpreting five instructions.
const CLUSTERS: ClusterPolicy = ClusterPolicy {
    gap: 3,
    longest: 48,
};
