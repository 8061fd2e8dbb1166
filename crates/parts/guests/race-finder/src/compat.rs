//! Deprecated aliases for items that were renamed after a release.

use std::collections::BTreeSet;

use machine::Machine;
use machine::snapshot::MachineStateError;

use crate::{Delay, Detectors, Kernel, Location, Reproducer, Search, Symbols};

// The renamed enums are re-exported rather than aliased, because a type alias would break
// `use Ran::Paused`. `#[deprecated]` has no effect on a re-export, so they cause no warning.
pub(crate) mod root {
    #[deprecated(since = "0.1.1", note = "use `Environment`")]
    #[doc(hidden)]
    pub type Setting<'a> = crate::Environment<'a>;
    #[deprecated(since = "0.1.1", note = "use `LandmarkCode`")]
    #[doc(hidden)]
    pub type Code = crate::LandmarkCode;
    #[deprecated(since = "0.1.1", note = "use `Location`")]
    #[doc(hidden)]
    pub type Place<'a> = crate::Location<'a>;
    #[deprecated(since = "0.1.1", note = "use `MinimalReproducer`")]
    #[doc(hidden)]
    pub type Shrunk = crate::MinimalReproducer;
    /// Deprecated: use `PatchProblem`.
    #[doc(hidden)]
    pub use crate::PatchProblem as Missing;
    #[deprecated(since = "0.1.1", note = "use `Reproducer`")]
    #[doc(hidden)]
    pub type Found = crate::Reproducer;
    /// Deprecated: use `RunOutcome`.
    #[doc(hidden)]
    pub use crate::RunOutcome as Ran;
    /// Deprecated: use `ScheduleOutcome`.
    #[doc(hidden)]
    pub use crate::ScheduleOutcome as Next;
}

impl Detectors {
    #[deprecated(since = "0.1.1", note = "use `reset`")]
    #[doc(hidden)]
    pub fn begin(&mut self, machine: &mut Machine) {
        self.reset(machine);
    }

    #[deprecated(since = "0.1.1", note = "use `set_enabled`")]
    #[doc(hidden)]
    pub fn watch(&mut self, machine: &mut Machine, enabled: bool) {
        self.set_enabled(machine, enabled);
    }
}

impl Kernel {
    #[must_use]
    #[deprecated(since = "0.1.1", note = "use `can_inject_sleeps`")]
    #[doc(hidden)]
    pub fn can_hold_tasks(&self) -> bool {
        self.can_inject_sleeps()
    }
}

impl Symbols {
    #[must_use]
    #[deprecated(since = "0.1.1", note = "use `locate`")]
    #[doc(hidden)]
    pub fn place(&self, address: u64) -> Option<Location<'_>> {
        self.locate(address)
    }
}

impl Search {
    #[deprecated(since = "0.1.1", note = "use `restart`")]
    #[doc(hidden)]
    pub fn begin_anew(&mut self) {
        self.restart();
    }

    #[deprecated(since = "0.1.1", note = "use `prepare_replay`")]
    #[doc(hidden)]
    pub fn lend(
        &mut self,
        machine: &mut Machine,
        found: &Reproducer,
    ) -> Result<(), MachineStateError> {
        self.prepare_replay(machine, found)
    }

    #[deprecated(since = "0.1.1", note = "use `start_coverage`")]
    #[doc(hidden)]
    pub fn note_functions(&mut self, machine: &mut Machine) {
        self.start_coverage(machine);
    }

    #[deprecated(since = "0.1.1", note = "use `take_covered_functions`")]
    #[doc(hidden)]
    pub fn functions_run(&mut self, machine: &mut Machine) -> BTreeSet<u64> {
        self.take_covered_functions(machine)
    }

    #[must_use]
    #[deprecated(since = "0.1.1", note = "use `injected_sleeps`")]
    #[doc(hidden)]
    pub fn holds(&self) -> &[Delay] {
        self.injected_sleeps()
    }
}
