//! A model of VMCS merging for nested guests, which counts the resulting VM exits.
//!
//! Hardware runs the nested guest (L2) with a merged VMCS, called VMCS0-2. The guest state comes
//! from VMCS1-2, which the guest hypervisor (L1) wrote for L2. The host state comes from VMCS0-1,
//! which the host (L0) uses for L1, because all exits go to L0. The merged VMCS intercepts every
//! event that either hypervisor requests (Ben-Yehuda et al., "The Turtles Project", OSDI 2010,
//! 3.2).

/// The fields of a VMCS or VMCB that take part in merging.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ControlBlock {
    /// State that is loaded on VM entry and saved on VM exit. The caller defines the layout.
    pub guest_state: [u64; STATE_WORDS],
    /// State loaded by VM exit.
    pub host_state: [u64; STATE_WORDS],
    /// Events that cause an exit, one bit each.
    pub exits_on: u64,
    /// The EPTP, or nCR3.
    pub nested_root: u64,
    /// The TSC offset.
    pub tsc_offset: u64,
}

/// How the L1 hypervisor accesses its VMCS or VMCB for L2.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Shadowing {
    /// VMREAD and VMWRITE exit to L0.
    Trapping,
    /// Accesses use a shadow VMCS (SDM 3C, 24.10), except for fields that still cause exits.
    ShadowVmcs,
    /// The control block is accessed by loads and stores, like a VMCB.
    Memory,
}

/// An operation that L1 performs while handling an exit from L2.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operation {
    /// Reads or writes a field of the VMCS or VMCB.
    Field,
    /// Reads or writes a field that VMCS shadowing does not cover.
    UncoveredField,
    /// Any other privileged operation that always exits, such as INVEPT or WRMSR.
    Privileged,
}

/// Counters of VM exits to the host (L0).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ControlCounters {
    /// Exits of the L2 guest.
    pub nested_exits: u64,
    /// L2 exits that were reflected to L1.
    pub reflected: u64,
    /// Exits that L1 caused while handling reflected exits. They come from field accesses, other
    /// privileged operations, and resuming L2.
    pub level_1_exits: u64,
}

/// The control blocks of one nested guest.
#[derive(Clone, Copy, Debug)]
pub struct ControlBlocks {
    own: ControlBlock,
    nested: ControlBlock,
    shadowing: Shadowing,
    counters: ControlCounters,
}

impl ControlBlocks {
    /// Creates the model from the host's VMCS for L1 (`own`) and L1's VMCS for L2 (`nested`).
    pub fn new(own: ControlBlock, nested: ControlBlock, shadowing: Shadowing) -> Self {
        Self {
            own,
            nested,
            shadowing,
            counters: ControlCounters::default(),
        }
    }

    /// Returns the merged VMCS that runs L2 (VMCS0-2). `composed_root` is the EPTP of the composed
    /// EPT.
    pub fn compose(&self, composed_root: u64) -> ControlBlock {
        ControlBlock {
            guest_state: self.nested.guest_state,
            host_state: self.own.host_state,
            exits_on: self.own.exits_on | self.nested.exits_on,
            nested_root: composed_root,
            tsc_offset: self.own.tsc_offset.wrapping_add(self.nested.tsc_offset),
        }
    }

    /// Handles an L2 exit. `event` is a bit number in [`ControlBlock::exits_on`]. If L1 intercepts
    /// the event, returns the host state from VMCS1-2 with which L1 resumes.
    pub fn exit(
        &mut self,
        event: u32,
        guest_state: [u64; STATE_WORDS],
    ) -> Option<[u64; STATE_WORDS]> {
        self.counters.nested_exits += 1;
        self.nested.guest_state = guest_state;
        if self.nested.exits_on >> (event % 64) & 1 == 0 {
            return None;
        }
        self.counters.reflected += 1;
        Some(self.nested.host_state)
    }

    /// Counts the exits caused by an L1 exit handler that performs `operations` and then executes
    /// VMRESUME or VMRUN.
    pub fn count_l1_exits(&mut self, operations: &[Operation]) {
        let exits = operations
            .iter()
            .filter(|&&operation| self.traps(operation));
        self.counters.level_1_exits += exits.count() as u64 + 1;
    }

    /// Returns the exit counters.
    pub fn counters(&self) -> &ControlCounters {
        &self.counters
    }

    fn traps(&self, operation: Operation) -> bool {
        match (operation, self.shadowing) {
            (Operation::Privileged, _) | (Operation::UncoveredField, Shadowing::ShadowVmcs) => true,
            (_, shadowing) => shadowing == Shadowing::Trapping,
        }
    }
}

impl ControlCounters {
    /// Returns the average number of exits to L0 per L2 exit, rounded down. Returns 0 if L2 has
    /// never exited.
    pub fn exits_per_nested_exit(&self) -> u64 {
        (self.nested_exits + self.level_1_exits)
            .checked_div(self.nested_exits)
            .unwrap_or(0)
    }
}

/// Number of words in the guest state and in the host state of a `ControlBlock`.
pub const STATE_WORDS: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_blocks_compose_and_reflect_exits() {
        let own = ControlBlock {
            guest_state: [1; 8],
            host_state: [2; 8],
            exits_on: 0b0011,
            nested_root: 0x1000,
            tsc_offset: 5,
        };
        let nested = ControlBlock {
            guest_state: [3; 8],
            host_state: [4; 8],
            exits_on: 0b0110,
            nested_root: 0x2000,
            tsc_offset: 7,
        };
        let mut blocks = ControlBlocks::new(own, nested, Shadowing::Memory);
        let hardware = ControlBlock {
            guest_state: [3; 8],
            host_state: [2; 8],
            exits_on: 0b0111,
            nested_root: 0x3000,
            tsc_offset: 12,
        };
        assert_eq!(blocks.compose(0x3000), hardware);
        assert_eq!(blocks.exit(0, [9; 8]), None, "level 0 alone asked for it");
        assert_eq!(blocks.exit(2, [8; 8]), Some([4; 8]));
        assert_eq!(blocks.compose(0x3000).guest_state, [8; 8]);
        assert_eq!(
            (blocks.counters().nested_exits, blocks.counters().reflected),
            (2, 1)
        );
    }

    #[test]
    fn vmcs_shadowing_reduces_exits() {
        // Model an L1 handler for CPUID that accesses 11 VMCS fields. It costs 13 exits if the
        // accesses trap, and 2 if they do not.
        let operations = [Operation::Field; 11];
        let exits = |shadowing| {
            let block = ControlBlock {
                exits_on: 1,
                ..ControlBlock::default()
            };
            let mut blocks = ControlBlocks::new(ControlBlock::default(), block, shadowing);
            assert!(blocks.exit(0, [0; 8]).is_some());
            blocks.count_l1_exits(&operations);
            blocks.counters().exits_per_nested_exit()
        };
        assert_eq!(exits(Shadowing::Trapping), 13);
        assert_eq!(exits(Shadowing::ShadowVmcs), 2);
        assert_eq!(exits(Shadowing::Memory), 2);
    }
}
