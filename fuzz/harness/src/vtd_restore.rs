//! Forges the saved state of a running IOMMU, and runs the restored IOMMU.

use ::vtd::{DomainId, Event, Iova, Scope, Unit, UnitState};
use arbitrary::{Result, Unstructured};

use crate::Reached;
use crate::damage::damaged;
use crate::hostile_state::forge_field;
use crate::vtd::Machine;

/// Restores a unit from a state that `data` forges.
pub fn vtd_restore(data: &[u8]) -> Reached {
    let mut reached = Reached::new(&["state refused", "table walk", "invalidation"]);
    let mut u = Unstructured::new(data);
    let mut machine = Machine::new(&mut u);
    machine.run(&mut u, 4);
    let mut state = machine.unit.state();
    if forge(&mut u, &mut state).is_err() {
        return reached;
    }
    match Unit::restore(*machine.unit.capabilities(), &state) {
        Ok(unit) => {
            machine.unit = unit;
            machine.run(&mut u, 16);
            reached.add("table walk", machine.unit.counters().walks);
            reached.add("invalidation", machine.unit.counters().descriptors);
        }
        Err(_) => reached.add("state refused", true),
    }
    reached
}

fn forge(u: &mut Unstructured<'_>, state: &mut UnitState) -> Result<()> {
    for _ in 0..u.int_in_range(1..=3_u8)? {
        match u.int_in_range(0..=9_u8)? {
            0 => state.root_table = damaged(u, state.root_table)?,
            1 => state.interrupt_table = damaged(u, state.interrupt_table)?,
            2 => state.next_fault = u.int_in_range(0..=8)?,
            3 => forge_field(u, &mut state.fault_records)?,
            4 => {
                if let Some(event) = state.events.last_mut() {
                    forge_field(u, event)?;
                }
            }
            5 => {
                let event = Event::MappingsChanged(Scope::Pages {
                    domain: DomainId(1),
                    address: Iova(damaged(u, 0)?),
                    bytes: damaged(u, 0x1000)?,
                });
                state.events.resize(u.int_in_range(1..=96)?, event);
            }
            6 => {
                state.registers.truncate(u.int_in_range(1..=256)?);
                state.fault_records.truncate(u.int_in_range(0..=15)?);
            }
            _ => {
                let index = u.choose_index(state.registers.len())?;
                state.registers[index] ^= u.arbitrary::<u32>()? >> u.int_in_range(0..=31_u8)?
                    << u.int_in_range(0..=31_u8)?;
            }
        }
    }
    Ok(())
}
