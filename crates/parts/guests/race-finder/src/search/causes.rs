//! Finds the write that probably caused an oops. The oops itself shows only the stack of the
//! faulting vCPU.

use machine::Machine;
use machine::snapshot::MachineStateError;

use super::{Program, Reproducer, Search};
use crate::access_pairs::Access;
use crate::detectors::WatchMode;
use crate::finding::Fault;

impl Search {
    /// Sets the finding's origin to the write by another vCPU that the faulting vCPU read last.
    /// Only accesses by watched modules are considered.
    pub(super) fn set_origin_to_causing_write(
        &mut self,
        machine: &mut Machine,
        program: &mut dyn Program,
        found: &mut Reproducer,
    ) -> Result<(), MachineStateError> {
        let finding = &found.finding;
        if !matches!(finding.fault, Fault::Kernel { .. }) || finding.stack.is_empty() {
            return Ok(());
        }
        let (turns, instructions) = (&found.turns, found.instructions);
        let watch_mode = WatchMode::RecordAccesses;
        self.run(machine, program, turns.clone(), instructions, watch_mode)?;
        let accesses = self.detectors.take_accesses();
        let Some(write) = find_causing_write(&accesses, finding.processor) else {
            return Ok(());
        };
        let watch_mode = WatchMode::TraceAccess(write.processor, write.ticks[write.processor]);
        self.run(machine, program, turns.clone(), instructions, watch_mode)?;
        let stack = self.detectors.take_traced_stack();
        found.finding.origin = stack.map(|stack| (write.processor, stack));
        Ok(())
    }
}

/// Returns the write by another vCPU that the faulting vCPU read most recently.
fn find_causing_write(accesses: &[Access], victim: usize) -> Option<&Access> {
    let latest = accesses.iter().enumerate().rev();
    let reads = latest.filter(|(_, access)| access.processor == victim && !access.writes);
    reads.take(READS_EXAMINED).find_map(|(at, read)| {
        let mut earlier = accesses[..at].iter().rev();
        let write = earlier.find(|access| access.writes && access.overlaps(read))?;
        (write.processor != victim).then_some(write)
    })
}

/// Number of reads before the fault that are examined.
const READS_EXAMINED: usize = 64;
