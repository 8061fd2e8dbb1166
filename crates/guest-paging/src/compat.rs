//! Deprecated names from version 0.1.0.

use std::ops::Range;

use crate::Gpa;
use crate::nested::{ControlBlocks, ControlCounters, Operation};
use crate::shadow::{Shadow, ShadowSink};

// Re-exports give no deprecation warning, but a type alias would break `use Place::First`.
pub use crate::RegionHint as Place;
pub use crate::direct::ValidationError as Refusal;

#[deprecated(since = "0.1.1", note = "use `BackingMemory`")]
#[doc(hidden)]
pub type Ground<M> = crate::nested::BackingMemory<M>;

#[deprecated(since = "0.1.1", note = "use `StageLeaf`")]
#[doc(hidden)]
pub type Part = crate::nested::StageLeaf;

#[deprecated(since = "0.1.1", note = "use `WalkResult`")]
#[doc(hidden)]
pub type Walked<C, L> = crate::nested::WalkResult<C, L>;

#[deprecated(since = "0.1.1", note = "use `HostPage`")]
#[doc(hidden)]
pub type Block = crate::shadow::HostPage;

#[deprecated(since = "0.1.1", note = "use `PERMISSIVE_FLAGS`")]
#[doc(hidden)]
pub const EASY: u64 = crate::x86::spec::PERMISSIVE_FLAGS;

impl ControlBlocks {
    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "use `count_l1_exits`")]
    pub fn handled(&mut self, operations: &[Operation]) {
        self.count_l1_exits(operations);
    }
}

impl ControlCounters {
    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "use `exits_per_nested_exit`")]
    pub fn exits_for_each(&self) -> u64 {
        self.exits_per_nested_exit()
    }
}

impl<S: ShadowSink> Shadow<S> {
    #[doc(hidden)]
    #[deprecated(since = "0.1.1", note = "use `invalidate_gpa_range`")]
    pub fn machine_changed(&mut self, range: Range<Gpa>) {
        self.invalidate_gpa_range(range);
    }
}
